"""With --snapshot, commands print for a file what they did for the member that saved it."""

import asyncio
import json
import os
import random
import re
import shlex

import pytest

from rusd.cli.ctl import ctl
from rusd.cli.ctl.diff_format import diff_lines
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.rpc_pb2 import PutRequest
from rusd.storage.quarantine import mark_corrupt, move_to_quarantine
from tests.support.cli_runner import invoke_cli
from tests.support.ctl_keys import check_snapshot_responses, keys_of, write_random_history
from tests.support.inprocess_member import running
from tests.support.members import running_member, rusd_command


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    with running_member(rusd_command(), tmp_path_factory.mktemp("keys")) as member:  # noqa: SIM117
        with keys_of(member) as keys:
            yield keys


@pytest.fixture
def file(tmp_path):
    return tmp_path / "backup.db"


def offline(*args):
    return invoke_cli(ctl, ["--endpoints=127.0.0.1:1", *map(str, args)])


@pytest.mark.medium
def test_snapshot_gives_the_same_results_as_its_member(keys, file):
    revision = write_random_history(keys, random.Random(1))
    keys.ctl("snapshot", "save", file)
    saved = file.read_bytes()
    check_snapshot_responses(keys, file, revision)
    commands = [("history", f"/k/{n % 3}/{n:03}") for n in range(0, 60, 3)]
    commands += [("diff", f"--from={revision}", "/k/"), ("du", "/k/", "-w=json")]
    for command in commands:
        live = invoke_cli(ctl, [*keys.flags, *command]).stdout
        from_file = offline(*command, f"--snapshot={file}").stdout
        if command[0] == "du":
            live, from_file = (
                [(x["prefix"], x["keys"], x["old_revisions"]) for x in json.loads(each)["groups"]]
                for each in (live, from_file)
            )
            assert sorted(live) == sorted(from_file)
        else:
            varying = r"\S+ \d\d:\d\d:\d\d|at an unknown time|`.*`"
            assert re.sub(varying, "", from_file) == re.sub(varying, "", live), command
    assert file.read_bytes() == saved
    for point, message in (
        ("2", "has the revisions"),
        ("99999", "and not 99999"),
        ("1h", "no times"),
    ):
        assert message in offline("get", "a", f"--snapshot={file}", f"--at={point}").stderr


@pytest.mark.medium
def test_restore_brings_a_prefix_back_from_a_snapshot(keys, file):
    lease = keys.grant()
    keys.put({b"/r/ended": b"1"}, lease)
    keys.put({b"/r/a": b"1", b"/r/aa": b"1", b"/r/b": b"1", b"/s": b"1"})
    keys.ctl("snapshot", "save", file)
    keys.ctl("lease", "revoke", f"{lease:x}")
    keys.ctl("del", "--prefix", "/r/a")
    keys.ctl("compaction", keys.put({b"/r/b": b"2", b"/r/c": b"2", b"/s": b"2"}))
    later = file.with_name("later.db")
    keys.ctl("snapshot", "save", later)
    source = f"--snapshot={file}"
    changes = "deleted  /r/a\ndeleted  /r/aa\nchanged  /r/b\nadded    /r/c\ndeleted  /r/ended\n"
    assert keys.ctl("diff", source, "--keys-only", "/r/").stdout == changes
    assert offline("diff", source, f"--to-snapshot={later}", "--keys-only", "/r/").stdout == changes
    assert "/r/aa: '1'" in offline("export", source, "/r/").stdout
    keys.ctl("restore", source, "--exact", "--yes", "/r/a")
    assert keys.values(b"/r/") == {b"/r/a": b"1", b"/r/b": b"2", b"/r/c": b"2"}
    assert "skip     /r/ended" in keys.ctl("restore", source, "--yes", "/r/").stdout
    assert keys.values(b"/r/") == {b"/r/a": b"1", b"/r/aa": b"1", b"/r/b": b"1"}
    assert keys.values(b"/s") == {b"/s": b"2"}


