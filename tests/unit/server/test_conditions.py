"""Each condition is set on a real member, and every reporter must say what the table says."""

import asyncio
import json
import re
from math import inf
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from rusd.api import errors
from rusd.diagnosis.findings import DoctorCheck, Finding
from rusd.diagnosis.report import diagnose
from rusd.maintenance.conditions import AlarmEffect
from rusd.maintenance.finding_log import FindingLog
from rusd.membership.conflicts import ConflictVerdict
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.errors import ReadTimeoutError
from rusd.node.leadership.ranking import TransferReason
from rusd.pb import archive_pb2, standby_pb2
from rusd.pb import rpc_pb2 as rpc
from rusd.raft.message import Divergence
from rusd.runtime.log import Logger
from rusd.statemachine.archive import SETTINGS_ROW, TIMELINE_ROW
from rusd.statemachine.revision_bump import PENDING_BUMP_ROW, PendingBump
from rusd.storage.errors import WalDiskFullError
from rusd.wire.grpc import Code
from tests.support.inprocess_member import MEMBER_ID, running, until
from tests.support.members import free_ports
from tests.unit.api.test_full_disk import get_health
from tests.unit.api.test_watch import WatchServiceHarness
from tests.unit.maintenance.testbed import simulated_cluster

ALARM_TYPES = {
    AlarmEffect.NOSPACE: rpc.NOSPACE,
    AlarmEffect.CORRUPT: rpc.CORRUPT,
    AlarmEffect.CORRUPT_BUT_WRITABLE: rpc.CORRUPT,
}
FULL = WalDiskFullError(28, "No space left on device")


async def nothing(_member, _monkeypatch):
    pass


async def nospace_alarm(member, _):
    await member.request(rpc.AlarmRequest(action="ACTIVATE", memberID=MEMBER_ID, alarm="NOSPACE"))


async def corrupt_alarm(member, _):
    await member.request(rpc.AlarmRequest(action="ACTIVATE", memberID=MEMBER_ID, alarm="CORRUPT"))


async def divergence(member, _):
    member.raw_node.stop(Divergence(MEMBER_ID, 2, member.raw_node.commit, is_loss=False))
    member.replica.run()


async def low_space(member, _):
    member.replica.set_low_space_error(FULL)


async def low_space_and_timeouts(member, monkeypatch):
    await low_space(member, monkeypatch)
    await timeouts(member, monkeypatch)


async def timeouts(member, _):
    member.jobs.service_probe._on_read(0, ReadTimeoutError())


async def corrupt_file(member, _):
    member.keyspace.report_read_error(CorruptBackendError("checksum mismatch"))


async def stalled_leader(member, _):
    member.consensus.links._stalled_commit = member.raw_node.commit


async def stalled_disk(member, _):
    member.jobs.disk_stall_monitor._is_stalled = True


async def start_with_leader(member, _):
    member.is_starting = True


async def quorum_loss(member, _):
    await member.request(rpc.MemberAddRequest(peerURLs=[f"http://127.0.0.1:{free_ports(1)[0]}"]))
    await until(lambda: not member.replica.leader, "the leader steps down")


async def voters_without_data(member, monkeypatch):
    await quorum_loss(member, monkeypatch)
    view = await member.jobs.prober.probe_peers()
    member.jobs.history_monitor._record_verdict(view, ConflictVerdict.QUORUM_LOST)


async def replacement(member, monkeypatch):
    member.membership.members[MEMBER_ID].isLearner = True
    monkeypatch.setattr("rusd.server.condition_table.replaces_voter", lambda _: True)


async def restore_from_the_future(member, _):
    member.keyspace.backend.state[PENDING_BUMP_ROW] = PendingBump(1, saved_at=2**33).encode()


async def stopped_standby(member, _):
    member.storage.role.state.phase = standby_pb2.STOPPED


async def archive_elsewhere(member, _):
    settings = archive_pb2.Settings(url="file:///archive")
    member.storage.archive.values[SETTINGS_ROW] = settings.SerializeToString()


