"""`du`, `top`, `history`, `diff` and `restore` against a real member."""

import json
import re
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl import ctl
from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.cli.ctl.prefix_quotas import quota
from rusd.client.methods import GRANT, PUT, RANGE, REVOKE, TXN
from rusd.pb import rpc_pb2 as rpc
from tests.support.cli_runner import invoke_cli
from tests.support.members import Member, running_member, rusd_command, wait_for
from tests.support.wall_clock import WallClock

TIMEOUT_S = 30.0


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with running_member(rusd_command(), tmp_path_factory.mktemp("insight")) as member:
        yield member


@pytest.fixture
def client(member: Member) -> Iterator[CtlClient]:
    settings = GlobalFlags.with_defaults(endpoints=(member.endpoint,), command_timeout=TIMEOUT_S)
    client = CtlClient(settings)
    yield client
    client.close()


def run_ctl(member: Member, *args: str) -> Result:
    flags = ["--endpoints", member.endpoint, f"--command-timeout={TIMEOUT_S}s"]
    return invoke_cli(ctl, [*flags, *args])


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


def read_prefix(client: CtlClient, prefix: str) -> dict[str, tuple[str, int]]:
    """Returns the value and lease of each key under a prefix that ends with a slash."""
    end = prefix[:-1] + "0"
    response = client.call(RANGE, rpc.RangeRequest(key=prefix.encode(), range_end=end.encode()))
    return {each.key.decode(): (each.value.decode(), each.lease) for each in response.kvs}


def test_restore_reverts_a_prefix(member: Member, client: CtlClient) -> None:
    """Covers deleted, changed and added keys, more than fit in one transaction. Other keys are
    untouched.
    """
    kept, lost = (client.call(GRANT, rpc.LeaseGrantRequest(TTL=600)).ID for _ in range(2))
    put(client, {f"/r/{number:03}": f"{number}" for number in range(300)})
    put(client, {"/r/kept": "1"}, kept)
    revision = put(client, {"/r/lost": "1"}, lost)
    expected = read_prefix(client, "/r/")
    del expected["/r/lost"]
    client.call(REVOKE, rpc.LeaseRevokeRequest(ID=lost))
    run_ctl(member, "del", "/r/1", "--prefix")
    put(client, {f"/r/{number:03}": "other" for number in range(200, 300)})
    put(client, {"/r/kept": "1", "/r/new": "1", "/s": "1"})
    result = run_ctl(member, "restore", f"--at={revision}", "/r/", "--yes")
    assert result.exit_code == 0, result.output
    assert result.output.startswith("delete   /r/new\nchange   /r/200\n")
    assert "... and 50 more to add" in result.output
    assert "plan: 100 to add, 101 to change, 1 to delete, 1 to skip\n" in result.output
    assert result.output.endswith(f"restored 202 keys as of revision {revision}\n")
    assert read_prefix(client, "/r/") == expected
    assert run_ctl(member, "get", "/s").output == "/s\n1\n"
    again = run_ctl(member, "restore", f"--at={revision}", "/r/", "--yes")
    assert again.output.endswith(f"nothing to restore from revision {revision}\n")


def test_restore_skips_keys_that_had_ended(member: Member, client: CtlClient) -> None:
    alive, ended = (client.call(GRANT, rpc.LeaseGrantRequest(TTL=600)).ID for _ in range(2))
    put(client, {"/e/alive": "1", f"/e/lock/{alive:x}": "", f"/e/shared/{alive:x}-12": ""}, alive)
    put(client, {"/e/ended": "1"}, ended)
    revision = put(client, {"/e/plain": "1"})
    client.call(REVOKE, rpc.LeaseRevokeRequest(ID=ended))
    run_ctl(member, "del", "/e/", "--prefix")
    restore = partial(run_ctl, member, "restore", f"--at={revision}", "--deleted", "--yes", "/e/")
    assert "unless its lease has ended" in run_ctl(member, "history", "/e/ended").output
    assert "restore" not in run_ctl(member, "history", f"/e/lock/{alive:x}").output
    shown = restore().output
    assert "skip     /e/ended (its lease has ended)\n" in shown
    assert f"skip     /e/lock/{alive:x} (it belongs to a lock or an election)\n" in shown
    restored = {"/e/alive": ("1", alive), "/e/plain": ("1", 0)}
    assert read_prefix(client, "/e/") == restored
    restore("--drop-leases")
    assert read_prefix(client, "/e/") == restored | {"/e/ended": ("1", 0)}


