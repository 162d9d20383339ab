"""A backup's fast path through the events yields the same records as `read_records`."""

from pathlib import Path

import pytest

from rusd.mvcc.store.events import read_key_bucket, read_records, record_key
from rusd.mvcc.store.tombstone_blocks import read_handles
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from tests.support.inprocess_member import running


@pytest.mark.medium
async def test_key_bucket_has_puts_deletes_and_bulk_deletes(tmp_path: Path) -> None:
    async with running(tmp_path, "--max-txn-ops=6000") as member:
        puts = [PutRequest(key=b"%d" % n, value=bytes(n % 200)) for n in range(6000)]
        await member.request(TxnRequest(success=[RequestOp(request_put=x) for x in puts]))
        await member.request(DeleteRangeRequest(key=b"0"))
        await member.request(DeleteRangeRequest(key=b"1", range_end=b"a"))
        backend = member.keyspace.backend
        assert read_handles(backend.state)
        for last in (3, 4):
            assert list(read_key_bucket(backend, last)) == [
                (record_key(revision, is_tombstone=is_tombstone), kv)
                for revision, is_tombstone, kv in read_records(backend, 0, last)
            ]
