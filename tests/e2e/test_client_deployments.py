"""Runs the application of examples/README.md in each of its setups, and kills a member."""

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import pytest

from rusd.client import Client, ClientError
from tests.support.members import Cluster, free_ports, running_cluster, rusd_command, wait_for
from tests.support.requirements import require_program

_EXAMPLES: Final = Path(__file__).parents[2] / "examples"
_WAIT_S: Final = 90.0
_NGINX_CONFIG: Final = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; include rusd.conf;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t;
    scgi_temp_path t;
}
"""


class GuideFiles:
    """The guide's files in a directory, with the addresses of a real cluster, leader first."""

    def __init__(self, cluster: Cluster, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self._stack = stack
        self.leader = cluster.start().leader()
        endpoints = sorted(cluster.endpoints, key=lambda each: each != self.leader.endpoint)
        self.endpoints = ",".join(endpoints)
        self.db = stack.enter_context(Client(endpoints[1:], timeout=_WAIT_S))
        self.db.delete("", prefix=True)
        self.db.put("config/greeting", "hello")
        self._port, self._proxy_port = free_ports(2)
        values = dict(zip(("a:2379", "b:2379", "c:2379"), endpoints, strict=True))
        values |= {"8000": str(self._port), "23790": str(self._proxy_port)}
        for file in filter(Path.is_file, _EXAMPLES.iterdir()):
            text = re.sub("|".join(values), lambda match: values[match[0]], file.read_text())
            (directory / file.name).write_text(text)
        self._guide = (directory / "README.md").read_text()

    def run(self, start: str, programs: Path = Path(sys.executable).parent) -> Any:
        """Starts the guide's command that begins with `start`."""
        (line,) = (each for each in self._guide.splitlines() if each.startswith(start))
        program, *arguments = shlex.split(line)
        return self._start(str(programs / program), *arguments)

    def _start(self, *command: str) -> Any:
        variables = {
            "ETCDCTL_ENDPOINTS": self.endpoints,
            "HOME": str(self.directory),
            "ETCDCTL_COMMAND_TIMEOUT": "25s",
        }
        process = subprocess.Popen(
            command,
            cwd=self.directory,
            env={**os.environ, **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._stack.enter_context(process)
        self._stack.callback(os.killpg, process.pid, signal.SIGKILL)
        return process

    def start_proxy(self, kind: str, etcd: str) -> None:
        if kind == "nginx":
            (self.directory / "nginx.conf").write_text(_NGINX_CONFIG)
            nginx = require_program("nginx", "apt install nginx-light")
            self._start(nginx, "-p", str(self.directory), "-c", "nginx.conf", "-e", "stderr")
        else:
            self.run("etcd grpc-proxy", Path(etcd).parent)
        self.endpoints = f"127.0.0.1:{self._proxy_port}"

    def client(self) -> Client:
        return self._stack.enter_context(Client(self.endpoints, timeout=_WAIT_S))

    def http_get(self) -> str:
        with (
            suppress(ConnectionRefusedError),
            closing(HTTPConnection("127.0.0.1", self._port, timeout=_WAIT_S)) as connection,
        ):
            connection.request("GET", "/")
            response = connection.getresponse()
            assert response.status in (200, 503)
            return response.read().decode()
        return ""

    def check_failover(self, request: Callable[[], str]) -> None:
        """Kills the leader under load. No ticket may repeat, and all caches must follow."""
        served: list[list[str]] = []
        stopped = threading.Event()

        def load() -> None:
            while not stopped.wait(0.05):
                if re.fullmatch(r"\w+ \d+", response := request()):
                    served.append(response.split())
                else:
                    assert re.match(r"$|(OutcomeUnknown|Unavailable|\w+Lost)Error", response)

        def wait_for_greeting(greeting: str) -> None:
            wait_for(
                lambda: (
                    any(each.done() and each.result() for each in loads)
                    or [each[0] for each in served[-10:]] == [greeting] * 10
                ),
                _WAIT_S,
                f"ten responses with {greeting}",
            )

        with ThreadPoolExecutor() as threads:
            loads = [threads.submit(load) for _ in range(3)]
            try:
                wait_for_greeting("hello")
                self.leader.kill()
                self.db.get("ticket")  # waits for the election
                self.db.put("config/greeting", "welcome")
                wait_for_greeting("welcome")
            finally:
                stopped.set()
        for each in loads:
            each.result()
        assert len({ticket for _, ticket in served}) == len(served)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("deployments")
    with running_cluster(rusd_command(), directory, flags=["--unsafe-no-fsync"]) as started:
        yield started


@pytest.fixture
def deployment(cluster: Cluster, tmp_path: Path) -> Iterator[GuideFiles]:
    with ExitStack() as stack:
        yield GuideFiles(cluster, tmp_path, stack)


@pytest.mark.soak_except("uvicorn --")
@pytest.mark.parametrize("command", ["gunicorn --preload", "gunicorn --worker-class", "uvicorn --"])
def test_web_server_survives_a_failover(deployment: GuideFiles, command: str) -> None:
    deployment.run(command)
    deployment.check_failover(deployment.http_get)


@pytest.mark.soak_except("nginx")
@pytest.mark.parametrize("proxy", ["grpc-proxy", "nginx"])
def test_application_behind_a_proxy_survives_a_failover(
    deployment: GuideFiles, etcd37_command: tuple[str, ...], proxy: str
) -> None:
    deployment.start_proxy(proxy, etcd37_command[0])
    db = deployment.client()
    with db.lock("held", ttl=600) as held:
        deployment.run("gunicorn --preload")
        deployment.check_failover(deployment.http_get)
        assert db.renew_lease(held.lease) == 600


def test_process_pool_survives_a_failover(deployment: GuideFiles) -> None:
    process = deployment.run("python batch.py")
    reading = threading.Lock()

    def request() -> str:
        os.write(process.stdin.fileno(), b"\n")
        with reading:
            return str(process.stdout.readline().strip())

    deployment.check_failover(request)


@pytest.mark.soak
def test_celery_worker_survives_a_soft_time_limit_and_a_failover(deployment: GuideFiles) -> None:
    celery = import_module("celery")
    queue = deployment.directory / "queue"
    queue.mkdir()
    (outbox := deployment.directory / "outbox").mkdir()
    sending = threading.Lock()
    options = dict.fromkeys(("data_folder_in", "control_folder"), str(queue))
    settings = {
        "broker_url": "filesystem://",
        "broker_transport_options": {
            **options,
            "data_folder_out": str(outbox),
            "polling_interval": 0.05,
        },
        "result_backend": f"file://{deployment.directory}",
        "worker_enable_remote_control": False,
        "worker_prefetch_multiplier": 0,
    }
    (deployment.directory / "celeryconfig.py").write_text(f"globals().update({settings!r})")
    deployment.run("celery --")
    app = celery.Celery(config_source=settings, set_as_current=False)

    def request(**options: float) -> str:
        with sending:  # the worker would crash on a message that is still being written
            result = app.send_task("tasks.next_ticket", **options)
            for message in outbox.iterdir():
                message.rename(queue / message.name)
        try:
            return str(result.get(_WAIT_S, interval=0.05))
        except ClientError as error:
            return repr(error)

    with deployment.db.lock("locks/ticket", ttl=600) as held:
        with pytest.raises(celery.exceptions.SoftTimeLimitExceeded):
            request(soft_time_limit=1)
        wait_for(lambda: len(held.contenders()) == 1, _WAIT_S, "the task to leave the queue")
    deployment.check_failover(request)
