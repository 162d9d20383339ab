"""A member without a quorum says what it waits for, and does not hold up clients."""

import json
import socket
import tarfile
from urllib.error import HTTPError

import grpc
import pytest

from rusd.cli.ctl.doctor import doctor
from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import call_member
from tests.support.members import running_cluster, rusd_command, wait_for


def failure_at(member, path):
    """Returns the body of a page that has the status 503."""
    with pytest.raises(HTTPError) as raised:
        member.get(path)
    with raised.value as response:
        assert response.code == 503
        return response.read().decode()


@pytest.mark.soak_except("False")
@pytest.mark.parametrize("has_tls", [False, True])
def test_restarted_member_serves_health_checks_but_no_grpc(tmp_path, has_tls):
    certificates = Certificates.generate(tmp_path) if has_tls else None
    with running_cluster(rusd_command(), tmp_path, 2, certificates=certificates) as cluster:
        first, second = cluster.members
        first.kill()
        second.kill()
        first.launch()
        wait_for(lambda: first.get("/livez"), 60, "/livez", retry_on=(OSError,))
        reason = "waiting for a quorum; it reaches 1 of 2 voters"
        wait_for(lambda: reason in failure_at(first, "/health"), 60, "the reason")
        assert reason in failure_at(first, "/readyz")
        assert "not serving" in failure_at(first, "/v3/kv/range")
        assert b'rusd_condition{condition="starting"} 1' in first.get("/metrics")

        # A client's load balancer skips a connection that has never been established.
        with first.channel() as channel:
            states = []
            channel.subscribe(states.append, try_to_connect=True)
            failure = grpc.ChannelConnectivity.TRANSIENT_FAILURE
            wait_for(lambda: failure in states, 30, "the connection fails")
            assert grpc.ChannelConnectivity.READY not in states
        assert not has_tls or negotiate_as_curl(first) == "http/1.1"

        environment = certificates.etcdctl_env if certificates else None
        arguments = [f"--endpoints={first.client_url}", "--command-timeout=2s"]
        assert reason in invoke_cli(doctor, arguments, env=environment).stdout

        second.launch()
        first.wait_ready()
        call_member(first, rpc.PutRequest(key=b"k"), rpc.PutResponse, 30)
        assert not has_tls or negotiate_as_curl(first) == "h2"


def negotiate_as_curl(member):
    context = member.certificates.ssl_context()
    context.set_alpn_protocols(["h2", "http/1.1"])
    plain = socket.create_connection((member.host, member.port), 30)
    with context.wrap_socket(plain, server_hostname=member.host) as secure:
        return secure.selected_alpn_protocol()


def test_doctor_explains_a_quorum_loss_without_a_login(tmp_path):
    (tmp_path / "password").write_text("root's secret")
    flags = [f"--root-password-file={tmp_path / 'password'}", "--bcrypt-cost=4"]
    bundle = tmp_path / "bundle.tar.gz"
    with running_cluster(rusd_command(), tmp_path, 2, flags) as cluster:
        first, second = cluster.members
        local = [f"--data-dir={first.data_dir}", "--command-timeout=30s"]
        second.kill()
        wait_for(lambda: "NO LEADER" in health_of(first), 60, "no leader", retry_on=(OSError,))
        login = [f"--endpoints={first.endpoint}", "--user=root:root's secret"]
        report = invoke_cli(doctor, [*login, "--command-timeout=1s"]).stdout
        assert "RAFT NO LEADER" in report
        assert "`rusd doctor --data-dir=DIR`" in report
        done = invoke_cli(doctor, local)
        assert (done.exit_code, "quorum is lost" in done.stdout) == (1, True)

        first.kill()
        done = invoke_cli(doctor, [local[0], "--command-timeout=0.2s"])
        assert "no member has responded" in done.stderr
        first.launch()
        wait_for(lambda: "quorum" in health_of(first), 60, "the restart", retry_on=(OSError,))
        assert invoke_cli(doctor, [*local, f"--bundle={bundle}"]).exit_code == 0
        assert not list(first.data_dir.glob("DOCTOR*"))
    with tarfile.open(bundle) as archive:
        texts = {x.name.rpartition("/")[2]: archive.extractfile(x).read().decode() for x in archive}
    assert "quorum is lost" in texts["doctor.txt"]
    assert "starting an etcd server" in texts["log.txt"]
    assert json.loads(texts["settings.json"])["flags"]["name"] == "m1"
    assert "waiting for a quorum" in texts["health.json"]
    assert "root's secret" not in "".join(texts.values())


def health_of(member):
    try:
        return member.get("/health").decode()
    except HTTPError as response:
        with response:
            return response.read().decode()
