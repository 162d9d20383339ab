"""Members agree on the archive, share its status, and keep it written as they fail and stop."""

import asyncio
import sys
from math import inf
from pathlib import Path

import pytest

from rusd.pb import standby_pb2
from rusd.pb.archive_pb2 import Settings, StatusRequest
from rusd.pb.overview_pb2 import Archive
from rusd.pb.rpc_pb2 import CompactionRequest
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.server.member import Member
from tests.sim.archive import ARCHIVE_URL, StoreConnection
from tests.sim.members import SimulatedMember
from tests.sim.network import SimulatedNetwork
from tests.sim.testbed import client_url, initial_cluster, join_flag
from tests.support.archive.harness import write_key_file
from tests.support.archive.testbed import URL_FLAG, ArchiveTestbed
from tests.support.extensions import standby_of


def test_followers_report_the_leaders_status_until_they_lose_contact(bed: ArchiveTestbed) -> None:
    leader, follower, isolated = bed.boot(3, probe_interval_s=9)
    assert bed.times("PUT .*manifest")[0] - bed.times("elected leader")[0] < 1.5
    index = bed.put()
    bed.wait_caught_up()
    bed.isolate(isolated)
    bed.sleep(28)
    assert not bed.report(isolated).failure
    bed.sleep(5)
    assert "has no contact with a leader" in bed.report(isolated).failure
    (base,) = bed.manifests()
    for member in (leader, follower):
        report = bed.report(member)
        assert report == Archive(
            url=ARCHIVE_URL,
            timeline=base.timeline,
            index=index,
            revision=2,
            since=base.time // 1000,
            last_base=base.time // 1000,
            size=sum(each.size for each in bed.store.scan()),
            recovery_point_age_ms=min(report.recovery_point_age_ms, 3000),
            check_age_ms=min(report.check_age_ms, 7000),
            complete_until=int(bed.time - report.recovery_point_age_ms / 1000),
        )
        assert bed.findings(member) == []
    written = sum(bed.store.stat(name).size for name in bed.names())
    assert bed.metrics() == pytest.approx(
        {"behind_seconds": 1, "written_bytes_total": written}, abs=1
    )
    assert set(bed.intervals(f"{follower} LIST")) <= {10, 11}
    assert bed.seen("(?:warn|error) .*archiv.*|deleted old|DELETE") == []
    assert bed.seen("(m.) info the archive is up to date") == [leader.name]
    assert bed.seen("started a timeline .* reason=(.*)") == ["it is the cluster's first"]
    assert bed.seen("info .*base backup") == [
        "info taking a base backup",
        "info the archive has a new base backup",
    ]


def test_archive_waits_for_a_voter_that_may_have_a_key(bed: ArchiveTestbed, tmp_path: Path) -> None:
    first, second, late = bed.add_members(3)
    for member in (first, second, late):
        member.start()
    bed.wait_for(bed.is_healthy, "all members serve")
    bed.sleep(2)
    assert (bed.report(), bed.metrics()) == (Archive(), {})
    late.kill()
    bed.restart(first, URL_FLAG)
    failure = "the members have not agreed on its settings yet"
    assert bed.report(first) == Archive(url=ARCHIVE_URL, failure=failure)
    assert (bed.findings(first), bed.metrics(first)) == ([], {"behind_seconds": inf, "failing": 1})
    assert 9 < bed.wait_for_event(f"archive settings url={ARCHIVE_URL} encrypted=False") < 11
    bed.wait_caught_up()

    bed.restart(late, write_key_file(tmp_path / "key"))
    bed.wait_for_event(f"{late} PUT .*manifest", 12)
    bed.wait_caught_up()
    assert bed.seen("new timeline .* because (.*) timeline=") == ["the archive's key has changed"]
    assert bed.report(first).encrypted
    assert not bed.report(late).member_failure
    for member in (first, second):
        assert "lacks the key" in (reason := bed.report(member).member_failure)
        assert bed.findings(member) == [
            f"critical: it cannot write the cluster's archive: {reason}"
        ]
        assert bed.metrics(member)["member_unable"] == 1
    assert bed.seen("(warn|error) this member cannot write .* lacks the key") == ["error"]


