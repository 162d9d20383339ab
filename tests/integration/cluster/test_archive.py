"""Restores a cluster from its archive after all members and their disks are lost."""

import math
import os
import random
import shutil
import subprocess
import time
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import MemberChannel, call_any_member, call_member
from tests.support.cluster.clients import ClientThreads
from tests.support.cluster.object_stores import URL, archived_until, object_store
from tests.support.cluster.store_proxy import Request, Response, error, store_proxy
from tests.support.members import Cluster, Member, rusd_command, wait_for

_ALL = rpc.RangeRequest(key=b"\0", range_end=b"\0")


class AcknowledgedPut(NamedTuple):
    """An acknowledged put."""

    revision: int
    key: bytes
    value: bytes
    time: float


class RecordedLoad(ClientThreads):
    """Puts random keys continuously, and records the whole keyspace at regular intervals."""

    def __init__(self, cluster: Cluster, rng: random.Random, retention_s: float) -> None:
        """Starts the load. Compactions retain `retention_s` seconds of history."""
        super().__init__()
        self._retention_s = retention_s
        self.retention_frozen_at = math.inf
        """A Unix time after which no more history expires."""
        self.writes: list[AcknowledgedPut] = []
        self.keyspace_at: dict[int, dict[bytes, bytes]] = {}
        """The recorded keys and values, by revision."""
        self._cluster = cluster
        self._random = rng
        self._threads.append(self._spawn(self._run))

    def _run(self) -> None:
        number = 0
        while not self._stopped.is_set():
            member = self._random.choice(self._cluster.members)
            with suppress(grpc.RpcError), closing(MemberChannel(member)) as connection:
                while not self._stopped.is_set():
                    number += 1
                    self._step(connection, number)

    def _step(self, connection: MemberChannel, number: int) -> None:
        key = b"k%d" % self._random.randrange(200)
        put = rpc.PutRequest(key=key, value=b"%d" % number)
        done = connection.call(put, rpc.PutResponse, 2)
        self.writes.append(AcknowledgedPut(done.header.revision, key, put.value, time.time()))
        if number % 50 == 0:
            found = connection.call(_ALL, rpc.RangeResponse, 2)
            self.keyspace_at[found.header.revision] = {kv.key: kv.value for kv in found.kvs}
        if number % 400 == 0:
            cutoff = min(time.time(), self.retention_frozen_at) - self._retention_s
            old = [write.revision for write in self.writes if write.time < cutoff]
            if old:
                compaction = rpc.CompactionRequest(revision=old[-1])
                connection.call(compaction, rpc.CompactionResponse, 2)


def restore_member(variables: dict[str, str], directory: Path, *flags: str) -> Member:
    """Restores the archive into a new member, which is not started."""
    member = Member(rusd_command(), directory)
    command = (*rusd_command(), "archive", "restore", URL, f"--data-dir={member.data_dir}")
    done = subprocess.run(
        (*command, *flags), env=variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    return member


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "program", ["minio", pytest.param("weed", marks=pytest.mark.soak)], ids=["minio", "seaweedfs"]
)
def test_archive_restores_the_cluster_after_all_disks_are_lost(
    program: str, tmp_path: Path
) -> None:
    """The history is retained throughout the store's outage, so the gap can be backfilled."""
    outage_s, retention_s, restore_count = (
        (4.0, 15.0, 3) if program == "minio" else (60.0, 240.0, 10)
    )
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    with object_store(program, tmp_path / "store") as store:
        variables = {**os.environ, **store.variables}
        cluster = Cluster(rusd_command(), tmp_path, flags=(f"--archive-url={URL}",))
        for member in cluster.members:
            member.environment = store.variables
        with closing(cluster.start()):
            load = RecordedLoad(cluster, rng, retention_s)
            wait_for(
                lambda: any("the archive has a new base" in each.log for each in cluster.members),
                60,
                "a base",
            )
            load.retention_frozen_at = time.time()
            load.keyspace_at.clear()  # nothing before the base snapshot can be restored
            cluster.leader().kill()
            cluster.start()
            store.stop()
            time.sleep(outage_s)
            store.start()
            cluster.leader().kill()
            killed = time.time()
            wait_for(
                lambda: archived_until(cluster.endpoints_argument) > killed,
                60,
                "the end of the gap",
            )
            load.retention_frozen_at = math.inf
            time.sleep(3)
            restorable = time.time()
            wait_for(
                lambda: archived_until(cluster.endpoints_argument) > restorable, 60, "later writes"
            )
            load.stop()
            assert not load.violations
            hashed = call_any_member(cluster, rpc.HashKVRequest(), rpc.HashKVResponse, 30)
            for member in cluster.members:
                member.close()
                shutil.rmtree(member.data_dir)
        member = restore_member(variables, tmp_path / "last", "--bump-revision=0")
        with closing(member.start()):
            found = call_member(member, _ALL, rpc.RangeResponse)
            keys = {kv.key: kv for kv in found.kvs}
            for write in load.writes:
                if write.time < restorable:
                    assert keys[write.key].mod_revision >= write.revision
            if found.header.revision == hashed.header.revision:
                assert (
                    call_member(member, rpc.HashKVRequest(), rpc.HashKVResponse).hash == hashed.hash
                )
        for revision in rng.sample(sorted(load.keyspace_at), restore_count):
            if revision < found.header.revision:
                member = restore_member(variables, tmp_path / f"at-{revision}", f"--at={revision}")
                with closing(member.start()):
                    response = call_member(member, _ALL, rpc.RangeResponse)
                    assert {kv.key: kv.value for kv in response.kvs} == load.keyspace_at[revision]


@pytest.mark.soak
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
        proxy.rule = busy_at_first
        proxy.bytes_per_s = 1_000_000
        member = Member(rusd_command(), tmp_path / "member", (f"--archive-url={URL}",))
        member.environment = variables
        with closing(member.start()):
            call_member(member, rpc.PutRequest(key=b"k", value=value), rpc.PutResponse)
            written = time.time()
            wait_for(lambda: archived_until(member.endpoint) > written, 120, "the archive")
            proxy.rule = proxy.hang
            call_member(member, rpc.PutRequest(key=b"unarchived"), rpc.PutResponse)
            member.stop()
        assert "stopping before the archive has all changes" in member.log
        assert store.variables["AWS_SECRET_ACCESS_KEY"] not in member.log
        seen.clear()
        proxy.rule = busy_at_first
        member = restore_member({**os.environ, **variables}, tmp_path / "restored")
    with closing(member.start()):
        assert [kv.value for kv in call_member(member, _ALL, rpc.RangeResponse).kvs] == [value]
