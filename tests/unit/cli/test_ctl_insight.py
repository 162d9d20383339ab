"""`du`, `top`, `history`, `diff` and `restore` against a real member."""

import json
import re
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl import ctl
from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.client.methods import GRANT, PUT, RANGE, REVOKE, TXN
from rusd.pb import rpc_pb2 as rpc
from tests.cli_runner import run_line
from tests.members import Member, running, rusd_command, wait_for

SECONDS = 30.0


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with running(rusd_command(), tmp_path_factory.mktemp("insight")) as member:
        yield member


@pytest.fixture
def client(member: Member) -> Iterator[CtlClient]:
    client = CtlClient(GlobalFlags.with_defaults(endpoints=(member.endpoint,)))
    yield client
    client.close()


def ctl_of(member: Member, *words: str) -> Result:
    return run_line(ctl, ["--endpoints", member.endpoint, *words])


def put(client: CtlClient, values: dict[str, str], lease: int = 0) -> int:
    """Writes keys in transactions, and returns the revision of the last one."""
    operations = [
        rpc.RequestOp(
            request_put=rpc.PutRequest(key=key.encode(), value=value.encode(), lease=lease)
        )
        for key, value in values.items()
    ]
    revision = 0
    for first in range(0, len(operations), 100):
        request = rpc.TxnRequest(success=operations[first : first + 100])
        revision = client.call(TXN, request).header.revision
    return revision


def stored(client: CtlClient, prefix: str) -> dict[str, tuple[str, int]]:
    """Returns the value and lease of each key under a prefix that ends with a slash."""
    end = prefix[:-1] + "0"
    answer = client.call(RANGE, rpc.RangeRequest(key=prefix.encode(), range_end=end.encode()))
    return {each.key.decode(): (each.value.decode(), each.lease) for each in answer.kvs}


def test_a_prefix_is_restored_as_it_was(member: Member, client: CtlClient) -> None:
    """Covers deleted, changed and added keys, more than fit in one transaction. Other keys are
    untouched.
    """
    kept, lost = (client.call(GRANT, rpc.LeaseGrantRequest(TTL=600)).ID for _ in range(2))
    put(client, {f"/r/{number:03}": f"{number}" for number in range(300)})
    put(client, {"/r/kept": "1"}, kept)
    revision = put(client, {"/r/lost": "1"}, lost)
    expected = stored(client, "/r/")
    expected["/r/lost"] = ("1", 0)
    client.call(REVOKE, rpc.LeaseRevokeRequest(ID=lost))
    ctl_of(member, "del", "/r/1", "--prefix")
    put(client, {f"/r/{number:03}": "other" for number in range(200, 300)})
    put(client, {"/r/kept": "1", "/r/new": "1", "/s": "1"})
    done = ctl_of(member, "restore", f"--at={revision}", "/r/", "--yes")
    assert done.exit_code == 0, done.output
    assert "... and 153 more" in done.output
    assert done.output.endswith(f"restored 203 keys as of revision {revision}\n")
    assert stored(client, "/r/") == expected
    assert ctl_of(member, "get", "/s").output == "/s\n1\n"
    again = ctl_of(member, "restore", f"--at={revision}", "/r/", "--yes")
    assert again.output.endswith(f"nothing differs from revision {revision}\n")


def test_a_deleted_key_is_brought_back_and_what_came_later_stays(
    member: Member, client: CtlClient
) -> None:
    """Uses the command that `history` suggests."""
    put(client, {"/d/a": "1", "/d/b": "1"})
    ctl_of(member, "del", "/d/", "--prefix")
    put(client, {"/d/b": "2", "/d/c": "1"})
    (hint,) = re.findall("`rusd ctl (.+)`", ctl_of(member, "history", "/d/a").output)
    *restore, revision, only_deleted, key = hint.split()
    assert key == "/d/a"
    unanswered = ctl_of(member, *restore, revision, only_deleted, "/d/")
    assert (unanswered.exit_code, unanswered.stderr[-9:]) == (1, "Aborted!\n")
    done = ctl_of(member, *restore, revision, only_deleted, "/d/", "--yes")
    assert done.output == (f"add      /d/a\nrestored 1 key as of revision {revision}\n")
    assert stored(client, "/d/") == {"/d/a": ("1", 0), "/d/b": ("2", 0), "/d/c": ("1", 0)}


def test_the_history_names_the_users_while_auth_is_on(tmp_path: Path) -> None:
    with running(rusd_command(), tmp_path) as member:
        for words in (
            "put price 1",
            "user add root:secret",
            "user grant-role root root",
            "auth enable",
            "--user root:secret put price 2",
        ):
            done = ctl_of(member, *words.split())
            assert done.exit_code == 0, done.output
        shown = ctl_of(member, "--user", "root:secret", "history", "price").output
        heads = [line for line in shown.splitlines() if line.startswith("revision")]
        assert [line.rpartition("  ")[2] for line in heads] == ["version 2 by root", "version 1"]
        again = ["--user", "root:secret", "restore", "--at", "2", "price", "--yes"]
        assert ctl_of(member, *again).output.endswith("restored 1 key as of revision 2\n")


