"""Archiving is a property of the cluster, whichever member leads and however it stops."""

import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from rusd.client import Client
from rusd.pb import rpc_pb2 as rpc
from tests.sim.state_oracle import read_backup_state
from tests.support.archive.harness import write_key_file
from tests.support.cluster.calls import call_any_member, status
from tests.support.cluster.object_stores import archive_status
from tests.support.members import Cluster, Member, rusd_command, wait_for
from tests.support.programs import run_command

_TIMEOUT_S = 60.0


def put(cluster: Cluster, key: bytes) -> int:
    return int(
        call_any_member(cluster, rpc.PutRequest(key=key), rpc.PutResponse, 30).header.revision
    )


def await_archived(cluster: Cluster, revision: int) -> None:
    def is_archived() -> bool:
        found = archive_status(cluster.endpoints_argument)
        return bool(found) and not found["failure"] and found["revision"] >= revision

    wait_for(is_archived, _TIMEOUT_S, "the archive has the revision")


def restored_keys(url: str, output: Path, *flags: str) -> set[bytes]:
    command = (*rusd_command(), "archive", "restore", url, f"--output={output}", *flags)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(read_backup_state(output).keys)


def transfer_leadership(cluster: Cluster, member: Member) -> None:
    """Returns once `member` has been elected, even if it has yielded since."""
    target = status(member).header.member_id
    elected = f"{target:x} at term"
    seen = len(member.log)
    request = rpc.MoveLeaderRequest(targetID=target)

    def has_led() -> bool:
        if cluster.leader() is member or elected in member.log[seen:]:
            return True
        with cluster.leader().channel() as channel:
            move = channel.unary_unary("/etcdserverpb.Maintenance/MoveLeader")
            move.future(request.SerializeToString(), timeout=10).exception()
        return False

    wait_for(has_led, _TIMEOUT_S, "the leader transfer")


def metric(member: Member, name: str) -> float:
    lines = member.get("/metrics").decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


@pytest.mark.soak
def test_member_without_flags_inherits_the_archive_and_yields_without_the_key(
    tmp_path: Path,
) -> None:
    url = f"file://{tmp_path / 'archive'}"
    key = write_key_file(tmp_path / "key")
    cluster = Cluster(rusd_command(), tmp_path)
    configured, keyless, inheriting = cluster.members
    configured.flags = (f"--archive-url={url}", key)
    inheriting.flags = (key,)
    keyless.flags = (f"--archive-url={url}",)
    with closing(cluster.start()):
        await_archived(cluster, put(cluster, b"first"))
        wait_for(
            lambda: metric(keyless, "rusd_archive_member_unable") == 1, _TIMEOUT_S, "its alarm"
        )

        def is_reported() -> bool:
            """The status omits a member that takes more than a second to respond."""
            found = archive_status(cluster.endpoints_argument)
            finding = f"{keyless.name}: it cannot write"
            has_finding = any(each.startswith(finding) for each in found.get("findings", ()))
            return has_finding and not found["healthy"]

        wait_for(is_reported, _TIMEOUT_S, "an unhealthy status that names the member")

        transfer_leadership(cluster, keyless)
        await_archived(cluster, put(cluster, b"second"))
        assert "transferring leadership, because this member cannot write" in keyless.log

        transfer_leadership(cluster, inheriting)
        await_archived(cluster, put(cluster, b"third"))
        for member in cluster.members:
            wait_for(lambda: metric(member, "rusd_archive_behind_seconds") < 300, 30, "its status")  # noqa: B023
    assert len([*(tmp_path / "archive").glob("2*")]) == 1, "there is no plaintext timeline"
    assert restored_keys(url, tmp_path / "backup", key) == {b"first", b"second", b"third"}


@pytest.mark.soak_except("1")
@pytest.mark.parametrize("size", [1, 3])
def test_sigterm_to_all_members_archives_the_last_write_or_logs_a_warning(
    tmp_path: Path, size: int
) -> None:
    url = f"file://{tmp_path / 'archive'}"
    cluster = Cluster(rusd_command(), tmp_path, size=size, flags=(f"--archive-url={url}",))
    with closing(cluster.start()):
        await_archived(cluster, put(cluster, b"first"))
        put(cluster, b"last")
        for member in cluster.members:
            member.terminate()
        for member in cluster.members:
            member.wait_exit()  # a second signal would kill it
    if any("stopping before the archive" in member.log for member in cluster.members):
        pytest.skip("this machine was too busy for the deadline, and the member logged that")
    assert restored_keys(url, tmp_path / "backup") == {b"first", b"last"}


def test_ctl_restores_a_deleted_key_from_the_archive_after_a_compaction(tmp_path: Path) -> None:
    flags = (f"--archive-url=file://{tmp_path / 'archive'}",)
    with closing(Cluster(rusd_command(), tmp_path, size=1, flags=flags).start()) as cluster:
        await_archived(cluster, put(cluster, b"first"))
        with Client(cluster.members[0].client_url, timeout=_TIMEOUT_S) as client:
            before = client.put("shop/apple", "3").revision
            client.delete("shop/apple")
            after = client.put("shop/pear", "5").revision
            await_archived(cluster, after)
            client.compact(after)
            run_command(
                *(*rusd_command(), "ctl", "restore", f"--at={before}", "--deleted", "shop/"),
                *("--yes", f"--endpoints={cluster.endpoints_argument}", "--command-timeout=1m"),
            )
            assert [each.value for each in client.get_prefix("shop/")] == [b"3", b"5"]
