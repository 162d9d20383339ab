"""What a cluster must contain after a sequence of requests."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from rusd.backup.reader import BackupReader
from rusd.mvcc.store.errors import CompactedError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event, KeyValue
from tests.support.mvcc.model import KeyspaceModel


class ClusterModel:
    """The keys with their history, the leases and the users."""

    def __init__(self, writes: Iterable[Message] = ()) -> None:
        self.keys = KeyspaceModel()
        self.users: set[str] = set()
        for request in writes:
            self.execute(request)

    def execute(self, request: Any) -> Any:
        """Returns the response without its header, or None if it has nothing to compare."""
        match request:
            case rpc.RangeRequest():
                return self.keys.range(request)
            case rpc.PutRequest():
                return self.keys.put(request)
            case rpc.DeleteRangeRequest():
                return self.keys.delete_range(request)
            case rpc.TxnRequest():
                return self.keys.txn(request)
            case rpc.CompactionRequest():
                self.keys.compact(request.revision)
            case rpc.LeaseGrantRequest():
                self.keys.leases.add(request.ID)
            case rpc.LeaseRevokeRequest():
                attached = sorted(self.keys.keys_of_lease(request.ID))
                deletes = [{"request_delete_range": {"key": key}} for key in attached]
                self.keys.txn(rpc.TxnRequest(success=deletes))
                self.keys.leases.remove(request.ID)
            case rpc.LeaseLeasesRequest():
                return rpc.LeaseLeasesResponse(leases=[{"ID": n} for n in sorted(self.keys.leases)])
            case rpc.AuthUserAddRequest():
                self.users.add(request.name)
            case rpc.AuthUserListRequest():
                return rpc.AuthUserListResponse(users=sorted(self.users))
        return None

    def explains(self, request: Message, response: Any) -> bool:
        """Executes a request, and returns whether `response` is the right one."""
        with suppress(CompactedError):
            expected = self.execute(request)
            if isinstance(response, rpc.LeaseLeasesResponse):
                response.leases.sort(key=lambda lease: lease.ID)
            if expected is None:
                return True
            expected.header.CopyFrom(response.header)
            return bool(response == expected and response.header.revision == self.keys.revision)
        return False

    def events_from(self, revision: int) -> list[Event]:
        """Returns the events from a revision on, with their previous values."""
        return [
            Event(type=change.event.type, kv=change.event.kv, prev_kv=change.previous)
            for change in self.keys.changes
            if change.revision >= revision
        ]

    def matches_backup(self, path: Path, *, is_compacted: bool = False) -> bool:
        """Returns whether a snapshot file has this state, and if `is_compacted` nothing else."""
        live: dict[bytes, KeyValue] = {}
        puts = 0
        with BackupReader(path) as backup:
            for batch in backup.records(lambda _: None):
                for is_tombstone, kv in zip(batch.are_tombstones, batch.parse(), strict=True):
                    live.pop(kv.key, None)
                    if kv.key and not is_tombstone:
                        live[kv.key] = kv
                        puts += 1
            return (
                live == self.keys.live
                and not (is_compacted and puts > len(live))
                and {lease.ID for lease in backup.leases()} == self.keys.leases
                and {name.decode() for name, _ in backup.users()} == self.users
            )
