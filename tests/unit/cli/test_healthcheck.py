"""`rusd healthcheck` exits with 0 for a member that reports itself healthy, and with 1
otherwise.
"""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from ssl import SSLContext

import pytest

from tests.conftest import StartMember
from tests.support.certificates import Certificates
from tests.support.members import Member, free_ports, rusd_command
from tests.unit.cli.test_server import run_in_process


def run_healthcheck(*arguments: str) -> tuple[int, str]:
    """Runs `rusd healthcheck`, and returns its exit code and output."""
    result = run_in_process("healthcheck", *arguments)
    return result.exit_code, result.output


@contextmanager
def fake_http_server(
    status: int,
    body: bytes,
    release: threading.Event | None = None,
    path: str = "/health",
    context: SSLContext | None = None,
) -> Iterator[str]:
    """Runs an HTTP server with a fixed response for `path`, and yields its URL. It does not respond
    until `release` is set.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if release is not None:
                release.wait()
            self.send_response(status if self.path == path else 404)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            if release is not None:
                release.set()
            server.shutdown()
            thread.join()


def test_healthcheck_succeeds_for_a_healthy_member() -> None:
    with fake_http_server(200, b'{"health":"true","reason":""}') as url:
        for endpoint in (url, url.removeprefix("http://")):
            assert run_healthcheck("--endpoint", endpoint) == (0, f"{endpoint} is healthy\n")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("status", "body"),
    [
        (503, b'{"health":"false","reason":"RAFT NO LEADER"}'),
        (200, b'{"health":"false","reason":"ALARM NOSPACE"}'),
        (200, b"a page of something else"),
        (200, b"[]"),
        (200, b"{}"),
        (200, b"\xff\x00"),
    ],
)
def test_healthcheck_fails_and_prints_any_other_response(status: int, body: bytes) -> None:
    with fake_http_server(status, body) as url:
        shown = body.decode(errors="replace").replace("\0", r"\u0000")
        text = f"Error: {url} is unhealthy: status {status}, {shown}\n"
        assert run_healthcheck("--endpoint", url) == (1, text)


def test_healthcheck_checks_each_endpoint_of_its_flag_but_not_of_the_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dead = "127.0.0.1:1"
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", dead)
    with fake_http_server(200, b'{"health":"true"}') as url:
        assert run_healthcheck("--endpoints", url) == (0, f"{url} is healthy\n")
        assert run_healthcheck("--endpoints", f"{url},{dead}")[0] == 1
        code, output = run_healthcheck("--endpoints", f"{dead},{url}")
        assert code == 1
        assert f"{url} is healthy" in output
        assert run_healthcheck("--endpoints=")[0] != 0


def test_healthcheck_fails_on_timeout() -> None:
    with fake_http_server(200, b'{"health":"true"}', threading.Event()) as url:
        late = run_healthcheck("--endpoint", url, "--timeout", "0.2")
        assert late == (1, f"Error: {url} is unhealthy: no response to the request\n")


def test_healthcheck_fails_if_the_connection_is_refused() -> None:
    (port,) = free_ports(1)
    code, text = run_healthcheck("--endpoint", f"http://127.0.0.1:{port}")
    assert code == 1
    assert "connection refused" in text


def test_subcommand_is_recognized_only_as_the_first_argument() -> None:
    assert run_in_process("--name", "healthcheck", "--version").stdout.startswith("rusd ")


@pytest.mark.medium
def test_healthcheck_uses_the_tls_flags(tmp_path: Path) -> None:
    certificates = Certificates.generate(tmp_path / "certificates")
    member = Member(rusd_command(), tmp_path / "member", certificates=certificates)
    url = member.client_url
    ca = ("--cacert", certificates["ca.crt"])
    client_cert = ("--cert", certificates["client.crt"], "--key", certificates["client.key"])
    try:
        member.start()
        assert run_healthcheck("--endpoint", url, *ca, *client_cert) == (0, f"{url} is healthy\n")
        any_server = ("--insecure-skip-tls-verify", *client_cert)
        assert run_healthcheck("--endpoint", url, *any_server) == (0, f"{url} is healthy\n")
        for wrong in ((), ca, client_cert, (*ca, "--cert", certificates["wrong.crt"])):
            code, output = run_healthcheck("--endpoint", url, *wrong)
            assert code == 1
            assert "Traceback" not in output
        missing = str(tmp_path / "none.crt")
        code, output = run_healthcheck("--endpoint", url, *ca, "--cert", missing)
        assert code == 1
        assert missing in output
    finally:
        member.close()


def test_healthcheck_fails_for_a_learner_unless_allowed(
    start_member: StartMember, tmp_path: Path
) -> None:
    voter = start_member(rusd_command())
    flags = (f"--join={voter.client_url}",)
    with closing(Member(rusd_command(), tmp_path / "learner", flags, name="learner")) as learner:
        learner.start()  # the second member stays a learner until a third one joins
        code, output = run_healthcheck("--endpoint", learner.client_url)
        assert code == 1
        assert "is a learner" in output
        assert run_healthcheck("--endpoint", learner.client_url, "--allow-learner")[0] == 0
        assert run_healthcheck("--endpoint", voter.client_url)[0] == 0


@pytest.mark.parametrize(
    "arguments",
    [
        "healthcheck --endpoint=http://root:hush@127.0.0.1:1",
        "ctl get k --endpoints=http://root:hush,hush@127.0.0.1:1",
        "ctl get k -user=root:hush",
    ],
)
def test_misplaced_password_is_rejected_without_being_repeated(arguments: str) -> None:
    result = run_in_process(*arguments.split())
    assert result.exit_code
    assert "Error" in result.output
    assert "hush" not in result.output
