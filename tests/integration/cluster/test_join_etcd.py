"""`rusd --join` detects a real etcd, exits with an explanation, and changes nothing there."""

import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.cluster.calls import call_member
from tests.support.members import Member, rusd_command


def _assert_join_fails(url: str, directory: Path, certificates: Certificates | None) -> None:
    joining = Member(rusd_command(), directory, (f"--join={url}",), certificates=certificates)
    result = subprocess.run(
        joining.arguments(), capture_output=True, text=True, timeout=30, check=False, cwd=directory
    )
    assert result.returncode == 1, result.stderr
    assert "rusd cannot join an etcd cluster" in result.stderr
    assert "docs/migration/with-snapshot.md" in result.stderr


@pytest.mark.soak_except("etcd37_command-plaintext")
@pytest.mark.parametrize("tls", [False, True], ids=["plaintext", "tls"])
@pytest.mark.parametrize("program", ["etcd_command", "etcd37_command"])
def test_join_rejects_etcd_and_adds_no_member(
    request: pytest.FixtureRequest, tmp_path: Path, program: str, tls: bool
) -> None:
    certificates = Certificates.generate(tmp_path) if tls else None
    command = request.getfixturevalue(program)
    with closing(Member(command, tmp_path / "etcd", certificates=certificates)) as etcd:
        etcd.start()
        for url in (etcd.client_url, etcd.peer_url):
            _assert_join_fails(url, tmp_path / "rusd", certificates)
        assert len(call_member(etcd, rpc.MemberListRequest(), rpc.MemberListResponse).members) == 1

        call_member(
            etcd, rpc.AuthUserAddRequest(name="root", password="pw"), rpc.AuthUserAddResponse
        )
        grant = rpc.AuthUserGrantRoleRequest(user="root", role="root")
        call_member(etcd, grant, rpc.AuthUserGrantRoleResponse)
        call_member(etcd, rpc.AuthEnableRequest(), rpc.AuthEnableResponse)
        _assert_join_fails(etcd.client_url, tmp_path / "rusd", certificates)
