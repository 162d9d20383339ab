"""`rusd ctl diff` and `restore` get each changed key once, whenever a compaction happens."""

from typing import Any, cast

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.errors import CtlRequestError
from rusd.cli.ctl.insight import changed_key, fetch_diff
from rusd.client.errors import COMPACTED
from rusd.pb import insight_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import KeyValue


class CompactingClient:
    """Two keys are created after revision 1. The diff is compacted after its first page."""

    def call(self, _method: object, request: Any) -> object:
        created = [KeyValue(key=b"a"), KeyValue(key=b"b")]
        if isinstance(request, pb.HistoryPoint):
            return pb.RevisionAtResponse(revision=request.revision)
        if isinstance(request, rpc.RangeRequest):
            return rpc.RangeResponse(kvs=[] if request.revision == 1 else created)
        if request.after_key:
            raise CtlRequestError(COMPACTED)
        changes = [pb.Change(after=created[0])]
        return pb.DiffResponse(changes=changes, more=True, before_revision=1, after_revision=3)


def test_diff_continues_after_a_compaction_between_two_pages() -> None:
    client = cast(CtlClient, CompactingClient())
    pages = fetch_diff(client, b"", pb.HistoryPoint(revision=1), pb.HistoryPoint(revision=3))
    assert [changed_key(change) for page in pages for change in page.changes] == [b"a", b"b"]
