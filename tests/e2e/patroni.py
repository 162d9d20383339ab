"""Tests Patroni failover on a three-member cluster: `python -m tests.e2e.patroni`.

Two PostgreSQL servers take synchronous writes while first the rusd leader and then the primary is
killed. Requires Debian's PostgreSQL, and root for user namespaces.
"""

import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

import psycopg

from rusd.pb.rpc_pb2 import RangeRequest, RangeResponse
from tests.support.cluster.calls import call_member
from tests.support.members import free_ports, running_cluster, rusd_command, wait_for

_TIMEOUT_S: Final = 120.0
_CREDENTIALS: Final = {"username": "postgres", "password": "secret"}
_AS_NON_ROOT: Final = ("unshare", "--user", "--map-user=1", "--map-group=1")
"""The command prefix that maps root to another user, because PostgreSQL does not run as root."""


class PatroniNode:
    """A PostgreSQL server with its Patroni."""

    def __init__(self, directory: Path, members: str, programs: Path) -> None:
        """Writes the Patroni configuration. `members` are the rusd endpoints."""
        port, api = free_ports(2)
        self.url = f"host=127.0.0.1 port={port} dbname=postgres user=postgres password=secret"
        self._config_file = directory / "patroni.yml"
        self._process: subprocess.Popen[bytes] | None = None
        settings = {
            "scope": "shop",
            "name": directory.name,
            "restapi": {"listen": f"127.0.0.1:{api}", "connect_address": f"127.0.0.1:{api}"},
            "etcd3": {"hosts": members},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": True},
                "initdb": ["data-checksums"],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{port}",
                "connect_address": f"127.0.0.1:{port}",
                "data_dir": str(directory / "data"),
                "bin_dir": str(programs),
                "authentication": {"superuser": _CREDENTIALS, "replication": _CREDENTIALS},
                "parameters": {"unix_socket_directories": str(directory)},
            },
        }
        directory.mkdir()
        self._config_file.write_text(json.dumps(settings))

    def start(self) -> None:
        """Starts Patroni without waiting for it to be ready."""
        program = Path(sys.executable).with_name("patroni")
        with self._config_file.with_suffix(".log").open("wb") as log:
            self._process = subprocess.Popen(
                (
                    "unshare",
                    "--pid",
                    "--fork",
                    "--kill-child",
                    *_AS_NON_ROOT,
                    program,
                    self._config_file,
                ),
                stdout=log,
                stderr=log,
            )

    def kill(self) -> None:
        """Kills Patroni and PostgreSQL."""
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
            self._process = None

    def is_primary(self) -> bool:
        """Returns whether this PostgreSQL server accepts writes."""
        with suppress(psycopg.Error), psycopg.connect(self.url, connect_timeout=1) as connection:
            return connection.execute("SELECT NOT pg_is_in_recovery()").fetchone() == (True,)
        return False


class PostgresWriter:
    """Inserts numbers on the current primary, and records which were acknowledged."""

    def __init__(self, nodes: list[PatroniNode]) -> None:
        self._nodes = nodes
        self._numbers = count()
        self.acknowledged: set[int] = set()

    def write(self) -> None:
        """Writes for a second, and returns after an acknowledgement."""
        end = time.monotonic() + 1
        before = len(self.acknowledged)

        def written() -> bool:
            for node in filter(PatroniNode.is_primary, self._nodes):
                with (
                    suppress(psycopg.Error),
                    psycopg.connect(node.url, autocommit=True) as connection,
                ):
                    while time.monotonic() < end or len(self.acknowledged) == before:
                        number = next(self._numbers)
                        connection.execute("INSERT INTO orders VALUES (%s)", (number,))
                        self.acknowledged.add(number)
            return len(self.acknowledged) > before

        wait_for(written, _TIMEOUT_S, "a primary that takes writes")

    def check(self) -> None:
        """Raises AssertionError if an acknowledged number is missing."""
        (primary,) = filter(PatroniNode.is_primary, self._nodes)
        with psycopg.connect(primary.url) as connection:
            found = {number for (number,) in connection.execute("SELECT * FROM orders")}
        assert self.acknowledged <= found, f"lost: {sorted(self.acknowledged - found)}"


@contextmanager
def timed(label: str) -> Iterator[None]:
    """Prints the duration of the `with` block."""
    started_at = time.monotonic()
    yield
    print(f"{label}: {time.monotonic() - started_at:.1f} s", flush=True)


def main() -> None:
    """Runs the test. Fails if a write is lost or no primary accepts further writes."""
    (programs,) = Path("/usr/lib/postgresql").glob("*/bin")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rusd-patroni-")))
        cluster = stack.enter_context(running_cluster(rusd_command(), directory / "members"))
        nodes = [
            PatroniNode(directory / name, cluster.endpoints_argument, programs)
            for name in ("one", "two")
        ]
        for node in nodes:
            stack.callback(node.kill)
            node.start()
        with timed("two nodes"):
            wait_for(lambda: any(map(PatroniNode.is_primary, nodes)), _TIMEOUT_S, "a primary")
            (primary,) = filter(PatroniNode.is_primary, nodes)
            with psycopg.connect(primary.url, autocommit=True) as connection:
                connection.execute("CREATE TABLE orders (number int)")
                replicas = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'"
                wait_for(
                    lambda: connection.execute(replicas).fetchone() == (1,), _TIMEOUT_S, "a replica"
                )

        def is_recorded() -> bool:
            """Returns whether rusd lists the synchronous standby. Until then, Patroni does not
            promote it.
            """
            found = call_member(
                cluster.leader(), RangeRequest(key=b"/service/shop/sync"), RangeResponse
            )
            return b'"sync_standby":null' not in found.kvs[0].value

        wait_for(is_recorded, _TIMEOUT_S, "a replica that can be promoted")
        writer = PostgresWriter(nodes)
        writer.write()
        with timed("from killing the rusd leader to the next write"):
            cluster.leader().kill()
            writer.write()
        assert primary.is_primary(), "the primary has changed"
        with timed("from killing the primary to the next write"):
            primary.kill()
            writer.write()
        writer.check()
        print(f"{len(writer.acknowledged)} writes, none lost")


if __name__ == "__main__":
    main()
