"""The Maintenance service, on a real database."""

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import rusd
from rusd.api import errors
from rusd.pb.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    CompactionRequest,
    DefragmentRequest,
    DefragmentResponse,
    DeleteRangeRequest,
    DowngradeRequest,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    PutRequest,
    StatusRequest,
    StatusResponse,
)
from rusd.statemachine.entry import RequestKind
from rusd.storage.engine import Engine
from rusd.wire.grpc import Code, Status
from tests.support.inprocess_member import (
    CLUSTER_ID,
    MEMBER_ID,
    ResponseRecorder,
    RunningMember,
    running,
    unary_call,
)


class MaintenanceHarness:
    """Calls the Maintenance service of a running member."""

    def __init__(self, member: RunningMember) -> None:
        self.member = member
        self.call = member.request
        self.service = member.services.maintenance

    async def status(self) -> StatusResponse:
        response = await self.call(StatusRequest())
        assert isinstance(response, StatusResponse)
        return response

    async def hash_kv(self, revision: int = 0) -> HashKVResponse | Status:
        response: HashKVResponse | Status = await self.call(HashKVRequest(revision=revision))
        return response

    async def alarm(self, request: AlarmRequest) -> list[tuple[int, int]]:
        return [(each.memberID, each.alarm) for each in (await self.call(request)).alarms]

    async def put(self, *keys: bytes) -> None:
        for key in keys:
            await self.member.propose(RequestKind.PUT, PutRequest(key=key, value=b"v" * 100))


@asynccontextmanager
async def maintenance_service(directory: Path, *flags: str) -> AsyncIterator[MaintenanceHarness]:
    async with running(directory, *flags) as member:
        yield MaintenanceHarness(member)


async def test_status_fills_every_field(tmp_path: Path) -> None:
    async with maintenance_service(tmp_path) as service:
        await service.put(b"a", b"b")
        raised = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=MEMBER_ID, alarm=NOSPACE)
        assert await service.alarm(raised) == [(MEMBER_ID, NOSPACE)]
        status = await service.status()
        header = status.header
        assert (header.cluster_id, header.member_id) == (CLUSTER_ID, MEMBER_ID)
        assert (header.revision, header.raft_term) == (3, 2)
        assert (status.version, status.storageVersion) == (rusd.ETCD_VERSION, "3.7.0")
        assert status.leader == MEMBER_ID
        assert (status.raftIndex, status.raftAppliedIndex, status.raftTerm) == (6, 6, 2)
        assert list(status.errors) == [f"memberID:{MEMBER_ID} alarm:NOSPACE "]
        assert 0 < status.dbSizeInUse <= status.dbSize
        assert status.dbSizeQuota == 2 << 30
        assert not status.isLearner
        assert status.HasField("downgradeInfo")
        assert not status.downgradeInfo.enabled


@pytest.mark.parametrize("quota", [-1, 12345])
async def test_status_reports_configured_space_quota(tmp_path: Path, quota: int) -> None:
    async with maintenance_service(tmp_path, f"--quota-backend-bytes={quota}") as service:
        assert (await service.status()).dbSizeQuota == quota


async def test_hash_kv_is_neither_changed_nor_delayed_by_compaction(tmp_path: Path) -> None:
    """Hash, by contrast, covers all stored revisions and so waits for physical compaction."""
    async with maintenance_service(tmp_path) as service:
        for _ in range(1990):
            service.member.submit(RequestKind.PUT, PutRequest(key=b"k"))
        await service.member.propose(RequestKind.DELETE_RANGE, DeleteRangeRequest(key=b"k"))
        deleted = service.member.keyspace.revision
        await service.put(b"k")
        before = [await service.hash_kv(at) for at in (deleted, deleted + 1)]
        await service.member.propose(RequestKind.COMPACT, CompactionRequest(revision=deleted))
        keyspace = service.member.keyspace
        during = [await service.hash_kv(at) for at in (deleted, deleted + 1)]
        assert keyspace.physically_compacted_revision < deleted, (
            "physical compaction is still running"
        )
        await service.call(HashRequest())
        assert keyspace.physically_compacted_revision == deleted
        after = [await service.hash_kv(at) for at in (deleted, deleted + 1)]
        for responses in zip(before, during, after, strict=True):
            found = [response for response in responses if isinstance(response, HashKVResponse)]
            assert [each.compact_revision for each in found] == [-1, deleted, deleted]
            assert len({each.hash for each in found}) == 1
        assert await service.hash_kv(deleted - 1) == errors.COMPACTED


async def test_concurrent_defragment_calls_share_one_online_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with maintenance_service(tmp_path) as service:
        await service.put(b"a")
        compact = Engine.compact
        proceed = threading.Event()
        runs = 0

        def blocked_compact(engine: Engine) -> None:
            nonlocal runs
            runs += 1
            assert proceed.wait(30)
            compact(engine)

        monkeypatch.setattr(Engine, "compact", blocked_compact)
        recorder = ResponseRecorder()
        defragment = service.member.services.rpcs["/etcdserverpb.Maintenance/Defragment"].handler
        assert callable(defragment)
        defragment([unary_call(recorder, 1, DefragmentRequest())])
        defragment([unary_call(recorder, 2, DefragmentRequest())])
        await service.put(b"b")
        assert (await service.status()).header.revision == 3
        assert not recorder.responses
        proceed.set()
        for tag in (1, 2):
            response = await recorder.wait_response(tag)
            assert isinstance(response, bytes)
            assert DefragmentResponse.FromString(response) == DefragmentResponse()
        assert runs == 1

        def broken(_: Engine) -> None:
            raise OSError("No space left on device")

        monkeypatch.setattr(Engine, "compact", broken)
        failure = Status(Code.UNKNOWN, "No space left on device")
        assert [await service.call(DefragmentRequest()) for _ in range(2)] == [failure] * 2


async def test_hash_calls_are_timed(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request(PutRequest(key=b"k"))
        started_at = member.keyspace.now()
        before = await member.request(HashRequest())
        await member.request(PutRequest(key=b"k"))
        assert (await member.request(HashRequest())).hash != before.hash
        await member.request(HashKVRequest())
        service = member.services.maintenance
        for durations, count in (service.hash_durations, 2), (service.hash_kv_durations, 1):
            assert sum(durations.counts) == count
            assert 0 <= durations.total <= member.keyspace.now() - started_at


async def test_every_downgrade_action_is_rejected(tmp_path: Path) -> None:
    actions: list[Any] = ["VALIDATE", "ENABLE", "CANCEL", 3]
    async with running(tmp_path) as member:
        found = await member.request_all(*[DowngradeRequest(action=each) for each in actions])
        assert found[:2] == [errors.NOTHING_TO_DOWNGRADE] * 2
        assert found[2:] == [errors.NO_INFLIGHT_DOWNGRADE, errors.UNKNOWN_METHOD]
