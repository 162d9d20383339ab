"""Reads keys at a past point: from the cluster, or from its archive once that point is
compacted.
"""

from collections.abc import Iterator
from typing import Final

from rusd.cli.ctl.adapter import Client
from rusd.cli.ctl.errors import Exit, Failure
from rusd.client.methods import RANGE, Method, Request, Response
from rusd.pb import insight_pb2 as pb
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

_SERVICE: Final = "/rusd.Insight"
REVISION_AT: Final = Method(f"{_SERVICE}/RevisionAt", pb.Moment, pb.RevisionAtResponse, True)
KEYS_AT: Final = Method(f"{_SERVICE}/KeysAt", pb.KeysAtRequest, pb.KeysAtResponse, True)
PATIENCE: Final = 1800.0
"""Timeout for a request that reads the archive."""
_GONE: Final = "has been compacted", "knows the times of revisions since"
_NO_ARCHIVE: Final = "has no archive"
_ADVICE: Final = (
    "Reading compacted history needs an archive (`rusd --archive-url`). Alternatively, restore a "
    "snapshot from that time to a second server (`rusd snapshot restore`)"
)


def is_gone(error: Failure) -> bool:
    """Returns whether the error means that the point predates the cluster's history, so that only
    the archive can have it.
    """
    return any(text in error.text for text in _GONE)


def from_archive(
    client: Client, method: Method[Request, Response], request: Request, reason: str = ""
) -> Response:
    """Sends a request that a member serves from the archive.

    If there is no archive, raises `CommandError` with `reason`, which says why it was needed.
    """
    try:
        return client.call(method, request, PATIENCE)
    except Failure as error:
        if _NO_ARCHIVE in error.text or "code = Unimplemented" in error.text:
            raise Exit(f"{reason or error.text}\n{_ADVICE}") from None
        raise


def keys_at(client: Client, key: bytes, end: bytes, at: pb.Moment) -> rpc.RangeResponse:
    """Returns the keys of a range at a past point. Raises `CommandError` if it is compacted and
    there is no archive.
    """
    try:
        revision = client.call(REVISION_AT, at).revision
        return client.call(RANGE, rpc.RangeRequest(key=key, range_end=end, revision=revision))
    except Failure as error:
        if not is_gone(error):
            raise
        reason = error.text
    request = pb.KeysAtRequest(key=key, range_end=end, at=at)
    found = rpc.RangeResponse()
    while True:
        answer = from_archive(client, KEYS_AT, request, reason)
        found.header.CopyFrom(answer.header)
        found.header.revision = answer.revision
        found.kvs.extend(answer.kvs)
        found.count = len(found.kvs)
        if not answer.more:
            return found
        request.after_key = answer.kvs[-1].key


def archived_changes(
    client: Client, prefix: bytes, before: pb.Moment, after: pb.Moment
) -> Iterator[pb.DiffResponse]:
    """Yields the differences between two points, at least one of which is only in the archive."""
    key, end = prefix or b"\0", prefix_end(prefix)
    one, other = (keys_at(client, key, end, moment) for moment in (before, after))
    answer = pb.DiffResponse(
        before_revision=one.header.revision, after_revision=other.header.revision
    )
    older, newer = ({each.key: each for each in found.kvs} for found in (one, other))
    for name in sorted(older.keys() | newer.keys()):
        sides = older.get(name), newer.get(name)
        if _content(sides[0]) != _content(sides[1]):
            answer.changes.add(before=sides[0], after=sides[1])
    yield answer


def _content(pair: kv.KeyValue | None) -> tuple[bytes, int] | None:
    return None if pair is None else (pair.value, pair.lease)