def test_restore_does_not_release_a_held_lock(member: Member, client: CtlClient) -> None:
    lease = client.call(GRANT, rpc.LeaseGrantRequest(TTL=600)).ID
    revision = put(client, {"/l/a": "1"})
    # The second key is that of the tenth lock on a shared session of rusd's client.
    locks = dict.fromkeys((f"/l/lock/{lease:x}", f"/l/shared/{lease:x}-a"), "")
    put(client, locks | {"/l/other/1f": ""}, lease)
    run_ctl(member, "restore", f"--at={revision}", "--yes", "/l/")
    assert read_prefix(client, "/l/").keys() == {"/l/a", *locks}


def test_restore_exact_takes_one_key(member: Member, client: CtlClient) -> None:
    revision = put(client, {"/x/1": "1", "/x/11": "1", "/x/22": "1"})
    run_ctl(member, "del", "/x/", "--prefix")
    for key in "/x/1", "/x/2":
        assert not run_ctl(member, "restore", f"--at={revision}", "--exact", "--yes", key).exit_code
    assert read_prefix(client, "/x/") == {"/x/1": ("1", 0)}


def test_restore_fits_long_keys_into_its_requests(member: Member, client: CtlClient) -> None:
    """A request has each key twice, in a comparison and in a write."""
    revision = put(client, {f"/long/{number:09000}": "" for number in range(100)})
    expected = read_prefix(client, "/long/")
    run_ctl(member, "del", "/long/", "--prefix")
    assert run_ctl(member, "restore", f"--at={revision}", "/long/", "--yes").exit_code == 0
    assert read_prefix(client, "/long/") == expected
    run_ctl(member, "del", "/long/", "--prefix")


@pytest.mark.medium
def test_top_adds_up_the_endpoints_that_respond(member: Member) -> None:
    more = f"--endpoints={member.client_url},127.0.0.1:1"

    def reports_only_the_dead_one() -> bool:
        result = run_ctl(member, "top", more, "--interval=1ms", "--command-timeout=1s")
        return result.stderr.count("did not respond") == 1 and "total" in result.stdout

    wait_for(reports_only_the_dead_one, TIMEOUT_S, "both URLs of the member to respond in time")


def test_restore_deleted_keeps_later_changes(member: Member, client: CtlClient) -> None:
    """Uses the command that `history` suggests."""
    put(client, {"/d/a": "1", "/d/b": "1"})
    run_ctl(member, "del", "/d/", "--prefix")
    put(client, {"/d/b": "2", "/d/c": "1"})
    (hint,) = re.findall("`rusd ctl (.+)`", run_ctl(member, "history", "/d/a").output)
    *restore, exact, key = hint.split()
    assert (exact, key) == ("--exact", "/d/a")
    unconfirmed = run_ctl(member, *restore, "/d/")
    assert (unconfirmed.exit_code, unconfirmed.stderr[-9:]) == (1, "Aborted!\n")
    result = run_ctl(member, *restore, "/d/", "--yes")
    assert result.output.startswith(
        "add      /d/a\nplan: 1 to add, 0 to change, 0 to delete\nrestored 1 key as of revision "
    )
    assert read_prefix(client, "/d/") == {"/d/a": ("1", 0), "/d/b": ("2", 0), "/d/c": ("1", 0)}