def test_history_of_a_snapshot_suggests_a_restore_from_it(keys, file):
    keys.put({b"/h/1": b"1", b"/h/11": b"1"})
    keys.ctl("del", "--prefix", "/h/")
    keys.ctl("snapshot", "save", file)
    keys.ctl("compaction", keys.put({b"/s": b""}))
    shown = keys.ctl("history", f"--snapshot={file}", "/h/1").stdout
    keys.ctl(*shlex.split(re.search("`rusd ctl (.+)`", shown)[1]), "--yes")
    assert keys.values(b"/h/") == {b"/h/1": b"1"}


def test_history_promises_no_restore_of_a_value_that_was_compacted(keys, file):
    revision = keys.put({b"/gone": b"1"})
    keys.ctl("del", "/gone")
    keys.ctl("compaction", revision + 1, "--physical")
    keys.ctl("snapshot", "save", file)
    shown = keys.ctl("history", f"--snapshot={file}", "/gone").stdout
    assert ("deleted" in shown, "restore" in shown) == (True, False)


@pytest.mark.parametrize(
    "command",
    [
        *(f"{each} --snapshot=" for each in ("get", "du", "history", "export")),
        *("get --at=", "export --at=", "history --since=", "restore --yes --snapshot= --at=1"),
        *("diff --from=1 --to=", "diff --from=1 --to-snapshot="),
    ],
)
def test_empty_source_is_not_taken_for_the_present(keys, command):
    """An unset variable in a script that checks a backup must not make it read the cluster."""
    result = keys.ctl(*command.split(), "/k", status=128)
    assert (result.stdout, "empty string is passed" in result.stderr) == ("", True)


def test_snapshot_in_a_pipe_is_not_called_corrupt(keys):
    reader, writer = os.pipe()
    with open(reader), open(writer, "w"):
        result = keys.ctl("get", f"--snapshot=/dev/fd/{reader}", "/k", status=1)
    assert "save it to a file first" in result.stderr


def test_corrupt_snapshot_gives_an_error_and_no_keys(keys, file):
    keys.put({b"/c/a": b"the old value"})
    keys.ctl("snapshot", "save", file)
    whole = file.read_bytes()
    revision = keys.put({b"/c/a": b"new"})
    for data, message in (
        (whole.replace(b"old value", b"odd value"), "SHA-256 mismatch"),
        (whole.replace(b"/c/a", b"/x/a"), "SHA-256 mismatch"),
        (whole[: len(whole) // 2], "truncated"),
        (whole[:-32], "--skip-hash-check"),
    ):
        file.write_bytes(data)
        for command in ("restore", "--yes"), ("get",), ("du",), ("history",), ("export",):
            result = keys.ctl(*command, f"--snapshot={file}", "/c/a", status=1)
            assert (result.stdout, message in result.stderr) == ("", True), result.stderr
    assert keys.range(b"/c/").header.revision == revision
    unchecked = offline("get", f"--snapshot={file}", "--skip-hash-check", "/c/a")
    assert unchecked.stdout == "/c/a\nthe old value\n"


@pytest.mark.parametrize(
    ("old", "new"),
    [(b"a", b"a\n"), (b"a\nb", b"a\r\nb"), (b'{"a":1,"b":1.0}', b'{"b": 1.00, "a": 1}')],
)
def test_diff_shows_bytes_that_its_view_hides(old, new):
    heading, removed, added = diff_lines(KeyValue(value=old), KeyValue(value=new))
    assert "the bytes differ" in heading
    assert removed.partition("- ")[2] != added.partition("+ ")[2]
    assert not list(diff_lines(KeyValue(value=old), KeyValue(value=old)))


def test_quarantined_data_is_read_like_a_snapshot_unless_it_is_incomplete(tmp_path):
    async def write():
        async with running(tmp_path) as member:
            await member.request(PutRequest(key=b"k", value=b"precious"))

    asyncio.run(write())
    quarantined = move_to_quarantine(tmp_path, "", 0)
    assert offline("get", "k", f"--snapshot={quarantined}").stdout == "k\nprecious\n"
    mark_corrupt(quarantined, "a quorum contradicts it")
    rejected = offline("get", "k", f"--snapshot={quarantined}")
    assert not rejected.stdout
    assert "rusd snapshot salvage" in rejected.stderr
