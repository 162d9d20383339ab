"""Local backups of a cluster from `rusd init`, through the commands."""

import json
from pathlib import Path

import pytest

from rusd.backup.local_backups import list_local_backups
from tests.support.cluster.setup import TIMEOUT_S, machines
from tests.support.members import rusd_command, wait_for

pytestmark = pytest.mark.extensions


@pytest.mark.soak
def test_one_command_undoes_a_compacted_deletion(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (m1,):
        m1.init()
        data = m1.directory / "data"
        with m1.client() as client:
            client.put("/app/a", "precious")
            wait_for(lambda: list_local_backups(data), TIMEOUT_S, "the first backup")
            client.delete("/app/a")
            client.put("other", "value")
        m1.rusd("ctl", "compaction", "4", "--physical")

        assert m1.rusd("ctl", "get", "--at=2", "/app/a") == "/app/a\nprecious\n"
        assert "precious" in m1.rusd("ctl", "history", "/app/a")
        assert len(json.loads(m1.rusd("ctl", "history", "/app/a", "-w=json"))["revisions"]) == 1
        assert "/app/a" in m1.rusd("ctl", "diff", "--from=2", "/app/")
        assert "revisions 1 to 2" in m1.rusd("ctl", "get", "--at=3", "/app/a", code=1)
        assert "give --at" in m1.rusd("ctl", "restore", "--deleted", "--yes", "other", code=1)
        restore = *rusd_command(), "ctl", "restore", "--deleted", "--yes", "/app/"
        output = m1.run("sh", "-c", '"$@" 2>&1', "sh", *restore)
        assert "restored 1 key" in output
        assert "later changes to them are lost" in output
        assert m1.rusd("ctl", "get", "/app/a") == "/app/a\nprecious\n"
        assert "percentage" in m1.rusd("config", "set", "local-backup-share", "5", code=1)
        assert "is now 5%" in m1.rusd("config", "set", "local-backup-share", "5%")

        m1.stop()
        (listed,) = json.loads(m1.rusd("snapshot", "list", "--data-dir", data, "-w=json"))
        assert listed["revision"] == 2
        export = "snapshot", "export", "old.db", "--data-dir", data
        assert "no local backup ends" in m1.rusd(*export, "--revision=3", code=1)
        m1.rusd(*export)
        assert m1.rusd("ctl", "get", "--snapshot=old.db", "/app/a") == "/app/a\nprecious\n"
        assert str(data / "member" / "backups") in m1.local("reset", "--yes", "--erase-data")
        assert not data.exists()


@pytest.mark.soak
def test_reset_after_leave_lists_the_backups(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, m2):
        m1.init()
        m2.join(m1.invite())
        data = m2.directory / "data"
        with m1.client() as client:
            client.put("key", "old")
            wait_for(lambda: list_local_backups(data), TIMEOUT_S, "the first backup")
            client.put("key", "new")
        m1.rusd("ctl", "compaction", "3")
        m2.rusd("ctl", "get", "key")
        m2.local("leave")
        assert str(data / "member" / "backups") in m2.local("reset", "--yes")
        assert not data.exists()
