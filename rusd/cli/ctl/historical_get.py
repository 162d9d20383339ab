"""Reads keys as of a past revision or time. If that revision is compacted, the keys come from the
archive (the cluster's continuous backup), or from the member's local backups.
"""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from rusd.cli.ctl.errors import CommandError, CtlRequestError
from rusd.cli.ctl.keys.comparison import compare, key_of
from rusd.client.methods import RANGE, Method, Request, Response
from rusd.pb import insight_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

# The adapter loads grpcio, which a command that only reads a snapshot file does not need.
if TYPE_CHECKING:
    from rusd.cli.ctl.adapter import CtlClient

_SERVICE: Final = "/rusd.Insight"
REVISION_AT_METHOD: Final = Method(
    f"{_SERVICE}/RevisionAt", pb.HistoryPoint, pb.RevisionAtResponse, repeatable=True
)
KEYS_AT_METHOD: Final = Method(
    f"{_SERVICE}/KeysAt", pb.KeysAtRequest, pb.KeysAtResponse, repeatable=True
)
LAST_DELETION_METHOD: Final = Method(
    f"{_SERVICE}/LastDeletion", pb.LastDeletionRequest, pb.LastDeletionResponse, repeatable=True
)
ARCHIVE_QUERY_TIMEOUT_S: Final = 1800.0
"""Timeout for a request that a member serves from the backup archive, used instead of
--command-timeout.
"""
_MAX_CLOCK_SKEW_S: Final = 1.0
_HISTORY_UNAVAILABLE_ERRORS: Final = (
    "has been compacted",
    "does not know which revision was current",
)
_NO_ARCHIVE_ERROR: Final = "has no archive"
_NO_ARCHIVE_ADVICE: Final = (
    "Reading compacted history needs an archive (`rusd config set archive-url URL`). "
    "Alternatively, restore a snapshot from that time to a second server (`rusd snapshot restore "
    "--bump-revision=0`)"
)


class NoArchiveError(CommandError):
    """The member has no backup from which it could read compacted history."""


def is_history_unavailable(error: CtlRequestError) -> bool:
    """Returns whether `error` means that the requested revision or time is older than the cluster's
    retained key history, so that only the backup archive can serve it.
    """
    return any(text in error.text for text in _HISTORY_UNAVAILABLE_ERRORS)


def call_archive(
    client: "CtlClient", method: Method[Request, Response], request: Request, reason: str = ""
) -> Response:
    """Sends a request that a member serves from the backup archive, with a long timeout.

    If the cluster has no archive, raises `NoArchiveError` with advice. Its message starts with
    `reason`, the error that made the archive necessary.
    """
    try:
        return client.call(method, request, ARCHIVE_QUERY_TIMEOUT_S)
    except CtlRequestError as error:
        if _NO_ARCHIVE_ERROR in error.text or error.code == "UNIMPLEMENTED":
            reason = reason or f"this member {_NO_ARCHIVE_ERROR}"
            raise NoArchiveError(f"{reason}\n{_NO_ARCHIVE_ADVICE}") from None
        raise


def revision_at(client: "CtlClient", at: pb.HistoryPoint) -> int:
    """Resolves a point to a revision. Raises `CtlRequestError`.

    A member cannot notice that its clock has always been wrong. So for a time, this also raises
    `CommandError` unless the clock of this machine agrees.
    """
    sent_at = time.time()
    response = client.call(REVISION_AT_METHOD, at)
    clock = response.clock_ms / 1000
    skew_s = max(sent_at - clock, clock - time.time())
    if at.HasField("time") and skew_s > _MAX_CLOCK_SKEW_S:
        raise CommandError(
            f"the clocks of the member and of this machine differ by {skew_s:.0f} s, so the time "
            "is ambiguous: correct the clock, use another member, or give a revision "
            "(`rusd ctl history KEY` lists them)"
        )
    return response.revision


def keys_at(
    client: "CtlClient", key: bytes, end: bytes, at: pb.HistoryPoint, serializable: bool = False
) -> rpc.RangeResponse:
    """Returns the keys in [`key`, `end`) as of the revision or time `at`.

    If that revision is compacted, reads them from the backup archive, and raises `CommandError` if
    there is none. With `serializable`, a standby does not need its source.
    """
    try:
        revision = revision_at(client, at)
        return client.call(
            RANGE,
            rpc.RangeRequest(key=key, range_end=end, revision=revision, serializable=serializable),
        )
    except CtlRequestError as error:
        if not is_history_unavailable(error):
            raise
        return archived_keys(client, key, end, at, error.text)


def archived_keys(
    client: "CtlClient", key: bytes, end: bytes, at: pb.HistoryPoint, reason: str
) -> rpc.RangeResponse:
    """Like `keys_at`, but reads only the archive. `reason` is as for `call_archive`."""
    request = pb.KeysAtRequest(key=key, range_end=end, at=at)
    result = rpc.RangeResponse()
    while True:
        response = call_archive(client, KEYS_AT_METHOD, request, reason)
        result.header.CopyFrom(response.header)
        result.header.revision = response.revision
        result.kvs.extend(response.kvs)
        result.count = len(result.kvs)
        if not response.more:
            return result
        request.after_key = response.kvs[-1].key
        # Pin later pages to the first page's revision. The archive may grow between pages, and a
        # time could then resolve to another revision.
        request.at.revision = response.revision


def diff_from_archive(
    client: "CtlClient",
    prefix: bytes,
    before: pb.HistoryPoint,
    after: pb.HistoryPoint,
    after_key: bytes = b"",
) -> Iterator[pb.DiffResponse]:
    """Yields one DiffResponse with the keys under `prefix`, and above `after_key`, that differ
    between the revisions or times `before` and `after`.

    It reads both states in full and compares them locally, using the backup archive for a compacted
    revision.
    """
    key = prefix or b"\0"
    end = prefix_end(prefix)
    first, second = (keys_at(client, key, end, point) for point in (before, after))
    response = pb.DiffResponse(
        before_revision=first.header.revision, after_revision=second.header.revision
    )
    for old, new in compare(first.kvs, second.kvs):
        if key_of(old, new) > after_key:
            response.changes.add(before=old, after=new)
    yield response
