"""Restores a cluster from its archive after all members and their disks are lost."""

import os
import random
import shutil
import subprocess
import threading
import time
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.cluster.calls import Connection, ask, ask_until
from tests.cluster.object_stores import URL, archived_until, object_store
from tests.cluster.store_proxy import Request, Response, error, store_proxy
from tests.members import Cluster, Member, rusd_command, wait_for

_ALL = rpc.RangeRequest(key=b"\0", range_end=b"\0")


class Write(NamedTuple):
    """An acknowledged put."""

    revision: int
    key: bytes
    value: bytes
    time: float


class Load:
    """Puts random keys continuously, and records the whole keyspace at regular intervals."""

    def __init__(self, cluster: Cluster, draw: random.Random, kept: float) -> None:
        """Starts the load. Compactions retain `retention_s` seconds of history."""
        self._kept = kept
        self.writes: list[Write] = []
        self.moments: dict[int, dict[bytes, bytes]] = {}
        """The recorded keys and values, by revision."""
        self._cluster, self._draw = cluster, draw
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._ended.is_set():
            member = self._draw.choice(self._cluster.members)
            with suppress(grpc.RpcError), closing(Connection(member)) as connection:
                while not self._ended.is_set():
                    number += 1
                    self._step(connection, number)

    def _step(self, connection: Connection, number: int) -> None:
        key = b"k%d" % self._draw.randrange(200)
        put = rpc.PutRequest(key=key, value=b"%d" % number)
        done = connection.ask(put, rpc.PutResponse, 2)
        self.writes.append(Write(done.header.revision, key, put.value, time.time()))
        if number % 50 == 0:
            found = connection.ask(_ALL, rpc.RangeResponse, 2)
            self.moments[found.header.revision] = {kv.key: kv.value for kv in found.kvs}
        if number % 400 == 0:
            old = [write.revision for write in self.writes if write.time < time.time() - self._kept]
            if old:
                compaction = rpc.CompactionRequest(revision=old[-1])
                connection.ask(compaction, rpc.CompactionResponse, 2)

    def stop(self) -> None:
        self._ended.set()
        self._thread.join()


def restored(variables: dict[str, str], folder: Path, *flags: str) -> Member:
    """Restores the archive into a new member, which is not started."""
    member = Member(rusd_command(), folder)
    command = (*rusd_command(), "archive", "restore", URL, f"--data-dir={member.data_dir}")
    done = subprocess.run(
        (*command, *flags), env=variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    return member


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "program", ["minio", pytest.param("weed", marks=pytest.mark.soak)], ids=["minio", "seaweedfs"]
)
def test_all_disks_are_lost(program: str, tmp_path: Path) -> None:
    """The history retention exceeds the store's outage and startup time, so the gap can be
    backfilled.
    """
    away, kept, moments = (4.0, 15.0, 3) if program == "minio" else (60.0, 240.0, 10)
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}")
    draw = random.Random(seed)
    with object_store(program, tmp_path / "store") as store:
        variables = {**os.environ, **store.variables}
        cluster = Cluster(rusd_command(), tmp_path, flags=(f"--archive-url={URL}",))
        for member in cluster.members:
            member.environment = store.variables
        with closing(cluster.start()):
            load = Load(cluster, draw, kept)
            wait_for(lambda: "the archive has a new base" in cluster.leader().log, 60, "a base")
            load.moments.clear()  # nothing before the base snapshot can be restored
            cluster.leader().kill()
            cluster.start()
            store.stop()
            time.sleep(away)
            store.start()
            cluster.leader().kill()
            killed = time.time()
            wait_for(lambda: archived_until(cluster.endpoints) > killed, 60, "the end of the gap")
            time.sleep(8)
            load.stop()
            ended = time.time()
            hashed = ask_until(cluster, rpc.HashKVRequest(), rpc.HashKVResponse, 30)
            for member in cluster.members:
                member.close()
                shutil.rmtree(member.data_dir)
        member = restored(variables, tmp_path / "last", "--bump-revision=0")
        with closing(member.start()):
            found = ask(member, _ALL, rpc.RangeResponse)
            keys = {kv.key: kv for kv in found.kvs}
            for write in load.writes:
                if write.time < ended - 5:
                    assert keys[write.key].mod_revision >= write.revision
            if found.header.revision == hashed.header.revision:
                assert ask(member, rpc.HashKVRequest(), rpc.HashKVResponse).hash == hashed.hash
        for revision in draw.sample(sorted(load.moments), moments):
            if revision < found.header.revision:
                member = restored(variables, tmp_path / f"at-{revision}", f"--at={revision}")
                with closing(member.start()):
                    answer = ask(member, _ALL, rpc.RangeResponse)
                    assert {kv.key: kv.value for kv in answer.kvs} == load.moments[revision]


def test_archive_works_over_a_slow_and_unreliable_link(tmp_path: Path) -> None:
    """Every kind of request fails a few times, in the member and in the restore."""
    seen: Counter[tuple[str, bool]] = Counter()

    def busy_at_first(request: Request) -> Response | None:
        kind = request.method, "/changes/" in request.path
        seen[kind] += 1
        return error(503, "SlowDown") if seen[kind] <= 3 else None

    value = random.randbytes(1_000_000)
    with object_store("minio", tmp_path / "store") as store, store_proxy(store.port) as proxy:
        variables = {**store.variables, "AWS_ENDPOINT_URL": proxy.url}
        proxy.rule, proxy.bytes_per_s = busy_at_first, 1_000_000
        member = Member(rusd_command(), tmp_path / "member", (f"--archive-url={URL}",))
        member.environment = variables
        with closing(member.start()):
            ask(member, rpc.PutRequest(key=b"k", value=value), rpc.PutResponse)
            written = time.time()
            wait_for(lambda: archived_until(member.endpoint) > written, 120, "the archive")
            proxy.rule = proxy.hang
            ask(member, rpc.PutRequest(key=b"unarchived"), rpc.PutResponse)
            member.stop()
        assert "stopping before the archive has all changes" in member.log
        assert store.variables["AWS_SECRET_ACCESS_KEY"] not in member.log
        seen.clear()
        proxy.rule = busy_at_first
        member = restored({**os.environ, **variables}, tmp_path / "restored")
    with closing(member.start()):
        assert [kv.value for kv in ask(member, _ALL, rpc.RangeResponse).kvs] == [value]
