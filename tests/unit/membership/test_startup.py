"""The loop around the startup decision, and the inspection of the data directory."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock

import pytest

from rusd.config import ConfigError, load
from rusd.membership import startup
from rusd.membership.join import JoinClient
from rusd.membership.local import (
    DataDirState,
    DataSummary,
    LocalState,
    RestartError,
    RestartRequest,
    inspect_data_dir,
    restart_request_for,
)
from rusd.membership.probe import MAX_PROBE_TARGETS
from rusd.membership.resolution import read_pending_resolution, record_restart
from rusd.membership.rules import any_data
from rusd.membership.rules.actions import Refuse, Wait
from rusd.membership.startup import StartupHooks, StartupProcedure
from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.errors import BootstrapError
from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import Member, PutRequest
from rusd.peers.errors import PeerCallError
from rusd.peers.handshake import encode_position
from rusd.peers.protocol import PeerMethod
from rusd.raft.history import Position, Relation
from rusd.runtime import resolver
from rusd.runtime.log import Logger
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.epochs import EMPTY_CLUSTER_EPOCH
from rusd.storage.quarantine import move_to_quarantine
from tests.support.backup.files import put_record, restore_snapshot, write_snapshot
from tests.support.fake_dns import fake_dns
from tests.support.inprocess_member import running, until
from tests.support.members import free_ports
from tests.support.peers.harness import new_key_ring
from tests.unit.membership import test_decision as cases
from tests.unit.membership.test_decision import DATA, url

if TYPE_CHECKING:
    from tests.support.scripted_peers import ScriptedTestbed


async def test_waiting_process_repeats_its_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "_SLOW_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(startup, "_LOG_REPEAT_S", 0)
    config = load([f"--join=http://127.0.0.1:{free_ports(1)[0]}"], {})
    path = tmp_path / "log"
    log = Logger(outputs=[str(path)])
    task = asyncio.create_task(
        StartupProcedure(
            LocalState(DataDirState.EMPTY),
            config,
            REAL_ENVIRONMENT,
            StartupHooks(),
            log,
            new_key_ring(),
        ).run()
    )
    try:
        await until(lambda: path.read_text().count("cannot join yet") > 1, "the second line")
    finally:
        task.cancel()
        log.close()


@pytest.mark.parametrize(
    ("flag", "failing_name", "timeout_s"),
    [
        ("--initial-cluster-state=existing", "m1", 3600),
        ("--initial-cluster-state=existing", "m2", 0),
        ("--initial-cluster-bootstrap=quorum", "m1", 0),
    ],
)
async def test_failed_lookup_of_a_listed_url_neither_exits_nor_bootstraps(
    monkeypatch: pytest.MonkeyPatch, flag: str, failing_name: str, timeout_s: float
) -> None:
    """The cluster lists names where the flags have addresses. m2 is running, and m3 is empty."""
    monkeypatch.setattr("rusd.membership.rules.without_data._MEMBER_ADD_LAG_S", 0)
    monkeypatch.setattr(any_data, "NAME_TIMEOUT_S", timeout_s)
    numbers = (1, 2, 3)
    initial = ",".join(f"m{n}=http://10.0.0.{n}:1" for n in numbers)
    flags = ("--name=m1", "--initial-advertise-peer-urls=http://10.0.0.1:1", "--auto-rejoin=false")
    config = load([*flags, f"--initial-cluster={initial}", flag], {})
    members = [Member(ID=n, peerURLs=[f"http://m{n}:1"]) for n in numbers]
    reasons = []

    async def call_peer(urls: Sequence[str], *_: object) -> bytes:
        if urls[0] in ("http://10.0.0.3:1", "http://m3:1"):
            return pb.ProcessState(phase=pb.EMPTY).SerializeToString()
        return pb.ProcessState(phase=pb.RUNNING, cluster_id=7, members=members).SerializeToString()

    async def repair_dns(wait: Wait) -> None:
        reasons.append(wait.reason)
        dns.records[failing_name] = addresses

    with fake_dns() as dns:
        dns.records.update({f"m{n}": (f"10.0.0.{n}",) for n in numbers})
        addresses = dns.records.pop(failing_name)
        identity = await StartupProcedure(
            LocalState(DataDirState.EMPTY),
            config,
            replace(REAL_ENVIRONMENT, call_peer=call_peer),
            StartupHooks(on_wait=repair_dns),
            Logger(outputs=()),
            new_key_ring(),
        ).run()
    assert identity is not None
    assert (identity.cluster_id, identity.member.ID) == (7, 1)
    assert reasons == [f"cannot compare peer URLs: lookup {failing_name}: server failure"]


async def test_name_that_never_resolves_only_delays_a_join(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(any_data, "NAME_TIMEOUT_S", 0)
    add_member = AsyncMock(return_value=Refuse("it has requested to be added"))
    monkeypatch.setattr(JoinClient, "add_member", add_member)
    config = load(["--join=http://127.0.0.2:2380"], {})
    state = pb.ProcessState(phase=pb.RUNNING, members=[Member(peerURLs=["http://dead:2380"])])
    call_peer = AsyncMock(return_value=state.SerializeToString())
    environment = replace(REAL_ENVIRONMENT, call_peer=call_peer)
    hooks = StartupHooks(on_wait=AsyncMock(side_effect=AssertionError))
    with fake_dns(), pytest.raises(BootstrapError, match="requested to be added"):
        await StartupProcedure(
            LocalState(DataDirState.EMPTY),
            config,
            environment,
            hooks,
            Logger(outputs=()),
            new_key_ring(),
        ).run()
    monkeypatch.setattr(any_data, "NAME_TIMEOUT_S", 3600)
    with fake_dns(), pytest.raises(AssertionError):  # from `on_wait`
        await StartupProcedure(
            cases.EMPTY, config, environment, hooks, Logger(outputs=()), new_key_ring()
        ).run()


async def test_one_failed_lookup_does_not_make_a_members_data_foreign(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "--initial-advertise-peer-urls=http://10.0.0.1:1"):
        pass
    async with running(tmp_path, "--initial-advertise-peer-urls=http://m1:1") as member:
        errors = iter(("", "server failure"))

        def look_up(host: str) -> resolver.LookupResult:
            error = next(errors, "")
            return resolver.LookupResult(host, () if error else ("10.0.0.1",), error)

        with fake_dns(), monkeypatch.context() as patch:
            patch.setattr(resolver, "_find_addresses", look_up)
            for _ in range(2):
                view = await member.jobs.prober.probe_peers()
                assert not view.has_other_members_data


@pytest.mark.medium
@pytest.mark.parametrize("error", ["", "no such host", "server failure"])
async def test_data_is_foreign_only_if_dns_says_so(tmp_path: Path, error: str) -> None:
    result = resolver.LookupResult("m1", () if error else ("10.0.0.2",), error)
    async with running(
        tmp_path, "--initial-advertise-peer-urls=http://10.0.0.1:1", cases.QUORUM_FLAG
    ):
        pass
    with fake_dns(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(resolver, "_find_addresses", lambda _: result)
        async with running(tmp_path, "--initial-advertise-peer-urls=http://m1:1") as member:
            view = await member.jobs.prober.probe_peers()
    assert view.has_other_members_data is (error != "server failure")
    async with running(tmp_path) as member:  # the flag's default says nothing
        assert (await member.jobs.prober.probe_peers()).peer_urls == ("http://10.0.0.1:1",)


@pytest.mark.medium
@pytest.mark.parametrize("lost", ["nothing", "tables", "log", "identity file", "all but the file"])
async def test_corrupt_data_is_identified_by_whatever_is_readable(
    tmp_path: Path, lost: str
) -> None:
    async with running(tmp_path / "data") as member:
        await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        config = member.config
        expected = member.raw_node.commit_position()
    assert expected.incarnation
    patterns = {
        "tables": ["keyspace*/*"],
        "log": ["wal/*"],
        "identity file": ["IDENTITY"],
        "all but the file": ["keyspace*/*", "wal/*"],
    }
    for pattern in patterns.get(lost, ()):
        for path in (tmp_path / "data" / "member").glob(pattern):
            path.unlink()
    position = inspect_data_dir(config, RestartRequest(DataDirState.CORRUPT), 0).summary.position
    assert replace(position, index=expected.index) == expected
    # The log records an entry's commit with the next entry, and the file only each new epoch.
    assert position.index == {"tables": expected.index - 1, "all but the file": 2}.get(
        lost, expected.index
    )
    if lost == "tables":
        assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.CORRUPT, (
            "it would start as a new member"
        )


async def test_log_supplies_the_commits_after_an_outdated_summary(tmp_path: Path) -> None:
    """A replacement must cover the durable commit index, not only what the tables have."""
    async with running(tmp_path / "data") as member:
        for _ in range(3):
            await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        expected = replace(member.raw_node.commit_position(), index=member.wal.hard_state.commit)
        config = member.config._replace(data_dir=str(member.crash_copy(tmp_path / "copy")))
    assert (
        inspect_data_dir(config, RestartRequest(DataDirState.CORRUPT), 0).summary.position
        == expected
    )


@pytest.mark.medium
@pytest.mark.parametrize("disk", [None, DataDirState.CORRUPT])
async def test_wal_of_another_database_is_refused(
    tmp_path: Path, disk: DataDirState | None
) -> None:
    configs = []
    for name in "ab":
        async with running(tmp_path / name, f"--wal-dir={tmp_path / name}.wal") as member:
            await member.propose(RequestKind.PUT, PutRequest(key=name.encode()))
            configs.append(member.config)
    assert inspect_data_dir(configs[0], RestartRequest(), 0).data_state is DataDirState.ACTIVE
    unmounted = configs[0]._replace(data_dir=str(tmp_path / "unmounted"))
    assert inspect_data_dir(unmounted, RestartRequest(disk), 0).summary.own_urls
    with pytest.raises(OSError, match="different data directories"):
        inspect_data_dir(configs[0]._replace(wal_dir=configs[1].wal_dir), RestartRequest(disk), 0)


async def test_used_wal_dir_is_refused_after_a_restore_without_it(tmp_path: Path) -> None:
    wal = tmp_path / "wal"
    async with running(tmp_path / "old", f"--wal-dir={wal}") as member:
        config = member.config._replace(data_dir=str(tmp_path / "restored"))
    backup = write_snapshot(tmp_path / "backup", dict([put_record(2)]))
    restore_snapshot(backup, tmp_path / "restored")
    with pytest.raises(OSError, match="different data directories"):
        inspect_data_dir(config, RestartRequest(), 0)


def test_directory_with_only_quarantined_data_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    config = load([f"--data-dir={tmp_path}"], {})
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.EMPTY
    quarantine_dir = move_to_quarantine(tmp_path, "", 0)
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.QUARANTINED
    quarantine_dir.rename(tmp_path / "moved")  # as advised, to start a new cluster
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.EMPTY


def test_only_corruption_leads_to_a_replacement() -> None:
    assert restart_request_for(OSError("Input/output error"), None) is None
    assert restart_request_for(BootstrapError("Corruption: in an earlier start"), None) is None
    assert restart_request_for(BackendIOError("Corruption: IO error"), None) is None
    assert restart_request_for(CorruptBackendError("Corruption: x"), None) == RestartRequest(
        DataDirState.CORRUPT, None, "Corruption: x"
    )


POSITION = encode_position(DATA.position)


def start_m3(bed: ScriptedTestbed, local: LocalState, *flags: str) -> asyncio.Task[Any]:
    """Runs the first half second of the startup of m3."""
    own = ("--name=m3", f"--initial-advertise-peer-urls={url(3)}")
    config = load([*own, f"--initial-cluster={cases.CLUSTER}", *flags], {})
    hooks = StartupHooks()

    async def run() -> object:
        return await StartupProcedure(
            local, config, bed.environment, hooks, bed.logger, new_key_ring()
        ).run()

    task = bed.machine.loop.create_task(run())
    bed.sleep(0.5)
    return task


def script_m1(bed: ScriptedTestbed, **fields: Any) -> None:
    """Responds to probes of m1. Unless `fields` differ, it runs with the history of m3."""
    state = cases.running_peer(1, position=POSITION, relation=Relation.CONTAINS).state
    state.MergeFrom(pb.ProcessState(**fields))
    state.phase = fields.get("phase", pb.RUNNING)
    bed.network.responses[url(1), PeerMethod.PROBE] = state


@pytest.mark.parametrize("local", [cases.RESTORED, cases.STALE, cases.CORRUPT, cases.SUPERSEDED])
def test_waiting_process_describes_its_data_to_peers(
    bed: ScriptedTestbed, local: LocalState
) -> None:
    start_m3(bed, local)
    assert bed.probe(url(3), position=POSITION) == pb.ProcessState(
        phase=pb.RESTORED if local is cases.RESTORED else pb.RETIRED,
        name="m3",
        cluster_id=cases.CLUSTER_ID,
        member_id=cases.M3,
        position=POSITION,
        relation=Relation.CONTAINS,
        revision=5,
        is_corrupt=local is cases.CORRUPT,
    )
    verify = local in (cases.STALE, cases.CORRUPT)
    request = pb.ProbeRequest(position=POSITION, peer_urls=[url(3)], verify=verify)
    assert bed.log[0].startswith("warn")
    assert bed.probes_within(0.2) == {url(1): request, url(2): request}


@pytest.mark.parametrize("flags", [(), (cases.EXISTING_FLAG,), (cases.JOIN,)])
def test_empty_process_lists_members_only_if_it_may_bootstrap(
    bed: ScriptedTestbed, flags: Sequence[str]
) -> None:
    script_m1(bed)
    start_m3(bed, cases.EMPTY, *flags)
    assert not pb.RejoinRequest.FromString(
        bed.network.requests[url(1), PeerMethod.REJOIN]
    ).incarnation
    members = () if flags else (cases.INITIAL[2], *cases.INITIAL[:2])
    assert bed.probe(url(3)) == pb.ProcessState(phase=pb.EMPTY, name="m3", members=members)
    assert not bed.probes_within(1)[url(2)].peer_urls


def test_waiting_process_probes_a_limited_number_of_contacts(bed: ScriptedTestbed) -> None:
    start_m3(bed, cases.EMPTY)
    contacts = [f"http://10.0.0.{n}:1" for n in range(MAX_PROBE_TARGETS)]
    for each in (url(3), *contacts):
        bed.probe(url(3), peer_urls=[each])
    assert list(bed.probes_within(0.2)) == [url(1), url(2), *contacts[:-2]]


@pytest.mark.parametrize("cluster_id", [cases.CLUSTER_ID, 1])
def test_members_of_a_conflicting_peer_are_not_probed(
    bed: ScriptedTestbed, cluster_id: int
) -> None:
    script_m1(bed, cluster_id=cluster_id, members=[cases.member(7, 7)])
    start_m3(bed, cases.RESTORED)
    assert (url(7) in bed.probes_within(0.2)) is (cluster_id != 1)
    assert bed.logged("has other data" if cluster_id == 1 else "is an old copy")


def test_waiting_process_logs_each_new_reply_once(bed: ScriptedTestbed) -> None:
    replica = replace(cases.STALE, summary=replace(DATA, peers=((url(1),),), is_read_replica=True))
    bed.network.responses[url(1), PeerMethod.PROBE] = TimeoutError()
    start_m3(bed, replica)
    states: dict[str, Any] = {
        "has no data": {"phase": pb.EMPTY},
        "was restored from a snapshot": {"phase": pb.RESTORED},
        "has corrupt, stale or quarantined data": {"phase": pb.RETIRED, "is_corrupt": True},
        "running with corrupt data": {"is_corrupt": True},
        "running": {},
    }
    responses: dict[str, Any] = {
        "timeout": TimeoutError(),
        "failed": PeerCallError("failed"),
        "NO_QUORUM": pb.RejoinResponse(code=pb.NO_QUORUM),
        "later": pb.RejoinResponse(code=pb.TRY_AGAIN, detail="later"),
    }
    for fields in states.values():
        script_m1(bed, **fields)
        bed.sleep(0.3)
    script_m1(bed, is_verified=True)
    for response in responses.values():
        bed.network.responses[url(1), PeerMethod.REJOIN] = response
        bed.sleep(0.3)
    logged = [each.split("'")[0] for each in bed.logged(f"'{url(1)}': '")]
    assert logged == ["no response within 5 s", *states, *responses]
    sent = pb.RejoinRequest.FromString(bed.network.requests[url(1), PeerMethod.REJOIN])
    assert (len(sent.token), sent.incarnation, sent.is_read_replica) == (16, b"i", True)


@pytest.mark.parametrize("name", ["member", "member.restored", "wal"])
def test_startup_begins_again_if_a_volume_appears(
    bed: ScriptedTestbed, tmp_path: Path, name: str
) -> None:
    task = start_m3(bed, cases.EMPTY, f"--data-dir={tmp_path}", f"--wal-dir={tmp_path}/wal")
    (tmp_path / name).mkdir()
    bed.sleep(1)
    assert isinstance(task.exception(), RestartError)
    assert not bed.network.members, "it has closed its peer port"


@pytest.mark.parametrize(
    ("other", "relation"),
    [
        (Position(9, b"e", b"i"), Relation.CONTAINS),
        (Position(8, b"e"), Relation.CONTAINS),
        (Position(10, b"e", b"i"), Relation.UNKNOWN),
        (Position(8, b"other", b"i"), Relation.UNKNOWN),
        (Position(9, b"other", b"i"), Relation.CONFLICTS),
        (Position(10, b"other", b"other"), Relation.CONFLICTS),
    ],
)
def test_summary_is_compared_by_its_last_position(other: Position, relation: Relation) -> None:
    assert DATA.compare(other) is relation


def test_empty_log_is_comparable_only_in_a_known_cluster() -> None:
    assert [DataSummary(cluster_id=id_).has_comparable_log for id_ in (0, 1)] == [False, True]


@pytest.mark.medium
async def test_log_shows_that_a_restored_member_has_run(tmp_path: Path) -> None:
    """It has crashed before it wrote to its tables or its identity file."""
    restore_snapshot(write_snapshot(tmp_path / "backup", dict([put_record(2)])), tmp_path / "a")
    config = load([f"--data-dir={shutil.copytree(tmp_path / 'a', tmp_path / 'b')}"], {})
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.RESTORED
    async with running(tmp_path / "a") as member:
        for _ in range(2):
            await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        expected = replace(member.raw_node.commit_position(), index=member.wal.hard_state.commit)
    shutil.rmtree(tmp_path / "b/member/wal")
    shutil.move(tmp_path / "a/member/wal", tmp_path / "b/member")
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.ACTIVE
    corrupt = inspect_data_dir(config, RestartRequest(DataDirState.CORRUPT), 0)
    assert corrupt.summary.position == expected


def test_pending_resolution_forces_a_new_cluster_once_and_expires(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    kept = pb.Resolution(id=1, superseded=[pb.Superseded(time=9000)])
    record_restart(tmp_path, pb.Resolution(id=1, superseded=kept.superseded, resume=True))
    assert read_pending_resolution(tmp_path, 9000 + 3599) == kept
    assert read_pending_resolution(tmp_path, 9000 + 3600) == pb.Resolution()
    record_restart(tmp_path, pb.Resolution(id=2, resume=True, force_new_cluster=True))
    assert read_pending_resolution(tmp_path, 0) == pb.Resolution(id=2)


@pytest.mark.parametrize(
    ("state", "after_s", "retries"), [("new", 1.5, 2), ("new", 99, 30), ("existing", 99, 0)]
)
def test_new_member_waits_for_its_own_name(
    bed: ScriptedTestbed, monkeypatch: pytest.MonkeyPatch, state: str, after_s: float, retries: int
) -> None:
    def look_up(host: str) -> resolver.Lookup:
        if bed.world.now < after_s:
            return resolver.Lookup(host, resolver.LookupResult(host, error="no such host"))
        return resolver.Lookup(host, resolver.LookupResult(host, ("10.0.0.1",)))

    monkeypatch.setattr("rusd.config.url.look_up_host", look_up)
    flags = "--initial-cluster=m3=http://a:1", "--initial-advertise-peer-urls=http://b:1"
    task = start_m3(bed, cases.EMPTY, *flags, f"--initial-cluster-state={state}")
    bed.sleep(35)
    assert len(bed.logged("failed to resolve this member's peer URL")) == retries
    assert task.result() if after_s < 30 else task.exception()
    assert isinstance(task.exception(), ConfigError) is (retries == 30)


def test_waiting_process_follows_a_resolution_against_its_data(bed: ScriptedTestbed) -> None:
    entry = pb.Superseded(peer_urls=[url(3)], member_id=cases.M3, position=POSITION)
    script_m1(bed, relation=Relation.CONFLICTS, superseded=[entry])
    start_m3(bed, cases.RESTORED)
    assert bed.log[0].startswith("warn an operator has chosen another history")


@pytest.mark.parametrize("is_invited", [False, True])
def test_process_rejoins_with_the_urls_that_the_peer_knows(
    bed: ScriptedTestbed, monkeypatch: pytest.MonkeyPatch, is_invited: bool
) -> None:
    alias = "http://m3:23103"
    lookup = resolver.Lookup("m3", resolver.LookupResult("m3", ("127.0.0.1",)))
    monkeypatch.setattr("rusd.config.url.look_up_host", lambda _: lookup)
    state = pb.ProcessState(phase=pb.RUNNING)
    if is_invited:
        state.superseded.add(peer_urls=[alias])
    else:
        state.members.add(peerURLs=[alias], isLearner=True, isReadReplica=True)
    bed.network.responses[url(1), PeerMethod.PROBE] = state
    start_m3(bed, cases.EMPTY, cases.JOIN, "--read-replica")
    assert list(bed.probes_within(1)) == [url(1)]
    request = pb.RejoinRequest.FromString(bed.network.requests[url(1), PeerMethod.REJOIN])
    assert request.proof.key.public_key
    request.ClearField("proof")
    assert request == pb.RejoinRequest(
        token=bed.call(url(3), PeerMethod.TOKEN, b""), peer_urls=[alias], is_read_replica=True
    )


@pytest.mark.parametrize(
    ("local", "flags", "phase", "listed", "probed"),
    [
        (cases.EMPTY, [], pb.RUNNING, (3, 4), (1, 2, 4)),
        (cases.EMPTY, [], pb.RUNNING, (4,), (1, 2)),
        (cases.EMPTY, [], pb.EMPTY, (3, 4), (1, 2)),
        (cases.QUARANTINED, [cases.JOIN], pb.RUNNING, (4,), (1, 4)),
        (cases.STALE, [cases.JOIN_UNKNOWN], pb.RUNNING, (), (1, 2)),
        (cases.ACTIVE, [cases.JOIN], pb.RUNNING, (), ()),
    ],
)
def test_starting_process_probes_only_the_members_of_its_cluster(
    bed: ScriptedTestbed, local: LocalState, flags: list[str], phase: Any, listed: Any, probed: Any
) -> None:
    members = [cases.member(n, n) for n in listed]
    state = pb.ProcessState(
        phase=phase, members=members, position=POSITION, relation=Relation.CONFLICTS
    )
    bed.network.responses[url(1), PeerMethod.PROBE] = state
    start_m3(bed, local, *flags)
    assert {each for each, _ in bed.network.requests} == set(map(url, probed))
    assert not bed.logged("added to the cluster")


def test_member_that_checks_its_join_target_does_not_involve_other_peers(
    bed: ScriptedTestbed,
) -> None:
    script_m1(bed, phase=pb.EMPTY)
    start_m3(bed, cases.SOLO, cases.JOIN)
    (transport,) = bed.network.members.values()
    transport.on_contact((url(7),))
    with pytest.raises(PeerCallError):
        bed.probe(url(3))
    assert bed.probes_within(1) == {url(1): pb.ProbeRequest(position=POSITION)}


def test_contact_during_the_last_probes_prevents_a_bootstrap(bed: ScriptedTestbed) -> None:
    script_m1(bed, phase=pb.EMPTY)
    bed.network.response_delay_s = 0.4
    bed.network.responses[url(2), PeerMethod.PROBE] = pb.ProcessState(phase=pb.EMPTY)
    bed.world.call_later(
        0.2, lambda: next(iter(bed.network.members.values())).on_contact((url(2),))
    )
    task = start_m3(bed, cases.EMPTY, cases.TWO_MEMBERS_FLAG)
    bed.probe(url(3), peer_urls=[url(7)])  # while it probes the first contact
    assert bed.probes_within(1)[url(7)].position.epoch == EMPTY_CLUSTER_EPOCH.id
    assert not task.done()
    assert bed.logged(f"not starting a new cluster: {url(7)} belongs")


def test_rejoin_is_requested_from_each_running_peer(bed: ScriptedTestbed) -> None:
    script_m1(bed)
    granting = cases.running_peer(2, code=pb.GRANTED)
    assert granting.rejoin_response
    bed.network.responses[url(2), PeerMethod.PROBE] = granting.state
    bed.network.responses[url(2), PeerMethod.REJOIN] = granting.rejoin_response
    assert start_m3(bed, cases.EMPTY).result().member == cases.M3_ADDED[2]


@pytest.mark.parametrize(("local", "level"), [(cases.EMPTY, "info"), (cases.QUARANTINED, "warn")])
def test_routine_wait_of_a_single_member_is_no_warning(
    bed: ScriptedTestbed, local: LocalState, level: str
) -> None:
    start_m3(bed, local, cases.ALONE_FLAG)
    assert [line.split()[0] for line in bed.log] == [level]


def test_long_wait_has_a_probe_a_second_and_two_warnings_a_minute(bed: ScriptedTestbed) -> None:
    start_m3(bed, cases.EMPTY)
    bed.sleep(10)
    assert sum(bool(bed.probes_within(0.25)) for _ in range(4 * 45)) == 45
    assert len(bed.logged("warn waiting for every initial member")) == 2
