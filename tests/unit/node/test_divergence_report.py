"""Tests of what a member does, and tells its operator, when it learns of a diverged log."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from rusd.node.divergence import report_divergence
from rusd.node.errors import DivergedError
from rusd.raft.message import Divergence
from rusd.runtime.log import Logger
from rusd.storage.quarantine import read_divergence
from tests.support.runtime.log.log_files import read_log_events


@pytest.mark.parametrize(("member", "is_loss"), [(1, True), (1, False), (10, True)])
@pytest.mark.parametrize("directory", [".", "missing"])
def test_divergence_is_logged_and_stops_only_the_diverged_member(
    tmp_path: Path, member: int, is_loss: bool, directory: str
) -> None:
    (tmp_path / "member").mkdir()
    divergence = Divergence(member, 11, 7, is_loss)
    proposer = Mock()
    reads = Mock()
    with closing(Logger("error", outputs=[str(tmp_path / "log")])) as log:
        report_divergence(proposer, reads, 1, tmp_path / directory, log, divergence)
    is_local = member == 1
    assert proposer.mock_calls == reads.mock_calls == [call.fail_all(DivergedError)] * is_local
    assert read_divergence(tmp_path) == (divergence if is_local and directory == "." else None)
    (event,) = read_log_events(tmp_path / "log")
    assert str(event["msg"]).startswith("this member" if is_local else "a member")
    assert (event["member-id"], event["peer-id"], event["index"]) == (f"{member:x}", "b", 7)
    assert ("its disk was emptied" if is_loss else "conflicts with") in str(event["reason"])
    assert ("--auto-rejoin" if is_loss else "rusd conflict resolve") in str(event["advice"])
