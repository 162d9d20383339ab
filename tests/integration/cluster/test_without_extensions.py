"""The core stands alone, and a member says what to do about an extension that is off."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import rusd
from rusd.extensions import EXTENSIONS
from tests.support.members import Member, running_cluster, running_member, rusd_command, wait_for

_TIMEOUT_S = 60


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=_TIMEOUT_S)


def _install_core(directory: Path) -> tuple[str, ...]:
    """Copies rusd without its extensions, and returns the command that runs the copy."""
    package = directory / "rusd"
    shutil.copytree(
        Path(rusd.__file__).parent, package, ignore=shutil.ignore_patterns("extensions", "*.so")
    )
    (package / "extensions.py").write_text("EXTENSIONS = {}\n")
    return "env", f"PYTHONPATH={directory}", sys.executable, "-P", "-m", "rusd"


@pytest.mark.soak
def test_core_alone_serves_auth_membership_changes_and_failover(
    tmp_path: Path, etcd37_command: tuple[str, ...]
) -> None:
    command = _install_core(tmp_path / "core")
    program = str(Path(etcd37_command[0]).with_name("etcdctl"))
    with running_cluster(command, tmp_path) as cluster:
        members = cluster.members

        def etcdctl(arguments: str, user: str = "root:secret") -> str:
            endpoints = ",".join(each.client_url for each in members if each.is_running)
            result = _run(program, f"--endpoints={endpoints}", f"--user={user}", *arguments.split())
            return result.stdout + result.stderr

        def expect(arguments: str, text: str) -> None:
            wait_for(lambda: text in etcdctl(arguments), _TIMEOUT_S, arguments)

        assert b"rusd_archive" not in members[0].get("/metrics")
        expect("user add root:secret", "created")
        expect("user grant-role root root", "granted")
        expect("auth enable", "Enabled")
        expect("put key before", "OK")
        assert "invalid user ID or password" in etcdctl("get key", user="root:wrong")

        added = Member(
            command, tmp_path / "added", ("--initial-cluster-state=existing",), name="added"
        )
        added.initial_cluster = ",".join(f"{x.name}={x.peer_url}" for x in (*members, added))
        expect(f"member add added --peer-urls={added.peer_url}", "added to cluster")
        members.append(added)
        added.start()
        (credentials := tmp_path / "credentials").write_text("root:secret")
        flags = (f"--join={added.client_url}", f"--join-credentials-file={credentials}")
        joined = Member(command, tmp_path / "joined", flags, name="joined")
        members.append(joined)
        joined.start()
        expect("member list", f"{joined.client_url}, false")

        next(x for x in members if b"etcd_server_is_leader 1" in x.get("/metrics")).kill()
        expect("put other after", "OK")
        expect("get key", "before")


@pytest.mark.extensions
def test_extension_that_is_off_is_not_imported_and_its_commands_name_the_flag(
    tmp_path: Path,
) -> None:
    command = (sys.executable, "-v", "-m", "rusd")
    with running_member(command, tmp_path, ("--extensions=audit",)) as member:
        for arguments, remedy in (
            ("ctl du", "add insight to its --extensions"),
            ("ctl get key --at=1m", "add insight to its --extensions"),
            ("standby status", "add standby to its --extensions"),
            ("archive status", "archive among their --extensions"),
        ):
            result = _run(*rusd_command(), *arguments.split(), f"--endpoints={member.client_url}")
            assert remedy in result.stderr
        assert [x for x in EXTENSIONS if f"import 'rusd.extensions.{x}" in member.log] == ["audit"]


@pytest.mark.soak
@pytest.mark.extensions
def test_member_without_the_archive_yields_leadership_and_is_reported(tmp_path: Path) -> None:
    with running_cluster(rusd_command(), tmp_path, 3, ("--extensions=none",)) as cluster:
        follower = next(x for x in cluster.members if not x.leader_term())
        doctor = (*rusd_command(), "doctor", f"--endpoints={follower.client_url}")
        assert "extension is off" not in _run(*doctor).stdout
        follower.stop()
        follower.flags = (f"--archive-url={(tmp_path / 'archive').as_uri()}",)
        follower.start()
        wait_for(lambda: follower.leader_term() > 0, _TIMEOUT_S, "the leader transfer")
        assert "its archive extension is off" in _run(*doctor).stdout
        follower.stop()
        other = f"--endpoints={cluster.leader().client_url}"
        assert "add archive to" in _run(*rusd_command(), "archive", "status", other).stdout
