"""Watches, caches and locks after the cluster has gone back to an older state."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from rusd.client import RolledBackError
from tests.integration.client.conftest import FAST_FLAGS, LONG_TTL, WAIT_S, ClientFactory
from tests.integration.client.test_watch import wait_for_values
from tests.support.members import running_member
from tests.support.proxy import FaultProxy


@pytest.mark.soak_except("rusd-overtaken")
@pytest.mark.parametrize(
    ("connect", "new_writes"),
    [("sync", 1), ("async", 12)],
    indirect=["connect"],
    ids=["behind", "overtaken"],
)
def test_rollback_relists_caches_fails_watches_and_loses_locks(
    command: tuple[str, ...], connect: ClientFactory, tmp_path: Path, new_writes: int
) -> None:
    with (
        running_member(command, tmp_path, FAST_FLAGS) as member,
        closing(FaultProxy(member.host, member.port)) as proxy,
    ):
        db = connect(member.endpoint)
        client = connect(proxy.endpoint)
        db.put("c/kept", "saved")
        session = client.session(LONG_TTL)
        proxy.kill()
        member.stop()
        shutil.copytree(member.data_dir, tmp_path / "backup")
        member.start()
        proxy.restore()
        cache = client.cache("c/")
        watch = client.watch("c/", prefix=True)
        lock = client.lock("q", session=session)
        assert lock.acquire()
        lost = [client.put("c/lost", "").revision for _ in range(5)][-1]
        assert cache.wait_for_revision(lost, WAIT_S)
        wait_for_values(watch, 5)

        proxy.kill()
        member.kill()
        shutil.rmtree(member.data_dir)
        (tmp_path / "backup").rename(member.data_dir)
        member.start()
        db.get("c/kept")
        revision = [db.put("c/new", "").revision for _ in range(new_writes)][-1]
        assert not cache.wait_for_revision(revision, 0)
        proxy.restore()

        assert cache.wait_for_revision(revision, WAIT_S / 2)
        assert cache.snapshot().items == db.get_prefix("c/").items
        assert cache.wait_for_change(lost, 0)
        with pytest.raises(RolledBackError):
            watch.poll(WAIT_S / 2)
        assert lock.wait_lost(WAIT_S / 2)
