"""Every health and status interface reports a full disk for as long as it lasts."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest

from rusd.api import errors
from rusd.node import wal_writer
from rusd.pb.rpc_pb2 import (
    CORRUPT,
    NOSPACE,
    AlarmRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
)
from rusd.wire.http import HttpRequest, HttpResponse
from tests.support.inprocess_member import MEMBER_ID, RunningMember, until
from tests.unit.api.http.test_gateway import RecordingExchange
from tests.unit.api.test_maintenance import MaintenanceHarness, maintenance_service
from tests.unit.node.test_wal_writer import sync_on_full_disk

PROBES = (
    ("/health", ""),
    ("/health", "serializable=true"),
    # kubeadm's liveness probe: restarting the member frees no disk space.
    ("/health", "exclude=NOSPACE&serializable=true"),
    ("/livez", ""),
    ("/readyz", ""),
    ("/readyz", "exclude=disk_space"),
)


async def get_health(member: RunningMember, path: str, query: str = "") -> HttpResponse:
    """Returns the response of a health endpoint."""
    exchange = RecordingExchange()
    member.services.health_checks.routes()[path](HttpRequest("GET", path, query), exchange)
    response = (await exchange.wait()).response
    assert response is not None
    return response


class HealthObserver:
    """The interfaces that report a member's health: probes, alarms and a metric."""

    def __init__(self, service: MaintenanceHarness) -> None:
        member = service.member
        self.service = service
        self.get = partial(get_health, member)
        families = member.conditions.metrics()
        (self.gauge,) = [each for each in families if each.name == "rusd_log_waits_for_disk_space"]

    async def codes(self) -> list[int]:
        return [(await self.get(*probe)).status for probe in PROBES]

    async def alarms(self, kind: int = 0) -> list[tuple[int, int]]:
        request = AlarmRequest()
        request.MergeFrom(AlarmRequest.FromString(bytes((24, kind))))
        return await self.service.alarm(request)


@pytest.mark.interpreted
async def test_full_disk_is_reported_everywhere_until_space_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_writer, "_DISK_FULL_RETRY_S", 0.02)

    async with maintenance_service(tmp_path) as service:
        member = service.member
        observer = HealthObserver(service)
        replica = member.replica
        await service.put(b"k")
        healthy = [await observer.get(*probe) for probe in PROBES]
        assert {response.status for response in healthy} == {200}
        assert b"disk_space" not in (await observer.get("/readyz", "verbose")).body, "as in etcd"
        assert observer.gauge.read() == 0

        sync = member.wal.sync
        member.wal.sync = cast(Any, sync_on_full_disk)
        waiting = asyncio.create_task(service.put(b"k"))
        await until(lambda: replica.disk_full_error is not None, "the WAL waits for disk space")
        assert await observer.codes() == [503, 503, 200, 200, 503, 200]
        assert b"free some space" in (await observer.get("/readyz", "")).body
        assert await observer.alarms() == await observer.alarms(NOSPACE) == [(MEMBER_ID, NOSPACE)]
        assert await observer.alarms(CORRUPT) == []
        status_errors = (await service.status()).errors
        assert list(status_errors) == [
            errors.DISK_FULL.message,
            f"memberID:{MEMBER_ID} alarm:NOSPACE ",
        ]
        assert observer.gauge.read() == 1
        for request in (PutRequest(key=b"k"), DeleteRangeRequest(key=b"k")):
            assert await member.request(request) == errors.DISK_FULL, (
                "not applied, nor kept for later"
            )
        assert (await member.request(RangeRequest(key=b"k"))).count == 1
        assert NOSPACE not in member.applier.alarms, "the alarm is local to this member"
        assert errors.DISK_FULL.message.startswith(errors.NO_SPACE.message)

        member.wal.sync = sync
        await waiting
        await until(lambda: replica.disk_full_error is None, "the WAL resumes")
        assert member.keyspace.revision == 3
        assert [await observer.get(*probe) for probe in PROBES] == healthy
        assert await observer.alarms() == []
        assert list((await service.status()).errors) == []
        assert observer.gauge.read() == 0