async def lost_history(member, monkeypatch):
    await archive_elsewhere(member, monkeypatch)
    timeline = archive_pb2.Timeline()
    timeline.lost.url = "file:///archive"
    timeline.lost.incarnation = member.raw_node.commit_position().incarnation
    member.storage.archive.values[TIMELINE_ROW] = timeline.SerializeToString()


STANDBY = ("--standby-of=http://127.0.0.1:1",)
CAUSES = [
    (nothing, (), ""),
    (nospace_alarm, (), "nospace-alarm"),
    (corrupt_alarm, (), "corrupt-alarm"),
    (divergence, (), "diverged member-diverged no-leader"),
    (low_space, (), "disk-full"),
    (
        low_space_and_timeouts,
        (),
        "disk-full behind-with-full-disk reads-time-out requests-time-out",
    ),
    (timeouts, (), "reads-time-out requests-time-out"),
    (corrupt_file, (), "corrupt-file"),
    (stalled_leader, (), "replication-stalled requests-time-out"),
    (stalled_disk, (), "disk-stalled"),
    (start_with_leader, (), "starting"),
    (restore_from_the_future, (), "clock-delays-bump"),
    (quorum_loss, (), "no-leader"),
    (voters_without_data, (), "no-leader needs-operator"),
    (replacement, (), "learner replacing-voter"),
    (nothing, STANDBY, "standby-unready standby-without-copy"),
    (stopped_standby, STANDBY, "standby-unready standby-without-copy standby-stopped"),
    (archive_elsewhere, ("--extensions=",), "archive-extension-off"),
    (lost_history, ("--extensions=",), "archive-extension-off lost-history"),
]
"""A cause, the member's flags, and the IDs of the conditions that then hold."""


@pytest.mark.medium
@pytest.mark.parametrize(("cause", "flags", "ids"), CAUSES, ids=[each[2] for each in CAUSES])
async def test_every_reporter_says_what_the_table_says(tmp_path, monkeypatch, cause, flags, ids):
    source_check = "rusd.extensions.standby.extension.check_source_before_bootstrap"
    monkeypatch.setattr(source_check, AsyncMock())
    fast = "--heartbeat-interval=20", "--election-timeout=100"
    async with running(tmp_path, *fast, *flags) as member:
        # The jobs would undo the causes that are set by hand.
        member.jobs.stop()
        watch = WatchServiceHarness(member)
        await cause(member, monkeypatch)
        holding = {row: detail for row in member.conditions.table if (detail := row.probe())}
        assert {row.id for row in holding} == set(ids.split())
        await check_health(member, holding)
        await check_status_and_alarms(member, holding)
        await check_doctor_and_log(member, holding)

        metrics = {each.name: each.read() for each in member.conditions.metrics()}
        assert {id_ for (id_,), n in metrics.pop("rusd_condition").items() if n} == set(ids.split())
        assert {name for name, n in metrics.items() if n} == {
            x.gauge[0] for x in holding if x.gauge
        }

        problems = set(member.consensus.leadership._own_report({}).problems)
        assert problems - {TransferReason.STOPPING, TransferReason.STANDBY_SOURCE} == {
            row.transfer for row in holding if row.transfer
        }

        for callback in member.jobs.service_probe.on_outcome:
            callback()
        assert watch.client.final_statuses == [x.ends_watches for x in holding if x.ends_watches]

        ready = asyncio.create_task(member.conditions.wait_until_ready())
        await asyncio.sleep(0)
        assert ready.done() != any(row.delays_ready_s for row in holding)
        ready.cancel()


