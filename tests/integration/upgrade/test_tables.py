"""Consecutive releases read each other's RocksDB tables and WAL."""

from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.compat.backup_versions import call_ok
from tests.support.members import Member, rusd_command
from tests.support.upgrade.next_release import Command

_LARGE_VALUE = bytes(500_000)
"""A value large enough that a few puts fill a memtable, so that ten files soon trigger a
compaction.
"""
_PUT_COUNT = 90


@pytest.mark.soak
def test_compacted_sst_files_survive_upgrade_and_rollback(
    next_release: Command, tmp_path: Path
) -> None:
    previous = rusd_command()
    upgraded = next_release
    member = Member(previous, tmp_path)
    written: list[int] = []
    try:
        for command in (previous, upgraded, previous, upgraded):
            member.command = command
            member.start()
            for revision in written[::10]:
                request = rpc.RangeRequest(key=b"k", revision=revision, keys_only=True)
                (found,) = call_ok(member, "Range", request).kvs
                assert found.mod_revision == revision
            for _ in range(_PUT_COUNT):
                put = call_ok(member, "Put", rpc.PutRequest(key=b"k", value=_LARGE_VALUE))
                written.append(put.header.revision)
            member.stop()
            logs = [log.read_text(errors="replace") for log in member.data_dir.rglob("LOG*")]
            if command == upgraded:
                assert any("[history] compacted to" in log for log in logs)
    finally:
        member.close()


@pytest.mark.soak
def test_values_of_all_sizes_survive_upgrade_and_rollback(
    next_release: Command, tmp_path: Path
) -> None:
    previous = rusd_command()
    upgraded = next_release
    member = Member(previous, tmp_path)
    written: dict[bytes, bytes] = {}
    try:
        for number, command in enumerate((previous, upgraded, previous, upgraded)):
            member.command = command
            member.start()
            for size in (100, 1000, 2000, 4000, 5000):
                for name in (b"own-%d" % number, b"shared"):
                    key = b"%s-%d" % (name, size)
                    value = bytes([number]) * size
                    call_ok(member, "Put", rpc.PutRequest(key=key, value=value))
                    written[key] = value
            # The values leave memory, so that the next `Range` reads the tables.
            member.stop()
            member.start()
            found = call_ok(member, "Range", rpc.RangeRequest(key=b"\0", range_end=b"\0")).kvs
            assert {each.key: each.value for each in found} == written
            member.stop()
    finally:
        member.close()


def test_zero_filled_wal_survives_rollback(next_release: Command, tmp_path: Path) -> None:
    """After the first 64 KiB, the WAL is pre-filled with zeros beyond short frames."""
    member = Member(rusd_command(), tmp_path)
    try:
        member.start()
        member.stop()
        member.command = next_release
        member.start()
        for number in range(20):
            call_ok(member, "Put", rpc.PutRequest(key=b"%d" % number, value=b"v" * 5000))
        member.kill()
        member.command = rusd_command()
        member.start()
        assert call_ok(member, "Range", rpc.RangeRequest(key=b"\0", range_end=b"\0")).count == 20
    finally:
        member.close()