def test_a_key_that_changes_while_restore_asks_is_left_alone(
    member: Member, client: CtlClient
) -> None:
    revision = put(client, {"/g/a": "1", "/g/b": "1"})
    put(client, {"/g/a": "2", "/g/b": "2"})
    words = ["ctl", "--endpoints", member.endpoint, "restore", f"--at={revision}", "/g/"]
    with subprocess.Popen(
        [*rusd_command(), *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        timer = threading.Timer(SECONDS, process.kill)
        timer.start()
        shown = ""
        while not shown.endswith("[y/N]: "):
            letter = process.stdout.read(1)
            assert letter, shown
            shown += letter
        put(client, {"/g/b": "3"})
        _, error = process.communicate("y\n")
        timer.cancel()
    assert shown.startswith("change   /g/a\nchange   /g/b\nRestore 2 keys")
    assert "a key has changed meanwhile: restored 0 of 2 keys" in error
    assert stored(client, "/g/") == {"/g/a": ("2", 0), "/g/b": ("3", 0)}


def test_the_past_of_keys_is_shown(member: Member, client: CtlClient) -> None:
    first = put(client, {"/h/a": '{"price":3,"name":"a"}'})
    put(client, {"/h/a": '{"price":4,"name":"a"}', "/h/b": "b"})
    ctl_of(member, "del", "/h/a")
    shown = [line for line in ctl_of(member, "history", "/h/a").output.splitlines() if line]
    heads = [line.split() for line in shown if line.startswith("revision")]
    assert [(head[1], head[4]) for head in heads] == [
        (str(first + 2), "deleted"),
        (str(first + 1), "version"),
        (str(first), "version"),
    ]
    prices = [line for line in shown if "price" in line]
    assert prices[:2] == ["  - price: 3", "  + price: 4"]
    assert ctl_of(member, "diff", f"--from={first}", "/h/").output == (
        "deleted  /h/a\n  - name: a\n  - price: 3\nadded    /h/b\n  + b\n"
    )
    long_ago = ctl_of(member, "history", "--since=7d", "/h/a")
    assert long_ago.output == ctl_of(member, "history", "/h/a").output, "no archive is needed yet"
    unknown = ctl_of(member, "history", "/h/none")
    assert (unknown.exit_code, unknown.stderr) == (
        1,
        "Error: found no revision of the key /h/none\n"
        "it never existed, or was deleted and compacted; --since also searches the archive\n",
    )
    ago = ctl_of(member, "diff", "--from=1999-12-31T23:59", "--keys-only", "/h/")
    assert ago.output == "added    /h/b\n", "then there was no key"
    early = ctl_of(member, "restore", "--at=1999-12-31T23:59")
    known = re.search("since (.*Z): give a later time, or a revision$", early.stderr, re.M)
    assert known, early.stderr
    assert ctl_of(member, "diff", f"--from={known[1]}", "/h/").exit_code == 0
    ctl_of(member, "compact", str(first + 1))
    assert (
        "restore a snapshot from that time"
        in ctl_of(member, "restore", f"--at={first}", "/h/").stderr
    )


def test_prefixes_are_shown_by_size_and_by_load(member: Member, client: CtlClient) -> None:
    put(client, {"/u/small/a": "1", "/u/large/a": "1" * 5000, "/u/large/b": "1"})
    put(client, {"/u/large/a": "2"})
    lines = ctl_of(member, "du", "/u/").output.splitlines()
    assert [line.split()[-1] for line in lines] == ["PREFIX", "/u/large/", "/u/small/", "total"]
    assert lines[1].split()[2:6] == ["2", "5.0", "kB", "1"]

    def top_matches_the_load() -> bool:
        """Returns False also if a stall has put many of the calls outside the sampling window."""
        with ThreadPoolExecutor(1) as pool:
            top = pool.submit(ctl_of, member, "top", "/u/", "--interval=3s", "-w", "json")
            calls = 0
            while not top.done():
                client.call(PUT, rpc.PutRequest(key=b"/u/small/a", value=b"1"))
                client.call(RANGE, rpc.RangeRequest(key=b"/u/small/a"))
                calls += 1
        (prefix,) = json.loads(top.result().output)["prefixes"]
        return [prefix["reads"], prefix["writes"]] == pytest.approx([calls, calls], rel=0.3)

    wait_for(top_matches_the_load, SECONDS, "counts that match the load")