async def check_health(member, holding):
    for query in "", "serializable=true", "serializable=true&exclude=NOSPACE&exclude=CORRUPT":
        reasons = [
            row.health.reason.format(detail)
            for row, detail in holding.items()
            if row.health
            and (row.health.is_serializable or not query)
            and not (row.health.excluded_by and row.health.excluded_by in query)
        ]
        response = await get_health(member, "/health", query)
        assert json.loads(response.body)["reason"] == next(iter(reasons), "")
        assert response.status == (503 if reasons else 200)
    assert (await get_health(member, "/livez")).status == 200
    for name in member.conditions.readyz_checks():
        reasons = [
            x.readyz[1].format(d) for x, d in holding.items() if x.readyz and x.readyz[0] == name
        ]
        if reasons:
            body = (await get_health(member, f"/readyz/{name}")).body.decode()
            assert body == f"[-]{name} failed: {reasons[0]}\n\n"
        elif name != "linearizable_read" or not holding:  # that check also makes a read
            assert (await get_health(member, f"/readyz/{name}")).status == 200


async def check_status_and_alarms(member, holding):
    kinds = [kind for _, kind in member.alarms.active()]
    kinds += [ALARM_TYPES[row.alarm] for row in holding if row.alarm in ALARM_TYPES]
    assert list((await member.request(rpc.StatusRequest())).errors) == [
        *(row.status.format(detail) for row, detail in holding.items() if row.status),
        *(f"memberID:{MEMBER_ID} alarm:{rpc.AlarmType.Name(kind)} " for kind in kinds),
    ]
    if not (kinds or member.replica.leader):
        return  # an empty list is linearizable
    listed = await member.request(rpc.AlarmRequest())
    if not kinds and any(row.alarm is AlarmEffect.TIMEOUT_IF_EMPTY for row in holding):
        assert listed == errors.TIMEOUT
    else:
        assert [each.alarm for each in listed.alarms] == kinds


async def check_doctor_and_log(member, holding):
    status = member.services.cluster_status
    found = diagnose({"": await status.fetch_members()}, {}).findings
    log = Logger()
    finding_log = FindingLog(status.checks, Mock(), Mock(), lambda: False, log)
    for _ in range(2):
        await finding_log.poll()
    logged = [json.loads(line)["msg"] for line in log.recent_lines.read().splitlines()]
    for row in member.conditions.table:
        if isinstance(row.finding, Finding):
            text = row.finding.message.format(holding.get(row, ""))
            assert any(text in each for each in logged) == (row in holding)
            assert [(x.check, x.severity) for x in found if text in x.message] == (
                [(row.finding.check, row.finding.severity)] if row in holding else []
            )
        elif row.finding and row in holding:
            assert row.finding in {each.check for each in found}
    # A member that still accepts writes must not be said to reject them.
    is_rejecting = member.alarms.active() or any(
        row.alarm in (AlarmEffect.NOSPACE, AlarmEffect.CORRUPT) for row in holding
    )
    assert any(each.check is DoctorCheck.ALARMS for each in found) == bool(is_rejecting)


async def test_each_condition_of_the_core_has_a_cause_and_is_documented(tmp_path):
    async with running(tmp_path, "--extensions=") as member:
        ids = {row.id for row in member.conditions.table}
    assert ids == {id_ for _, _, each in CAUSES for id_ in each.split()}
    page = (Path(__file__).parents[3] / "docs/operations/monitoring.md").read_text()
    section = page.partition("## Conditions")[2].partition("\n## ")[0]
    assert ids <= set(re.findall(r"`([a-z-]+)`", section))


@pytest.mark.medium
def test_watch_on_a_member_with_a_full_disk_delivers_or_fails():
    with simulated_cluster(3) as bed:
        follower = bed.followers[0]
        observer = Mock(congested=False)
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k"))
        follower.machine.post(
            lambda: follower.stream("/etcdserverpb.Watch/Watch", observer).message(
                create.SerializeToString()
            )
        )
        follower.machine.disk.is_full = True
        bed.sleep(2)
        bed.put(30, size=100_000)
        bed.sleep(10)
        assert follower.opened.consensus.replica.is_wal_full
        assert [name for name, _, _ in observer.mock_calls] == ["message"] * 31, "it keeps up"

        follower.machine.disk.backend_stalled_until = inf
        bed.put()
        bed.sleep(10)
        assert follower.opened.storage.keyspace.revision < bed.member.storage.keyspace.revision
        assert observer.finished.call_args.args[0].code is Code.UNAVAILABLE
