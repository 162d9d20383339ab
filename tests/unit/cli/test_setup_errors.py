"""The errors of the commands that set a machine up."""

import errno

import pytest
from click.testing import CliRunner

from rusd.cli.setup.host import Host
from rusd.cli.setup.members import init


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_full_disk_has_a_remedy(code, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(code, "failed")

    monkeypatch.setattr(Host, "check_ports", fail)
    result = CliRunner().invoke(init, ["--address=127.0.0.1", f"--dir={tmp_path}"])
    assert "failed" in result.output
    assert ("Free some space" in result.output) == (code == errno.ENOSPC)