@pytest.mark.medium
def test_history_shows_users_when_auth_is_enabled(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path) as member:
        for args in (
            "put price 1",
            "user add root:secret",
            "user grant-role root root",
            "auth enable",
            "--user root:secret put price 2",
        ):
            result = run_ctl(member, *args.split())
            assert result.exit_code == 0, result.output
        shown = run_ctl(member, "--user", "root:secret", "history", "price").output
        headings = [line for line in shown.splitlines() if line.startswith("revision")]
        assert [line.rpartition("  ")[2] for line in headings] == ["version 2 by root", "version 1"]
        again = ["--user", "root:secret", "restore", "--at", "2", "price", "--yes"]
        assert run_ctl(member, *again).output.endswith("restored 1 key as of revision 2\n")


@pytest.mark.medium
def test_restore_needs_no_permission_for_the_leased_keys_of_others(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path, ("--bcrypt-cost=4",)) as member:
        lease = run_ctl(member, "lease", "grant", "600").output.split()[1]
        for args in (
            "put mine 1",
            "del mine",
            f"put theirs 1 --lease={lease}",
            "user add root:secret",
            "user add me:secret",
            "role add me",
            "role grant-permission me readwrite mine --prefix",
            "user grant-role me me",
            "auth enable",
            "--user me:secret restore --at 2 mine --yes",
        ):
            result = run_ctl(member, *args.split())
            assert result.exit_code == 0, result.output
        assert run_ctl(member, "--user", "me:secret", "get", "mine").output == "mine\n1\n"


