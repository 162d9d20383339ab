"""Reads keys at a past point: from the cluster, or from its archive once that point is
compacted.
"""

from collections.abc import Iterator
from typing import Final

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.errors import CommandError, CtlRequestError
from rusd.client.methods import RANGE, Method, Request, Response
from rusd.pb import insight_pb2 as pb
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

_SERVICE: Final = "/rusd.Insight"
REVISION_AT: Final = Method(f"{_SERVICE}/RevisionAt", pb.Moment, pb.RevisionAtResponse, True)
KEYS_AT: Final = Method(f"{_SERVICE}/KeysAt", pb.KeysAtRequest, pb.KeysAtResponse, True)
ARCHIVE_QUERY_TIMEOUT_S: Final = 1800.0
"""Timeout for a request that reads the archive."""
_HISTORY_UNAVAILABLE_ERRORS: Final = "has been compacted", "knows the times of revisions since"
_NO_ARCHIVE_ERROR: Final = "has no archive"
_NO_ARCHIVE_ADVICE: Final = (
    "Reading compacted history needs an archive (`rusd --archive-url`). Alternatively, restore a "
    "snapshot from that time to a second server (`rusd snapshot restore`)"
)


def is_history_unavailable(error: CtlRequestError) -> bool:
    """Returns whether the error means that the point predates the cluster's history, so that only
    the archive can have it.
    """
    return any(text in error.text for text in _HISTORY_UNAVAILABLE_ERRORS)


def call_archive(
    client: CtlClient, method: Method[Request, Response], request: Request, reason: str = ""
) -> Response:
    """Sends a request that a member serves from the archive.

    If there is no archive, raises `CommandError` with `reason`, which says why it was needed.
    """
    try:
        return client.call(method, request, ARCHIVE_QUERY_TIMEOUT_S)
    except CtlRequestError as error:
        if _NO_ARCHIVE_ERROR in error.text or "code = Unimplemented" in error.text:
            raise CommandError(f"{reason or error.text}\n{_NO_ARCHIVE_ADVICE}") from None
        raise


def keys_at(client: CtlClient, key: bytes, end: bytes, at: pb.Moment) -> rpc.RangeResponse:
    """Returns the keys of a range at a past point. Raises `CommandError` if it is compacted and
    there is no archive.
    """
    try:
        revision = client.call(REVISION_AT, at).revision
        return client.call(RANGE, rpc.RangeRequest(key=key, range_end=end, revision=revision))
    except CtlRequestError as error:
        if not is_history_unavailable(error):
            raise
        reason = error.text
    request = pb.KeysAtRequest(key=key, range_end=end, at=at)
    result = rpc.RangeResponse()
    while True:
        response = call_archive(client, KEYS_AT, request, reason)
        result.header.CopyFrom(response.header)
        result.header.revision = response.revision
        result.kvs.extend(response.kvs)
        result.count = len(result.kvs)
        if not response.more:
            return result
        request.after_key = response.kvs[-1].key


def diff_from_archive(
    client: CtlClient, prefix: bytes, before: pb.Moment, after: pb.Moment
) -> Iterator[pb.DiffResponse]:
    """Yields the differences between two points, at least one of which is only in the archive."""
    key, end = prefix or b"\0", prefix_end(prefix)
    first, second = (keys_at(client, key, end, moment) for moment in (before, after))
    response = pb.DiffResponse(
        before_revision=first.header.revision, after_revision=second.header.revision
    )
    older, newer = ({each.key: each for each in result.kvs} for result in (first, second))
    for name in sorted(older.keys() | newer.keys()):
        sides = older.get(name), newer.get(name)
        if _value_and_lease(sides[0]) != _value_and_lease(sides[1]):
            response.changes.add(before=sides[0], after=sides[1])
    yield response


def _value_and_lease(pair: kv.KeyValue | None) -> tuple[bytes, int] | None:
    return None if pair is None else (pair.value, pair.lease)
