"""A member that has lost a key, with intact checksums, is replaced while the others serve."""

import os
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.storage.engine import Engine
from tests.support.cluster.calls import call_any_member, call_member
from tests.support.members import Cluster, Member, running_cluster, wait_for

pytestmark = pytest.mark.timeout(240)

_DROPS_A_KEY_ON_SIGUSR1 = """
import gc, signal
from rusd.cli import main
from rusd.mvcc.store.keyspace import Keyspace

def drop_key(*_):
    gc.unfreeze()
    (keyspace,) = [each for each in gc.get_objects() if isinstance(each, Keyspace)]
    keyspace.state.keys.remove(b"lock")
    keyspace.state.index.remove_all([b"lock"])
    # The fault stays in memory, even if an entry without keys is applied before its detection.
    keyspace.state.written_totals = keyspace.totals()

signal.signal(signal.SIGUSR1, drop_key)
main()
"""
_COMMAND = (sys.executable, "-c", _DROPS_A_KEY_ON_SIGUSR1)
_CONTRADICTED = "a quorum contradicts this member's data"


def _put_lock(cluster: Cluster) -> None:
    call_any_member(cluster, rpc.PutRequest(key=b"lock"), rpc.PutResponse, 30)
    assert all(map(_has_lock, cluster.members))


def _has_lock(member: Member, *, serializable: bool = False) -> bool:
    request = rpc.RangeRequest(key=b"lock", serializable=serializable)
    return call_member(member, request, rpc.RangeResponse, 30).count == 1


@pytest.mark.soak_except("memory")
@pytest.mark.parametrize("place", ["memory", "disk"])
def test_leader_that_lost_a_key_is_replaced(tmp_path: Path, place: str) -> None:
    with running_cluster(_COMMAND, tmp_path) as cluster:
        _put_lock(cluster)
        victim = cluster.leader()
        if place == "memory":
            os.kill(victim.pid, signal.SIGUSR1)
            wait_for(lambda: _CONTRADICTED in victim.log, 60, "the detection")
        else:
            victim.stop()
            with closing(Engine(victim.data_dir / "member")) as engine:
                engine.tables.latest.delete(b"lock")
            del engine
            victim.launch()
        call_any_member(cluster, rpc.PutRequest(key=b"meanwhile"), rpc.PutResponse, 30)
        wait_for(
            lambda: "ready to serve" in victim.log.partition("to quarantine")[2], 90, "a rejoin"
        )
        assert _has_lock(victim, serializable=True)
        assert cluster.log.count("to quarantine") == 1


@pytest.mark.soak
def test_contradicted_member_stays_out_after_a_restart_unless_it_is_forced(tmp_path: Path) -> None:
    with running_cluster(_COMMAND, tmp_path, flags=("--auto-rejoin=false",)) as cluster:
        _put_lock(cluster)
        victim = cluster.members[0]
        os.kill(victim.pid, signal.SIGUSR1)
        assert victim.wait_exit(60) == 1
        cluster.close()
        victim.launch()
        assert victim.wait_exit(60) == 1
        assert _CONTRADICTED in victim.log.splitlines()[-1]
        victim.flags = ("--force-new-cluster",)
        assert _has_lock(victim.start())
