"""An interrupted segment or digest releases its iterators, which pin RocksDB's files."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from rusd.extensions.archive import digest, leader, writer
from rusd.pb.rpc_pb2 import LeaseGrantRequest, PutRequest
from tests.support.archive.harness import ArchiveHarness
from tests.support.gc_cycles import find_cyclic_garbage, open_files
from tests.support.inprocess_member import until


@pytest.mark.parametrize("fails", [False, True], ids=["canceled", "failed"])
async def test_interrupted_segment_releases_the_database(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    started = asyncio.Event()

    async def interrupt(*_: object) -> Any:
        started.set()
        if fails:
            raise OSError("a fault of the test")
        yield await asyncio.Future()

    with find_cyclic_garbage():
        async with archive.run_member("data") as member:
            await archive.wait_caught_up(member)
            monkeypatch.setattr(writer.SegmentWriter, "_captured_blocks", interrupt)
            await member.request(PutRequest(key=b"k"))
            await until(started.is_set, "a segment is being encoded")
            await member.archiver.cancel()
        assert open_files(member.directory) == set()


async def test_canceled_digest_releases_the_database(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = asyncio.Event()

    def compute_digest(keyspace: Any) -> Any:
        steps = digest.compute_digest(keyspace)
        next(steps)
        while True:
            yield
            started.set()

    monkeypatch.setattr(digest, "_ROWS_PER_STEP", 1)
    archive.limits = replace(archive.limits, min_digest_interval_s=0.02)
    monkeypatch.setattr(leader, "_MAX_DIGEST_INTERVAL_S", 0.02)
    with find_cyclic_garbage():
        async with archive.run_member("data") as member:
            await member.request(LeaseGrantRequest(TTL=1000))
            await archive.wait_caught_up(member)
            monkeypatch.setattr(writer, "compute_digest", compute_digest)
            await member.request(PutRequest(key=b"k"))
            await until(started.is_set, "a digest is being computed")
            await member.archiver.cancel()
        assert open_files(member.directory) == set()