@pytest.mark.medium
def test_restore_stops_if_a_key_changes_during_the_prompt(
    member: Member, client: CtlClient
) -> None:
    revision = put(client, {"/g/a": "1", "/g/b": "1"})
    put(client, {"/g/a": "2", "/g/b": "2"})
    args = ["ctl", "--endpoints", member.endpoint, "restore", f"--at={revision}", "/g/"]
    # The first of two transactions would succeed.
    args.append("--max-txn-ops=1")
    with subprocess.Popen(
        [*rusd_command(), *args],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        timer = threading.Timer(TIMEOUT_S, process.kill)
        timer.start()
        shown = ""
        while not shown.endswith("[y/N]: "):
            letter = process.stdout.read(1)
            assert letter, shown
            shown += letter
        put(client, {"/g/b": "3"})
        _, error = process.communicate("y\n")
        timer.cancel()
    assert shown.startswith("change   /g/a\nchange   /g/b\nplan: 0 to add, 2 to change, 0 to")
    assert "a key has changed meanwhile: wrote 0 of 2 keys" in error
    assert read_prefix(client, "/g/") == {"/g/a": ("2", 0), "/g/b": ("3", 0)}


def test_restore_that_fails_halfway_says_how_many_keys_it_has_restored(
    member: Member, client: CtlClient
) -> None:
    revision = put(client, {"/q/a": "1", "/q/b": "1"})
    run_ctl(member, "del", "--prefix", "/q/")
    invoke_cli(quota, ["set", "/q/", "--max-keys=1", f"--endpoints={member.endpoint}"])
    result = run_ctl(member, "restore", f"--at={revision}", "/q/", "--max-txn-ops=1", "--yes")
    assert result.exit_code == 1, result.output
    assert "quota" in result.stderr
    assert "wrote 1 of 2 keys" in result.stderr
    assert read_prefix(client, "/q/") == {"/q/a": ("1", 0)}


def test_history_and_diff_show_past_revisions(member: Member, client: CtlClient) -> None:
    first = put(client, {"/h/a": '{"price":3,"name":"a"}'})
    put(client, {"/h/a": '{"price":4,"name":"a"}', "/h/b": "b"})
    run_ctl(member, "del", "/h/a")
    shown = [line for line in run_ctl(member, "history", "/h/a").output.splitlines() if line]
    headings = [line.split() for line in shown if line.startswith("revision")]
    assert [(head[1], head[4]) for head in headings] == [
        (str(first + 2), "deleted"),
        (str(first + 1), "version"),
        (str(first), "version"),
    ]
    prices = [line for line in shown if "price" in line]
    assert prices[:2] == ["  - price: 3", "  + price: 4"]
    assert run_ctl(member, "diff", f"--from={first}", "/h/").output == (
        "deleted  /h/a\n  - name: a\n  - price: 3\nadded    /h/b\n  + b\n"
    )
    # The time of a recent revision is an estimate, which can still change.
    long_ago, recent = (
        re.sub(r"\S+ \d\d:\d\d:\d\d", "", run_ctl(member, "history", *flags, "/h/a").output)
        for flags in (["--since=7d"], [])
    )
    assert long_ago == recent, "no archive is needed yet"
    unknown = run_ctl(member, "history", "/h/none")
    assert (unknown.exit_code, unknown.stderr) == (
        1,
        "Error: found no revision of the key /h/none\n"
        "it never existed, or was deleted and compacted; --since also searches the archive\n",
    )
    ago = run_ctl(member, "diff", "--from=1999-12-31T23:59", "--keys-only", "/h/")
    assert ago.output == "added    /h/b\n", "then there was no key"
    early = run_ctl(member, "restore", "--at=1999-12-31T23:59")
    known = re.search("before (.*Z): use another member, or give another", early.stderr, re.M)
    assert known, early.stderr
    assert run_ctl(member, "diff", f"--from={known[1]}", "/h/").exit_code == 0
    run_ctl(member, "compact", str(first + 1))
    assert (
        "restore a snapshot from that time"
        in run_ctl(member, "restore", f"--at={first}", "/h/").stderr
    )


@pytest.mark.medium
def test_du_and_top_group_by_prefix(member: Member, client: CtlClient) -> None:
    put(client, {"/u/small/a": "1", "/u/large/a": "1" * 5000, "/u/large/b": "1"})
    put(client, {"/u/large/a": "2"})
    lines = run_ctl(member, "du", "/u/").output.splitlines()
    assert [line.split()[-1] for line in lines] == ["PREFIX", "/u/large/", "/u/small/", "total"]
    assert lines[1].split()[2:6] == ["2", "5.0", "kB", "1"]

    def top_matches_the_load() -> bool:
        """Returns False also if a stall has put many of the calls outside the sampling window."""
        with ThreadPoolExecutor(1) as pool:
            top = pool.submit(run_ctl, member, "top", "/u/", "--interval=3s", "-w", "json")
            calls = 0
            while not top.done():
                client.call(PUT, rpc.PutRequest(key=b"/u/small/a", value=b"1"))
                client.call(RANGE, rpc.RangeRequest(key=b"/u/small/a"))
                calls += 1
        (prefix,) = json.loads(top.result().output)["prefixes"]
        return [prefix["reads"], prefix["writes"]] == pytest.approx([calls, calls], rel=0.3)

    wait_for(top_matches_the_load, TIMEOUT_S, "counts that match the load")


@pytest.mark.soak
@pytest.mark.slow
def test_restore_by_time_fails_with_a_wrong_clock_and_works_after_its_correction(
    tmp_path: Path,
) -> None:
    clock = WallClock(tmp_path / "clock")
    clock.set_error(4)
    with running_member(rusd_command(), tmp_path, environment=clock.environment) as member:
        restore = partial(run_ctl, member, "restore", "/app/", "--yes", "--at")
        wait_for(lambda: "clocks of the member" in restore("1s").output, TIMEOUT_S, "the skew")
        for error_s in -3600, 3600:
            clock.set_error(error_s)
            run_ctl(member, "put", "/app/old", str(error_s))
            assert "does not know which revision" in restore("1s").output
        clock.set_error(0)
        run_ctl(member, "put", "/app/good", "1")
        at = ""

        def knows_a_later_time() -> bool:
            nonlocal at
            at = (datetime.now(UTC) - timedelta(seconds=2)).isoformat(timespec="seconds")
            return bool(run_ctl(member, "get", "/app/good", f"--at={at}").stdout)

        wait_for(knows_a_later_time, TIMEOUT_S, "a time at which the key existed")
        run_ctl(member, "put", "/app/good", "mistake")
        assert "restored 1 key " in restore(at).output
        assert (
            run_ctl(member, "get", "--prefix", "/app/", "--print-value-only").stdout == "1\n3600\n"
        )
