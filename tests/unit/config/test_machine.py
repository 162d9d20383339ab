"""A machine's record, also beside the file that 0.4.0 has instead."""

import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from rusd.cli.setup.moving import with_flags
from rusd.config.machine import (
    client_endpoints,
    read_machine,
    retire_machine,
    update_machine,
    write_machine,
)
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member
from rusd.runtime.process_lock import find_lock_holder

VOTER = Member(ID=2, peerURLs=["https://b:2380"], clientURLs=["https://b:2379"])
LEARNER = Member(ID=3, peerURLs=["https://c:2380"], clientURLs=["https://c:2379"], isLearner=True)
RECORD = MachineRecord(
    state=MachineRecord.MEMBER,
    cluster_id=2**64 - 1,
    own=Member(ID=1, clientURLs=["https://a:2379"]),
    others=[VOTER, LEARNER],
)


@pytest.mark.parametrize("content", [None, b"", b'{"state": "JOI', b"\xff\xfe"])
def test_machine_with_a_lost_record_counts_as_a_member(tmp_path: Path, content: bytes) -> None:
    if content is not None:
        (tmp_path / "machine.json").write_bytes(content)
    assert read_machine(tmp_path) == MachineRecord(state=MachineRecord.MEMBER)
    assert (read_machine(tmp_path, is_set_up=False).state == MachineRecord.NEW) is (content is None)


def test_unreadable_record_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "machine.json").mkdir()
    with pytest.raises(IsADirectoryError):
        read_machine(tmp_path)


def test_list_of_the_previous_version_counts_until_the_upgrade_is_final(tmp_path: Path) -> None:
    join_urls = tmp_path / "join-urls"
    join_urls.write_text("https://b:2380\n")
    assert read_machine(tmp_path) == MachineRecord(
        state=MachineRecord.MEMBER, others=[Member(peerURLs=VOTER.peerURLs)]
    )
    update_machine(tmp_path, lambda record: record.CopyFrom(RECORD))
    assert join_urls.read_text() == "https://b:2380\nhttps://c:2380\n"
    assert read_machine(tmp_path) == RECORD

    # After a rollback, 0.4.0 has noted a change that the record lacks.
    join_urls.write_text("https://d:2380\n")
    assert [list(each.peerURLs) for each in read_machine(tmp_path).others] == [["https://d:2380"]]
    write_machine(tmp_path, RECORD)
    assert not join_urls.exists()
    assert read_machine(tmp_path) == RECORD


def test_retired_machine_lacks_the_file_with_which_the_previous_version_would_join(
    tmp_path: Path,
) -> None:
    write_machine(tmp_path, RECORD, may_roll_back=True)
    assert client_endpoints(read_machine(tmp_path)) == ["https://a:2379", "https://b:2379"]
    retire_machine(tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["machine.json"]
    assert client_endpoints(read_machine(tmp_path)) == ["https://b:2379"]


@pytest.mark.parametrize(
    "entry", ["urls: old\n", '"urls" : old # note\n', "urls:\n  - a\n  - b\n", "urls:\n- a\n", ""]
)
def test_move_changes_one_key_of_a_configuration(entry: str) -> None:
    text = with_flags(f"# Mine.\nmore-urls: x\n{entry}last: y", {"urls": "https://[::1]:1"})
    assert yaml.safe_load(text) == {"more-urls": "x", "urls": "https://[::1]:1", "last": "y"}
    assert text.startswith("# Mine.\n")


def test_process_lock_names_only_a_living_process(tmp_path: Path) -> None:
    path = tmp_path / "lock"
    assert find_lock_holder(path) is None
    program = (
        "import pathlib, sys; from rusd.runtime.process_lock import hold_process_lock\n"
        "hold_process_lock(pathlib.Path(sys.argv[1])); print(flush=True); sys.stdin.read()"
    )
    command = sys.executable, "-c", program, path
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        assert find_lock_holder(path) == holder.pid
    assert find_lock_holder(path) is None
