"""`rusd statefulset`, on a real member. The simulator tests scaling with running pods."""

from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl import ctl
from rusd.cli.ctl.statefulset import statefulset
from tests.support.certificates import Certificates
from tests.support.cli_runner import invoke_cli
from tests.support.members import Member, free_ports, rusd_command

_PEER_URL = "http://127.79.0.1{}:PORT"


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    """The member of the pod with ordinal 0."""
    made = Member(rusd_command(), tmp_path_factory.mktemp("pod"))
    made.host = "127.79.0.10"
    try:
        yield made.start()
    finally:
        made.close()


def run_scale(endpoint: str, member: Member, *flags: str) -> Result:
    peer_url = _PEER_URL.replace("PORT", str(member.peer_port))
    return invoke_cli(
        statefulset, ["scale", f"--endpoints={endpoint}", f"--peer-url={peer_url}", *flags]
    )


def run_ctl(member: Member, *args: str) -> str:
    result = invoke_cli(ctl, [f"--endpoints={member.endpoint}", "--command-timeout=60s", *args])
    assert result.exit_code == 0, result.output
    return result.output


def test_scale_adds_learners_and_a_rollback_removes_them(member: Member) -> None:
    for current, replicas in ((1, 3), (3, 1)):
        flags = (f"--current-replicas={current}", f"--replicas={replicas}")
        result = run_scale(member.endpoint, member, *flags)
        assert result.exit_code == 0, result.output
        assert len(run_ctl(member, "member", "list").splitlines()) == replicas


def test_scale_fails_if_the_membership_was_not_changed(member: Member) -> None:
    flags = ("--current-replicas=1", "--replicas=3", "--timeout=0s")
    result = run_scale(member.endpoint, member, *flags)
    assert result.exit_code == 1, result.output
    assert "cannot scale to 3 members" in result.output


@pytest.mark.parametrize(
    ("flags", "code", "text"),
    [
        (["--current-replicas=5"], 1, "cannot scale from 5 to 3 members without a quorum"),
        (["--current-replicas=3"], 0, "Skipped"),  # the upgrade may be the repair
        ([], 0, "Skipped"),  # Argo CD's first installation
        (["--current-replicas=3", "--current-peer-url=https://a-{}"], 1, "peer URLs would change"),
        (["--replicas=0"], 128, "at least 1"),
    ],
)
def test_scale_needs_the_cluster_only_to_change_its_size(
    member: Member, flags: list[str], code: int, text: str
) -> None:
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    result = run_scale(closed, member, "--replicas=3", "--timeout=0s", *flags)
    assert result.exit_code == code, result.output
    assert text in result.output


def test_scale_reports_an_endpoint_with_an_invalid_port(member: Member) -> None:
    flags = ("--current-replicas=1", "--replicas=3", "--timeout=0s")
    result = run_scale(f"127.0.0.1:{(1 << 16) + 1}", member, *flags)
    assert result.exit_code == 1, result.output
    assert "check the Service's port" in result.output


def test_scale_fails_on_etcd_and_changes_no_member(
    etcd_command: Sequence[str], tmp_path: Path
) -> None:
    def assert_rejected(*flags: str) -> None:
        result = run_scale(etcd.endpoint, etcd, "--timeout=10s", *flags)
        assert result.exit_code == 1, result.output
        assert "is etcd, or another program that is not rusd" in result.output

    with closing(Member(etcd_command, tmp_path)) as etcd:
        etcd.host = "127.79.0.10"
        etcd.start()
        assert_rejected("--replicas=1")
        assert_rejected("--replicas=3")
        assert_rejected("--replicas=3", "--current-replicas=3")
        assert len(run_ctl(etcd, "member", "list").splitlines()) == 1
        for command in ("user add root:pw", "user grant-role root root", "auth enable"):
            run_ctl(etcd, *command.split())
        for user in ("", "root:pw", "root:wrong"):
            assert_rejected("--replicas=3", f"--user={user}")


def test_scale_fails_on_an_unidentified_server_that_the_chart_did_not_install(
    member: Member,
) -> None:
    endpoint = f"https://{member.endpoint}"
    flags = ("--replicas=1", "--timeout=0s")
    result = run_scale(endpoint, member, *flags)
    assert result.exit_code == 1, result.output
    assert "cannot be identified as rusd" in result.output
    # An upgrade of the chart's own release may turn TLS on.
    assert run_scale(endpoint, member, *flags, "--current-replicas=1").exit_code == 0


def test_scale_names_the_cause_of_a_failure(tmp_path: Path) -> None:
    certificates = Certificates.generate(tmp_path)
    member = Member(
        rusd_command(),
        tmp_path / "member",
        certificates=certificates,
        environment={"ETCD_ROOT_PASSWORD": "pw"},
    )
    # Without a CA file, the chart trusts the server's own certificate.
    files = {"cacert": "server.crt", "cert": "client.crt", "key": "client.key"}
    tls = [f"--{flag}={certificates[name]}" for flag, name in files.items()]
    causes = {
        "--user=root:wrong": "current root password",
        "--user=": "current root password",
        f"--cacert={certificates['missing.crt']}": "Check that the TLS Secret exists",
        f"--cacert={certificates['peer.crt']}": "the handshake failed",
    }
    resize = ("--current-replicas=1", "--replicas=3", "--timeout=0s", "--dial-timeout=60s")
    with closing(member):
        member.start()
        for flag, advice in causes.items():
            result = run_scale(member.client_url, member, *resize, *tls, flag)
            assert result.exit_code == 1, result.output
            assert advice in result.output
            assert "quorum" not in result.output


def test_init_restores_only_an_empty_pod_of_a_cluster_that_is_not_running(
    member: Member, tmp_path: Path
) -> None:
    snapshot = tmp_path / "backup.db"
    data = tmp_path / "data"
    run_ctl(member, "snapshot", "save", str(snapshot))

    def run_init(*urls: str) -> str:
        flags = (f"--data-dir={data}", f"--ready-urls={','.join(urls)}")
        restore = ("snapshot", "restore", str(snapshot), f"--data-dir={data}")
        result = invoke_cli(statefulset, ["init", *flags, "--", *restore])
        assert result.exit_code == 0, result.output
        return result.output

    down = (f"http://127.0.0.1:{free_ports(1)[0]}/readyz", f"{member.client_url}/missing")
    assert "the cluster is running" in run_init(*down, f"{member.client_url}/version")
    assert not data.exists()
    assert "Restored revision" in run_init(*down)
    assert "is not empty" in run_init(*down)
