"""Detects that a cluster no longer has the history that a watch has seen, as after a restore.

A low revision in a watch response proves nothing, because the member may lag. So the check is a
linearizable read at the revision that the watch has reached. The restored cluster may have passed
that revision again, so the read also compares the key of the last event.
"""

from typing import NamedTuple

from rusd.client import errors
from rusd.client.errors import CompactedError, RejectedError
from rusd.client.methods import RANGE
from rusd.client.transport import Transport
from rusd.pb import kv_pb2
from rusd.pb import rpc_pb2 as rpc


class Checkpoint(NamedTuple):
    """What a watch knows about the cluster at `revision`: the `fingerprints` that a read of `key`
    returns, or None if it has seen no event that tells.
    """

    revision: int
    key: bytes
    fingerprints: tuple[int, ...] | None = None

    @classmethod
    def after(cls, event: kv_pb2.Event, *, is_filtered: bool) -> "Checkpoint":
        """Returns the checkpoint after `event`. A filtered watch can miss the key's next change."""
        kv = event.kv
        known = (_fingerprint(kv),) if event.type == kv_pb2.Event.PUT else ()
        return cls(kv.mod_revision, kv.key, None if is_filtered else known)

    async def is_in_history(self, transport: Transport, timeout: float) -> bool:
        """Returns False if the cluster contradicts this checkpoint. Raises ClientError."""
        request = rpc.RangeRequest(
            key=self.key, revision=self.revision, count_only=self.fingerprints is None
        )
        try:
            response = await transport.call(RANGE, request, timeout)
        except CompactedError:
            return True
        except RejectedError as error:
            if error.details == errors.FUTURE_REVISION:
                return False
            raise
        return self.fingerprints in (None, tuple(map(_fingerprint, response.kvs)))


def _fingerprint(kv: kv_pb2.KeyValue) -> int:
    return hash((kv.mod_revision, kv.value))
