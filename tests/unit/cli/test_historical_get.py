"""A listing from the archive shows one revision."""

from typing import Any, cast

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.errors import CtlRequestError
from rusd.cli.ctl.historical_get import KEYS_AT_METHOD, keys_at
from rusd.pb import insight_pb2 as pb
from rusd.pb.kv_pb2 import KeyValue


class GrowingArchive:
    """Serves two pages, and has a newer revision for each request that names none."""

    def __init__(self) -> None:
        self._revision = 1

    def call(self, method: object, request: Any, _timeout_s: float = 0) -> pb.KeysAtResponse:
        if method is not KEYS_AT_METHOD:
            raise CtlRequestError("the member does not know which revision was current")
        self._revision += 1
        revision = request.at.revision or self._revision
        kv = KeyValue(key=request.after_key + b"k", mod_revision=revision)
        return pb.KeysAtResponse(revision=revision, kvs=[kv], more=not request.after_key)


def test_later_pages_are_read_at_the_revision_of_the_first() -> None:
    response = keys_at(cast(CtlClient, GrowingArchive()), b"k", b"l", pb.HistoryPoint(time=5))
    assert [kv.mod_revision for kv in response.kvs] == [2, 2]
    assert response.header.revision == 2