def test_archive_moves_once_all_voters_have_the_new_url(
    bed: ArchiveTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed: list[StoreConnection] = []
    monkeypatch.setattr(StoreConnection, "close", lambda store: closed.append(store))
    leader, first, second = bed.boot(3)
    closed.clear()
    for member in (first, second):
        bed.restart(member, "--archive-url=file:///other")
    leader.kill()
    bed.events.clear()
    bed.sleep(7)
    bed.wait_caught_up()
    assert not bed.seen("archive settings")
    assert bed.findings(first) == [
        "warning: its --archive-url differs from the cluster's setting, and is ignored"
    ]
    bed.restart(leader, "--archive-url=file:///other")
    bed.wait_for_event("new timeline .* because the archive's URL has changed", 2)
    assert not bed.report().HasField("recovery_point_age_ms")
    bed.wait_caught_up()
    assert (bed.report().url, bed.findings(first)) == ("file:///other", [])
    assert len(set(closed)) in (2, 3), "those that had opened the old store have closed it"


def test_learner_cannot_change_the_settings(bed: ArchiveTestbed) -> None:
    (voter,) = bed.boot()
    voter.flags.remove(URL_FLAG)
    bed.restart(voter)
    learner = bed.add_machine("m2", join_flag("m1"), "--read-replica")
    bed.restart(learner, "--archive-url=none")
    bed.sleep(2)
    assert bed.report().url == ARCHIVE_URL
    bed.restart(voter, "--archive-url=none")
    bed.sleep(3)
    assert bed.seen("m1 .*archive settings url=(.*) ") == [ARCHIVE_URL, "none"]
    assert (bed.report(learner), bed.findings(learner)) == (Archive(), [])
    assert bed.drain(voter, learner) == bed.seen("LIST|PUT") == []


def test_standby_archives_nothing_before_it_has_copied_its_source(bed: ArchiveTestbed) -> None:
    network = SimulatedNetwork(bed.world)
    network.client_ports = bed.network.client_ports
    (standby,) = bed.add_members(1, URL_FLAG, f"--standby-of={client_url('m2')}")
    bed.restart(bed.add_machine("m2", initial_cluster(["m2"]), network=network))
    standby.start()
    bed.wait_for(lambda: standby.member, "it has bootstrapped")
    bed.crash("m2")
    bed.sleep(5)
    assert bed.report().failure == "archiving starts when the standby has copied its source"
    assert not bed.store.objects
    bed.start("m2")
    bed.wait_for_event("m1 PUT .*manifest")


def test_leader_yields_only_to_a_member_that_reaches_the_store(bed: ArchiveTestbed) -> None:
    leader, denied, able = bed.boot(3, transfer_hold_s=6)
    bed.failing = "."
    bed.put()
    bed.sleep(10)
    assert bed.leader is leader
    assert bed.report(able).failure == bed.report(able).member_failure == "unavailable"
    assert bed.seen("(m.) warn archiving is failing reason=unavailable") == [leader.name]
    assert bed.seen(f"{able} (.*) this member cannot write") == ["warn"]
    bed.failing = f"{leader}|{denied}"
    bed.wait_caught_up()
    assert bed.leader is able
    assert "waiting_bytes" not in bed.metrics(leader)
    assert leader.opened.storage.keyspace.change_capture is None
    bed.failing = ""
    bed.sleep(3)
    assert bed.findings(denied) == []


def test_follower_reports_a_store_without_the_clusters_backups(bed: ArchiveTestbed) -> None:
    """Its URL may name a local directory instead of a shared one."""
    leader, follower = bed.boot(2, probe_interval_s=1)
    bed.blocked = f"{leader} LIST"
    bed.sleep(1)
    bed.store.delete(bed.names(".manifest"))
    bed.wait_for_event(f"{follower} error .* does not see the cluster's base backups", 3)
    bed.blocked = "PUT .*bases/"
    bed.sleep(8)
    assert bed.report(follower).failure == "there is no base backup; taking a base backup"
    assert bed.findings(follower) == []


def test_leader_backs_off_from_a_store_that_it_cannot_read(bed: ArchiveTestbed) -> None:
    bed.failing = "LIST"
    (member,) = bed.add_members(1, max_backoff_s=8)
    bed.restart(member)
    bed.restart(member, URL_FLAG)
    bed.sleep(16)
    assert 7 <= len(bed.seen("LIST")) == bed.metrics()["failures_total"] <= 8
    assert bed.seen("archiving is failing reason=(.*)") == ["unavailable"]
    assert bed.drain(member) == ["the cluster has not started its timeline"]


def test_archiving_restarts_after_an_internal_error(bed: ArchiveTestbed) -> None:
    bed.boot()
    bed.error = ValueError
    bed.failing = "PUT"
    bed.wait_for_event("error an archive task failed")
    assert bed.report().failure == "internal error: ValueError('unavailable')"
    bed.failing = ""
    assert round(bed.wait_for_event("LIST")) == bed.limits.max_backoff_s
    bed.wait_caught_up()


def test_standby_that_stops_during_a_reseeding_archives_no_partial_copy(
    bed: ArchiveTestbed,
) -> None:
    network = SimulatedNetwork(bed.world)
    network.client_ports = bed.network.client_ports
    (standby,) = bed.add_members(1, URL_FLAG, f"--standby-of={client_url('m2')}")
    bed.restart(bed.add_machine("m2", initial_cluster(["m2"]), network=network))
    standby.start()
    bed.wait_for_event("m1 info the archive is up to date")
    bed.crash("m2")
    bed.sleep(1)
    controller = standby_of(standby.opened)
    chunk = standby_pb2.Chunk(leases={"ttls": {7: 60}}).SerializeToString()

    async def install_first_chunk() -> None:
        controller.stop()
        context = controller.context
        await context.transition(context.state(), standby_pb2.SEEDING)
        for number in range(2):
            await context.update(context.state(), stage={"number": number, "data": chunk})
        await context.transition(context.state(), standby_pb2.INSTALLING)
        await context.update(context.state(), install=0)

    bed.execute(install_first_chunk(), standby)
    bed.sleep(1)
    assert bed.drain(standby) == ["the standby has not finished copying its source"]
    assert bed.segments()[-1].header.summary.leases == 0


def test_stopping_follower_uploads_only_what_no_leader_will(bed: ArchiveTestbed) -> None:
    leader, early, *late = bed.boot(4)
    bed.put()
    bed.sleep(0.01)
    assert bed.drain(early) == bed.seen(f"{early} (LIST|PUT)") == []
    assert bed.drain(leader) == []
    index = bed.put()
    bed.sleep(0.5)
    assert bed.segments()[-1].header.end.index < index
    assert bed.drain(*late) == []
    assert bed.segments()[-1].header.end.index == index


@pytest.mark.soak_except("0.4")
@pytest.mark.parametrize("delay_s", [0.05, 0.4, 1.5, 3])
def test_members_that_stop_together_overwrite_nothing(bed: ArchiveTestbed, delay_s: float) -> None:
    async def stop(member: Member) -> None:
        await member.step_down()
        await asyncio.sleep(0.1)  # the clients' last calls end, and the leadership moves
        await member.drain(5.0)
        await member.disconnect()

    members = bed.boot(3)
    bed.store.has_conditional_puts = False
    bed.store.put_delay_s = delay_s
    for _ in range(5):
        index = bed.put()
        bed.sleep(0.3)
    tasks = [each.machine.loop.create_task(stop(each.opened)) for each in members]
    bed.wait_for(lambda: all(task.done() for task in tasks), "they have stopped")
    bed.sleep(delay_s)
    assert bed.store.overwritten == []
    has_warned = bool(bed.seen("stopping before the archive"))
    assert bed.segments()[-1].header.end.index >= index or has_warned
    assert delay_s > 1 or not has_warned


def test_stopping_follower_does_not_rely_on_a_leader_that_lags(bed: ArchiveTestbed) -> None:
    leader, follower = bed.boot(2)
    bed.restart(follower, "--archive-keep=1h")  # a flag that is ignored is no obstacle
    bed.sleep(2)
    key = bed.write(leader.name)
    bed.wait_for(lambda: follower.machine.disk.is_writing, "it is replicated")
    leader.machine.disk.backend_stalled_until = inf
    bed.wait_for(lambda: follower.opened.storage.keyspace.get(key), "the follower has applied it")
    assert bed.drain(follower) == ["another member is writing"]


def test_stopping_follower_behind_the_archive_uploads_nothing(bed: ArchiveTestbed) -> None:
    _, behind, current = bed.boot(3)
    bed.isolate(behind)
    bed.put()
    bed.sleep(3)
    assert bed.drain(behind) == bed.seen(f"{behind} PUT") == []
    bed.isolate(current)
    bed.failing = "."
    assert bed.drain(current) == []


@pytest.mark.parametrize(
    ("problem", "reason"),
    [
        ("no objects", "the timeline's last segment is missing or invalid"),
        ("corrupt segment", "the timeline's last segment is missing or invalid"),
        ("rollback", "the timeline has another history"),
        ("no base backup", "the newest changes need a base backup, which is not complete"),
        ("compaction", "the newest changes need a base backup, which is not complete"),
    ],
)
def test_member_that_stops_before_its_takeover_logs_why_changes_are_unarchived(
    bed: ArchiveTestbed, problem: str, reason: str
) -> None:
    (member,) = bed.boot()
    disk = bed.save_disk("m1")
    bed.put()
    bed.wait_caught_up()
    if problem == "rollback":
        bed.load_disk("m1", disk)
    bed.failing = "."
    bed.restart(member, "--archive-spool=1")
    bed.put()
    if problem == "corrupt segment":
        bed.store.put(bed.names()[-1], b"")
    elif problem == "compaction":
        bed.call(CompactionRequest(revision=3, physical=True))
    elif problem != "rollback":
        bed.store.delete(bed.names("" if problem == "no objects" else ".manifest"))
    bed.failing = ""
    assert bed.drain(member) == [reason]
    assert bool(bed.seen("PUT")) == ("base backup" in reason)


def test_stopping_leader_gives_up_on_a_slow_store(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    bed.blocked = "PUT"
    bed.put()
    assert bed.drain(member) == ["the object store is too slow"]


def test_stopping_leader_reports_a_conflict(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    bed.put()
    bed.forge_segment()
    assert bed.drain(member) == ["the timeline's last segment is missing or invalid"]


def test_new_timelines_are_delayed_only_while_they_are_frequent(bed: ArchiveTestbed) -> None:
    bed.boot(new_timeline_interval_s=10)
    for pause_s in (2, 2, 2, 40):
        bed.sleep(pause_s)
        bed.forge_segment()
        bed.put()
        bed.wait_for_event("new timeline .* last segment is missing, corrupt or forged")
    conflicts = bed.times("warn the archive has another writer")
    starts = bed.times("started a new timeline")
    assert 10 < starts[2] - starts[1] < 12
    assert all(starts[each] - conflicts[each] < 0.7 for each in (0, 1, 3))


def test_copied_disk_with_another_url_uploads_nothing_at_shutdown(bed: ArchiveTestbed) -> None:
    copy, other = bed.boot(2)
    other.kill()
    copy.kill()
    copy.flags.append("--archive-url=file:///other")
    copy.start()
    bed.sleep(3)
    assert bed.drain(copy) == bed.seen("LIST|PUT") == []


def test_only_a_leader_with_access_promises_to_archive(
    bed: ArchiveTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def status(caller: SimulatedMember, callee: SimulatedMember, index: int) -> Archive:
        peers = bed.network.members[bed.context(caller).replica.id]
        body = StatusRequest(stopping_at_index=index).SerializeToString()
        call = peers.call(bed.context(callee).replica.id, PeerMethod.ARCHIVE_STATUS, body, 1)
        return Archive.FromString(bed.execute(call, caller))

    leader, follower = bed.boot(2, probe_interval_s=1)
    assert not status(follower, leader, 1).failure
    with pytest.raises(PeerCallError, match="does not write the archive"):
        status(leader, follower, 1)
    with monkeypatch.context() as upgrade:
        upgrade.delitem(sys.modules, "rusd.extensions.archive.takeover")
        upgrade.setattr("rusd.__version__", "0.0.0")
        bed.wait_for_event(f"{follower} error .* runs rusd 0.0.0")
        bed.forge_segment()
        bed.wait_for_event("archiving is failing")
        report = status(follower, leader, 0)
        assert report.member_failure.startswith("this member runs rusd 0.0.0, but")
        assert report.failure == f"the leader cannot write the archive: {report.member_failure}"
        with pytest.raises(PeerCallError, match="may not archive"):
            status(follower, leader, 1)
    bed.failing = follower.name
    bed.wait_caught_up()
    assert not status(follower, leader, 1).member_failure


def test_member_with_a_key_stays_out_of_a_plaintext_archive(
    bed: ArchiveTestbed, tmp_path: Path
) -> None:
    member, other = bed.boot(2)
    other.kill()
    member.kill()
    member.flags.append(write_key_file(tmp_path / "key"))
    member.start()
    bed.wait_for_event("it has a key, and the cluster has not started to encrypt yet", 3)


def test_flags_are_requested_only_by_an_up_to_date_member_that_differs(bed: ArchiveTestbed) -> None:
    """One that lags may not know all voters."""

    async def serve_flags(member: int, body: bytes) -> bytes:
        bed.events.append((bed.time, "FLAGS"))
        return await serve(member, body)

    _, follower, _ = bed.boot(3)
    handlers = bed.network.members[bed.context().replica.id].rpc_handlers
    serve = handlers[PeerMethod.ARCHIVE_FLAGS]
    handlers[PeerMethod.ARCHIVE_FLAGS] = serve_flags
    bed.restart(follower, "--archive-keep=1h")
    bed.sleep(9)
    follower.machine.disk.backend_stalled_until = inf
    bed.put()
    bed.sleep(6)
    assert bed.intervals("FLAGS") == [6]


@pytest.mark.parametrize("has_gap", [False, True])
def test_status_survives_a_failover(bed: ArchiveTestbed, has_gap: bool) -> None:
    leader = bed.boot(3, check_interval_s=1, transfer_hold_s=2)[0]
    for _ in range(2):
        bed.put()
        bed.sleep(1.5)
    bed.blocked = "PUT"
    if has_gap:
        bed.store.delete([bed.names()[-2]])
        bed.wait_for_event("warn archiving is failing reason=segment")
        bed.sleep(6)
        assert bed.leader is leader, "no other member would close the gap sooner"
    before = bed.report()
    leader.kill()
    bed.wait_for_event("PUT")
    after = bed.report()
    assert (after.timeline, after.last_base) == (before.timeline, before.last_base)
    assert after.needs_base == has_gap


@pytest.mark.parametrize(
    "settings", [Settings(url="file:///other"), Settings(url=ARCHIVE_URL, key_id=b"other")]
)
def test_status_does_not_survive_a_new_url_or_key(bed: ArchiveTestbed, settings: Settings) -> None:
    bed.boot()
    bed.blocked = "LIST"
    bed.commit_settings(settings)
    bed.sleep(0.01)
    assert bed.report().failure
    assert not bed.report().HasField("recovery_point_age_ms")


def test_new_leader_without_access_leaves_time_for_a_transfer(bed: ArchiveTestbed) -> None:
    leader, *_ = bed.boot(3, probe_interval_s=1)
    bed.failing = f"^(?!{leader})"
    bed.sleep(3)
    leader.kill()
    bed.wait_for(lambda: bed.context().replica.is_ready_leader, "a failover")
    bed.failing = f"^(?!{bed.leader})"
    assert int(bed.wait_for_event("PUT")) == 3


def test_recovery_point_does_not_advance_without_a_quorum(bed: ArchiveTestbed) -> None:
    leader, follower = bed.boot(2)
    raft = leader.opened.consensus.replica.raw
    bed.put()
    bed.wait_for(lambda: bed.report(leader).index == raft.commit, "every entry is archived")
    bed.isolate(leader)
    bed.sleep(3)
    assert bed.report(leader).recovery_point_age_ms >= 3000
    assert bed.drain(follower) == bed.seen(f"{follower} PUT") == []


def test_member_opens_the_store_once_and_closes_it(
    bed: ArchiveTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stat(store: StoreConnection, name: str) -> object:
        used.add(store)
        return bed.store.stat(name)

    used: set[StoreConnection] = set()
    closed: list[StoreConnection] = []
    monkeypatch.setattr(StoreConnection, "stat", stat)
    monkeypatch.setattr(StoreConnection, "close", lambda store: closed.append(store))
    (member,) = bed.boot()
    closed.clear()
    bed.forge_segment()
    bed.wait_for_event("new base backup")
    bed.failing = "PUT"
    bed.put()
    assert closed == []
    assert bed.drain(member) == ["unavailable"]
    assert closed == [*used]
