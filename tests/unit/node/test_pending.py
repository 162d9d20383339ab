"""Tests of the table of in-flight proposals."""

import pytest

from rusd.node.pending import PendingProposals, ProposedBatch


@pytest.mark.parametrize("sequence", [7, 8, None], ids=["own", "timed out", "another member's"])
def test_batch_leaves_the_table_once_with_its_own_entry(sequence: int | None) -> None:
    pending = PendingProposals()
    batch = pending.batches[7] = ProposedBatch([], 0.0, 0.0, 0, 2, 0.0, is_from_backlog=False)
    pending.begin_entry(sequence)
    was_empty = pending.is_empty
    assert [pending.end_entry(), pending.end_entry()] == [batch if sequence == 7 else None, None]
    assert (was_empty, pending.is_empty) == (False, sequence == 7)
