"""Simulates protocol changes in a future release, with and without their feature level entries.

The future release is built by editing today's source text. With its entry in
`rusd/runtime/feature_levels.py`, both versions work together, and the change takes effect when the
upgrade is finalized. Without the entry, a test names what is missing.
"""

import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL, RELEASE_BY_LEVEL
from tests.support.cluster.calls import call_member, status, wait_hashes_agree
from tests.support.members import Cluster, Member, running_cluster, rusd_command, wait_for
from tests.support.upgrade.next_release import (
    CHANGES,
    NEW_ENTRY_MESSAGE,
    ROOT,
    Command,
    build_next_release,
)
from tests.support.upgrade.vocabulary import vocabulary

_PUT_PATH: Final = "/etcdserverpb.KV/Put"
_TAGGED_PUT: Final = (
    rpc.PutRequest(key=b"a", value=b"value").SerializeToString() + b"\xa2\x01\x03tag"
)
"""A put with a field that the current version does not know."""


def put_everywhere(cluster: Cluster) -> None:
    """Sends the put with the new field through each member."""
    for member in cluster.members:
        with member.channel() as channel:
            call = channel.unary_unary(_PUT_PATH, response_deserializer=rpc.PutResponse.FromString)
            call(_TAGGED_PUT, timeout=5)


def transfer_leadership(cluster: Cluster, member: Member) -> None:
    """Transfers leadership to a member, so that its version drives the cluster."""
    request = rpc.MoveLeaderRequest(targetID=status(member).header.member_id)

    def is_leader() -> bool:
        leader = cluster.leader()
        if leader is not member:
            with suppress(grpc.RpcError):  # a transfer is abandoned after an election timeout
                call_member(leader, request, rpc.MoveLeaderResponse)
        return leader is member

    wait_for(is_leader, 60, "the leader transfer")


def read_value(member: Member) -> bytes:
    return call_member(member, rpc.RangeRequest(key=b"a"), rpc.RangeResponse, 5).kvs[0].value


@pytest.mark.soak
def test_new_entry_kind_is_gated_until_upgrade_is_finalized(
    next_release: Command, tmp_path: Path
) -> None:
    with running_cluster(rusd_command(), tmp_path) as cluster:
        for member in cluster.members:
            member.stop()
            member.command = next_release
            member.start()
            transfer_leadership(cluster, member)
            put_everywhere(cluster)
            wait_hashes_agree(cluster)
            assert read_value(member) == b"value"
        assert '"level":"error"' not in "".join(member.log for member in cluster.members)
        command = [
            *rusd_command(),
            "upgrade",
            "finalize",
            "--endpoints",
            cluster.endpoints_argument,
        ]
        assert not any(NEW_ENTRY_MESSAGE in member.log for member in cluster.members)
        subprocess.run(command, check=True)
        wait_for(lambda: NEW_ENTRY_MESSAGE in cluster.members[0].log, 60, "the new entry")
        put_everywhere(cluster)
        wait_hashes_agree(cluster)
        assert read_value(cluster.members[0]) == b"value"


@pytest.mark.soak
@pytest.mark.parametrize("kind", CHANGES)
def test_ungated_change_fails_the_feature_level_test(tmp_path: Path, kind: str) -> None:
    build_next_release(tmp_path, CHANGES[kind], is_gated=False)
    for name in ("support/upgrade/vocabulary.py", "unit/runtime/test_feature_levels.py"):
        (tmp_path / "tests" / name).parent.mkdir(parents=True)
        shutil.copy(ROOT / "tests" / name, tmp_path / "tests" / name)
    released = tmp_path / "tests/support/upgrade/releases" / RELEASE_BY_LEVEL[MAX_FEATURE_LEVEL]
    released.mkdir(parents=True)
    (released / "vocabulary").write_text("\n".join(vocabulary()))
    program = (
        f"import sys; sys.path.insert(0, {str(tmp_path)!r}); "
        "import pytest; pytest.main(['-q', 'tests/unit/runtime/test_feature_levels.py'])"
    )
    done = subprocess.run(
        [sys.executable, "-P", "-c", program],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "AssertionError: add these to FEATURE_MIN_LEVELS" in done.stdout
    assert CHANGES[kind].line in done.stdout
