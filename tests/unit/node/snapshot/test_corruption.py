"""Tests that a corrupt snapshot is never installed, and that its sender learns why."""

from pathlib import Path

import pytest

from rusd.mvcc.store.backend import EVENTS_TABLE, LATEST_TABLE
from rusd.node.snapshot import protocol
from rusd.storage.manifest import STATE_COLUMN_FAMILY
from tests.support.inprocess_member import until
from tests.support.node.snapshot.transferring import snapshot_pair
from tests.support.storage.corruption import flip_bit, largest_file


@pytest.mark.medium
@pytest.mark.parametrize("table", [EVENTS_TABLE, LATEST_TABLE, STATE_COLUMN_FAMILY])
async def test_corrupt_snapshot_is_rejected_and_its_files_are_not_reused(
    tmp_path: Path, table: str
) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        reports: list[None] = []
        sender.sender.on_corrupt.append(lambda: reports.append(None))
        sender.fill(20)
        sender.engine.compact()
        file = largest_file(sender.engine.path, table)
        flip_bit(file, 20)
        sender.sender.send(sender.message())
        assert not await sender.wait_for_report()
        assert len(reports) == 1
        assert not receiver.arrived
        await until(lambda: receiver.directory_names() == {"keyspace"}, "the removal of the files")

        flip_bit(file, 20)
        sender.sender.send(sender.message())
        assert await sender.wait_for_report()
        assert len(reports) == 1


@pytest.mark.parametrize("kind", [protocol.SnapshotError, protocol.CorruptSnapshotError])
def test_rejection_is_classified_by_code_and_not_by_text(kind: type[Exception]) -> None:
    decoded = protocol.decode_refusal(protocol.encode_refusal(kind("\xff Corruption")))
    assert type(decoded) is kind
    assert str(decoded) == "refused: \xff Corruption"
