"""A restore into the emptied directory of a member whose process is still running."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.integration.cluster.test_conflicts import wait_unhealthy
from tests.support.cluster.calls import call_member
from tests.support.cluster.guards import (
    SEPARATE_WAL,
    TIMEOUT_S,
    assert_has_data,
    cluster_with_data,
    rusd,
)
from tests.support.members import Member


@contextmanager
def _saved_member(directory: Path, *flags: str) -> Iterator[Member]:
    """Yields a member that has written the key `later` since `backup.db` was saved."""
    with cluster_with_data(directory, 1, list(flags)) as cluster:
        (member,) = cluster.members
        saved = rusd("snapshot", "save", directory / "backup.db", "--endpoints", member.client_url)
        assert saved.returncode == 0
        call_member(member, rpc.PutRequest(key=b"later"), rpc.PutResponse, TIMEOUT_S)
        yield member


def _restore(directory: Path, member: Member, *flags: str) -> subprocess.CompletedProcess[str]:
    backup = directory / "backup.db"
    return rusd("snapshot", "restore", backup, "--data-dir", member.data_dir, *flags)


def _files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def _assert_starts_restored(member: Member) -> None:
    assert_has_data(member.start())
    assert not call_member(member, rpc.RangeRequest(key=b"later"), rpc.RangeResponse, TIMEOUT_S).kvs
    assert os.listdir(member.data_dir) == ["member"]


@pytest.mark.soak
@pytest.mark.parametrize(
    "emptying", ["rm -rf data/*", "mv data/member old", "rm -rf data", "mv data old"]
)
def test_old_process_never_touches_the_restored_data(tmp_path: Path, emptying: str) -> None:
    with _saved_member(tmp_path) as member:
        member.pause()
        subprocess.run(["sh", "-c", emptying], cwd=member.data_dir.parent, check=True)
        result = _restore(tmp_path, member)
        assert result.returncode == 0, result.stderr
        assert "restart" in result.stderr
        restored = _files(member.data_dir)
        assert "not empty" in _restore(tmp_path, member).stderr

        # A successor must leave the data alone for as long as the old process exists.
        successor = rusd("--data-dir", member.data_dir)
        assert successor.returncode == 1
        assert "another process uses the data directory" in successor.stderr

        member.resume()
        member.stop()  # writes the identity file, and flushes the database
        assert _files(member.data_dir) == restored
        _assert_starts_restored(member)


@pytest.mark.soak_except("cp -a data new && rm -r data/member && mv new/member data-flags6-False")
@pytest.mark.parametrize(
    ("emptying", "flags", "is_idle"),
    [
        ("rm -rf data/*", (), False),
        ("rm -rf data/*", (), True),
        ("mv data old && cp -a old data", (), False),
        ("rm -rf data/*", SEPARATE_WAL, False),
        ("rm wal-disk/*", SEPARATE_WAL, False),
        ("rm data/member/keyspace/*", (), False),
        ("cp -a data new && rm -r data/member && mv new/member data", SEPARATE_WAL, False),
    ],
)
def test_member_that_lost_its_files_acknowledges_nothing_and_stays_alive(
    tmp_path, emptying, flags, is_idle
):
    with cluster_with_data(tmp_path, 1, flags) as cluster:
        (member,) = cluster.members
        member.pause()  # cp and rm fail if files come and go meanwhile
        subprocess.run(["sh", "-c", emptying], cwd=member.data_dir.parent, check=True)
        member.resume()
        if not is_idle:
            with pytest.raises(grpc.RpcError):
                call_member(member, rpc.PutRequest(key=b"lost"), rpc.PutResponse, 2)
        wait_unhealthy(member, "was emptied")
        urlopen(f"{member.client_url}/livez", timeout=TIMEOUT_S).close()
        with pytest.raises(HTTPError) as unready:
            urlopen(f"{member.client_url}/readyz", timeout=TIMEOUT_S)
        assert b"was emptied" in unready.value.read()
        if is_idle:
            doctor = rusd("doctor", "--endpoints", member.client_url, "--command-timeout=1s")
            assert doctor.returncode != 0
            assert "was emptied" in doctor.stdout + doctor.stderr
        member.stop()


def test_restore_rejects_a_running_member_that_has_its_data(tmp_path: Path) -> None:
    with _saved_member(tmp_path) as member:
        result = _restore(tmp_path, member)
        assert result.returncode == 1
        assert "not empty" in result.stderr
        assert "stop the member" in result.stderr
        assert os.listdir(member.data_dir) == ["member"]
        assert call_member(member, rpc.RangeRequest(key=b"later"), rpc.RangeResponse, TIMEOUT_S).kvs


@pytest.mark.soak
def test_restore_with_a_separate_wal_needs_a_stopped_member(tmp_path: Path) -> None:
    wal = tmp_path / "wal"
    with _saved_member(tmp_path, f"--wal-dir={wal}") as member:
        member.pause()
        shutil.rmtree(member.data_dir / "member")
        shutil.rmtree(wal)
        result = _restore(tmp_path, member, f"--wal-dir={wal}")
        assert result.returncode == 1
        assert "stop the member, and repeat this command" in result.stderr
        member.kill()
        restarted = rusd("--data-dir", member.data_dir, f"--wal-dir={wal}")
        assert restarted.returncode == 1
        assert "run it again" in restarted.stderr
        assert _restore(tmp_path, member, f"--wal-dir={wal}").returncode == 0
        _assert_starts_restored(member)
