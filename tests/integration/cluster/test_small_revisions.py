"""The documented return to small revisions after a recovery has bumped them."""

import json
from contextlib import closing

import pytest

from tests.support.cluster.guards import rusd
from tests.support.members import Member, rusd_command


@pytest.mark.soak
def test_export_and_apply_return_to_small_revisions(tmp_path):
    def ctl(member, *arguments):
        result = rusd("ctl", f"--endpoints={member.endpoint}", *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    file = tmp_path / "keys.yaml"
    with closing(Member(rusd_command(), tmp_path / "old")) as old:
        old.start().stop()
        old.flags = ["--force-new-cluster"]
        assert json.loads(ctl(old.start(), "put", "k", "v", "-wjson"))["header"]["revision"] > 2**32
        assert "32 bits" in old.log
        file.write_text(ctl(old, "export", ""))
    with closing(Member(rusd_command(), tmp_path / "new")) as new:
        ctl(new.start(), "apply", file, "--yes")
        found = json.loads(ctl(new, "get", "k", "-wjson"))
    assert (found["header"]["revision"], found["kvs"][0]["value"]) == (2, "dg==")
