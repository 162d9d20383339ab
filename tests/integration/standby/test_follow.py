"""A standby copies its source revision for revision, and stops if the source's history changes."""

import re
import shutil

import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.runtime.replicated_rules import FENCE_PREFIX
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S, call_any_member
from tests.support.cluster.guards import rusd
from tests.support.members import Member, rusd_command, wait_for
from tests.support.methods import UNARY_METHODS
from tests.support.standby.harness import (
    ALL_KEYS,
    Lab,
    assert_same_history,
    call,
    checkpoint,
    enable_auth,
    fill,
    grant,
    keys_at,
    lease_ttls,
    promote,
    put,
    put_many,
    refusal,
    restore,
    revision_of,
    save_snapshot,
    set_alarm,
    wait_phase,
    wait_status,
    write_sample,
)

pytestmark = pytest.mark.quick


@pytest.mark.medium
def test_standby_has_the_sources_history_leases_and_compactions(lab: Lab, source: Member) -> None:
    write_sample(source, "old/")
    call(source, rpc.CompactionRequest(revision=6))  # that of a delete
    standby = lab.standby(source, "--standby-verify-interval=100ms")
    write_sample(source)
    write_sample(source, "old/")
    assert_same_history(source, standby, since=6)
    last = revision_of(source)
    status = wait_status(standby, lambda status: status.state.verification.revision == last)
    assert (status.lag_revisions, status.problem) == (0, "")
    # etcd's hash matches, so no keys were transferred.
    assert status.state.verification.covers_history == (source.command != rusd_command())

    call(source, rpc.CompactionRequest(revision=last - 3))
    wait_for(
        lambda: call(standby, rpc.HashKVRequest()).compact_revision == last - 3,
        CONVERGENCE_TIMEOUT_S,
        "the compaction",
    )
    assert revision_of(source) == last, "following has written to the source"
    call(source, rpc.LeaseRevokeRequest(ID=(reused := grant(source, 100))))
    grant(source, 200, reused)
    leases = lease_ttls(source)
    promote(standby)
    assert lease_ttls(standby) == leases


def test_large_deletes_keep_their_single_revision(lab: Lab, etcd: Member) -> None:
    lease = grant(etcd)
    put_many(etcd, [f"a{n:05}" for n in range(2500)])
    put_many(etcd, [f"b{n:05}" for n in range(2500)], lease)
    put_many(etcd, [f"c{n:05}" for n in range(2500)] + ["d", "kept"])
    standby = lab.standby(etcd)
    before = revision_of(etcd)
    call(etcd, rpc.DeleteRangeRequest(key=b"a", range_end=b"b"))
    call(etcd, rpc.LeaseRevokeRequest(ID=lease))
    unordered = [{"request_delete_range": {"key": k, "range_end": k + b"~"}} for k in (b"d", b"c")]
    call(etcd, rpc.TxnRequest(success=unordered))
    assert_same_history(etcd, standby, since=before)
    call(standby, pb.PromoteRequest(dry_run=True))
    assert call(standby, pb.StatusRequest()).state.verification.covers_history


@pytest.mark.medium
def test_standby_reseeds_after_a_compaction_and_keeps_the_old_copy(
    lab: Lab, source: Member
) -> None:
    write_sample(source)
    put(source, "unchanged")
    put(source, "deleted", lease=grant(source))
    standby = lab.standby(source)
    old_copy = keys_at(standby)
    standby.kill()
    call(source, rpc.DeleteRangeRequest(key=b"deleted"))
    write_sample(source)
    call(source, rpc.CompactionRequest(revision=(compacted := put(source, "new")), physical=True))
    put(source, "deleted", "again")
    standby.launch()
    last = put(source, "a", "last")
    wait_status(standby, lambda x: x.header.revision == last and x.state.phase == pb.FOLLOWING)
    assert_same_history(source, standby, since=compacted)
    assert "compacted" in refusal(standby, rpc.RangeRequest(key=b"a", revision=compacted - 1))
    leases = lease_ttls(source)
    promote(standby)
    assert lease_ttls(standby) == leases
    (path,) = standby.data_dir.glob("standby/before-reseed-*.db")
    saved = restore(lab.member(rusd_command()), path)
    assert keys_at(saved.start()) == old_copy


def _fall_behind_a_compaction(source: Member) -> int:
    """Writes past the Raft index that a stopped standby has seen, and returns the revision."""
    last = [put(source, "a") for _ in range(40)][-1]
    call(source, rpc.CompactionRequest(revision=last, physical=True))
    return last


@pytest.mark.soak
def test_reseeding_never_deletes_a_previous_copy(lab: Lab, etcd: Member) -> None:
    """A rollback that is followed by a compaction looks like a delete."""
    put(etcd, "a")
    roll_back = checkpoint(etcd)
    put(etcd, "only the standby has this")
    standby = lab.standby(etcd)
    standby.kill()
    roll_back()
    for _ in range(4):
        last = _fall_behind_a_compaction(etcd)
        assert_same_history(etcd, standby.start(), since=last)
        wait_phase(standby, pb.FOLLOWING)
        standby.kill()
    last = _fall_behind_a_compaction(etcd)
    wait_status(standby.start(), lambda status: "4 earlier reseedings" in status.problem)
    oldest = standby.data_dir / "standby" / "before-reseed-3.db"
    assert oldest.name in rusd("doctor", f"--endpoints={standby.endpoint}").stdout
    restored = restore(lab.member(rusd_command()), oldest).start()
    assert keys_at(restored)[-1].key == b"only the standby has this"
    oldest.unlink()
    assert_same_history(etcd, standby, since=last)


def test_standby_compares_a_last_revision_that_only_deletes(lab: Lab, etcd: Member) -> None:
    put_many(etcd, ["x", "y", "z"])
    roll_back = checkpoint(etcd)
    call(etcd, rpc.DeleteRangeRequest(key=b"x"))
    standby = lab.standby(etcd)
    copy = keys_at(standby)
    standby.kill()
    roll_back()
    for key in (b"y", b"z", *[b"none"] * 40):  # past the Raft index that the standby has seen
        call(etcd, rpc.DeleteRangeRequest(key=key))
    standby.launch()
    assert "its revision 3 differs" in wait_phase(standby, pb.STOPPED).problem
    assert keys_at(standby) == copy


def test_standby_resumes_after_a_large_revision_that_ends_in_a_put(lab: Lab, etcd: Member) -> None:
    put_many(etcd, ["z", *(f"k{n:04}" for n in range(1000))])
    delete = rpc.RequestOp(request_delete_range={"key": b"k", "range_end": b"l"})
    call(etcd, rpc.TxnRequest(success=[delete, rpc.RequestOp(request_put={"key": b"z"})]))
    standby = lab.standby(etcd)
    assert_same_history(etcd, standby, since=put(etcd, "next"))


def test_standby_compares_a_last_revision_that_is_large(lab: Lab, etcd: Member) -> None:
    put_many(etcd, [f"k{n:04}" for n in range(1100)])
    roll_back = checkpoint(etcd)
    last = call(etcd, rpc.DeleteRangeRequest(**ALL_KEYS)).header.revision
    standby = lab.standby(etcd)
    standby.kill()
    roll_back()
    for number in range(40):  # past the Raft index that the standby has seen
        put(etcd, f"other{number}")
    standby.launch()
    assert f"its revision {last} differs" in wait_phase(standby, pb.STOPPED).problem
    assert not keys_at(standby)


def test_standby_does_not_leave_a_primary_for_a_copy_of_it(lab: Lab, etcd: Member) -> None:
    """A promotion would then fence only the copy."""
    put(etcd, "a")
    call(etcd, rpc.AuthRoleAddRequest(name="role"))
    snapshot = save_snapshot(etcd, lab.directory / "backup.db")
    standby = lab.standby(etcd)
    copy = restore(lab.member(etcd.command), snapshot).start()
    follow = pb.FollowRequest(remote={"endpoints": [copy.client_url]})
    assert "still a primary" in refusal(standby, follow)
    call(etcd, rpc.AuthRoleAddRequest(name="one"))
    call(copy, rpc.AuthRoleAddRequest(name="other"))
    revision = call(etcd, rpc.AuthStatusRequest()).authRevision
    wait_status(standby, lambda status: status.auth_revision == revision)
    etcd.kill()
    assert "other users or roles" in refusal(standby, follow)


def _replace_source(source: Member, change: str) -> None:
    """Restores the source's snapshot in its place, and changes the data in the given way."""
    source.kill()
    shutil.rmtree(source.data_dir)
    bump = ("--bump-revision=1000", "--mark-compacted")
    flags = bump if change == "bumped" else ("--bump-revision=0",)
    restore(source, source.directory / "backup.db", *flags).start()
    if change in ("overtaken", "compacted"):
        # It also passes the Raft index that the standby has seen.
        put_many(source, ["a"])
        for number in range(40):
            last = put(source, f"other{number}")
        if change == "compacted":
            call(source, rpc.CompactionRequest(revision=last, physical=True))


@pytest.mark.soak_except("behind")
@pytest.mark.parametrize(
    "change",
    ["behind", "overtaken", "compacted", pytest.param("bumped", marks=pytest.mark.soak)],
)
def test_standby_stops_when_etcd_was_restored(lab: Lab, etcd: Member, change: str) -> None:
    put(etcd, "a")
    put(etcd, "b")
    save_snapshot(etcd, etcd.directory / "backup.db")
    put(etcd, "b", "only the standby has this")
    put(etcd, "c")
    standby = lab.standby(etcd)
    copy = keys_at(standby)
    standby.kill()
    _replace_source(etcd, change)
    standby.launch()
    assert "restored or replaced" in wait_phase(standby, pb.STOPPED).problem
    assert keys_at(standby) == copy
    assert "timed out" in refusal(standby, rpc.RangeRequest(**ALL_KEYS))
    with pytest.raises(OSError, match="503"):
        standby.get("/readyz")
    assert "stopped following" in refusal(standby, pb.PromoteRequest())
    assert refusal(standby, pb.FollowRequest(remote={"endpoints": [etcd.client_url]}))
    call(standby, pb.PromoteRequest(force=True))
    assert keys_at(standby) == copy


@pytest.mark.medium
def test_standby_stops_when_rusd_was_restored_to_the_same_data(lab: Lab) -> None:
    source = lab.member(rusd_command()).start()
    put(source, "a")
    standby = lab.standby(source)
    save_snapshot(source, source.directory / "backup.db")
    _replace_source(source, "none")
    assert "has been restored" in wait_phase(standby, pb.STOPPED).problem
    call(standby, pb.FollowRequest(remote={"endpoints": [source.client_url]}))
    put(source, "b")
    assert_same_history(source, standby)


@pytest.mark.soak_except("pages")
@pytest.mark.parametrize("mebibytes", [0, 5], ids=["hash", "pages"])
def test_mismatch_stops_the_standby_and_blocks_promotion(
    lab: Lab, etcd: Member, mebibytes: int
) -> None:
    put(etcd, "key", "the original value")
    fill(etcd, mebibytes)
    put(etcd, "last")
    standby = lab.standby(etcd, "--standby-verify-interval=100ms")
    etcd.stop()
    database = etcd.data_dir / "member" / "snap" / "db"
    database.write_bytes(database.read_bytes().replace(b"the original", b"the 0riginal"))
    etcd.start()
    assert "data mismatch: the key written at revision 2" in wait_phase(standby, pb.STOPPED).problem
    assert "data mismatch" in refusal(standby, pb.PromoteRequest())
    put(etcd, "still the primary")
    if not mebibytes:
        standby.kill()
        standby.data_dir.rename(lab.directory / "moved")  # as advised, if the source is right
        assert_same_history(etcd, standby.start())


def _startup_error(member: Member) -> str:
    member.launch()
    assert member.wait_exit(CONVERGENCE_TIMEOUT_S) == 1
    return member.log.splitlines()[-1]


def test_bad_source_is_refused_and_nothing_is_created(lab: Lab, etcd: Member) -> None:
    def error(*flags: str) -> str:
        member = lab.member(rusd_command(), *flags)
        line = _startup_error(member)
        assert {each.name for each in member.data_dir.glob("member/*")} <= {"FORMAT"}
        return line

    source = f"--standby-of={etcd.client_url}"
    assert "cannot use" in error(f"--standby-of={lab.member(rusd_command()).client_url}")
    assert "quota-backend-bytes" in error(source, "--quota-backend-bytes=1000")
    for alarm, text in ((FENCE_PREFIX | 1, "is fenced"), (7, "CORRUPT alarm for member 7")):
        set_alarm(etcd, alarm)
        assert text in error(source)
        set_alarm(etcd, alarm, is_raised=False)
    enable_auth(etcd)
    assert "--standby-user" in error(source)
    (password := lab.directory / "app").write_text("app")
    assert "root role" in error(source, "--standby-user=app", f"--standby-password-file={password}")
    assert revision_of(etcd, "root") == 1


def test_data_directory_with_data_is_refused_and_unchanged(lab: Lab, etcd: Member) -> None:
    member = lab.member(rusd_command()).start()
    put(member, "mine")
    member.kill()  # so that the write is only in the WAL
    flags = member.flags
    member.flags = [f"--standby-of={etcd.client_url}"]
    assert "already has data" in _startup_error(member)
    member.flags = flags
    assert [kv.key for kv in keys_at(member.start())] == [b"mine"]

    etcd.stop()
    files = sorted(etcd.data_dir.rglob("*"))
    member.stop()
    member.data_dir, member.flags = etcd.data_dir, [f"--standby-of={etcd.client_url}"]
    assert "holds etcd's data" in _startup_error(member)
    assert sorted(etcd.data_dir.rglob("*")) == files


@pytest.mark.soak
def test_restored_cluster_starts_only_without_the_flag(lab: Lab, etcd: Member) -> None:
    def restored(origin: Member) -> Member:
        snapshot = save_snapshot(origin, lab.directory / "snapshot.db")
        member = lab.member(rusd_command(), f"--standby-of={etcd.client_url}")
        return restore(member, snapshot, "--bump-revision=0")

    put(etcd, "k")
    standby = lab.standby(etcd)
    for origin in (etcd, standby):
        assert "remove --standby-of" in _startup_error(restored(origin))
    promote(standby)
    etcd.kill()  # it may be the primary again, and only down
    member = restored(standby)
    assert "remove --standby-of" in _startup_error(member)
    member.flags = []
    assert put(member.start(), "writable") == 3


@pytest.mark.soak
def test_following_survives_failovers_on_both_sides(
    lab: Lab, etcd37_command: tuple[str, ...]
) -> None:
    source = lab.cluster(etcd37_command)
    urls = ",".join(member.client_url for member in source.members)
    standby = lab.cluster(rusd_command(), f"--standby-of={urls}")
    for number in range(3):
        for cluster, victim in ((standby, standby.leader()), (source, source.members[number])):
            victim.kill()
            for key in range(10):
                request = rpc.PutRequest(key=b"%d" % key)
                call_any_member(source, request, rpc.PutResponse, CONVERGENCE_TIMEOUT_S)
            cluster.start()
    for member in standby.members:
        assert_same_history(source.leader(), member)


@pytest.mark.soak
def test_revision_larger_than_a_log_entry_is_copied_by_seeding(lab: Lab, etcd: Member) -> None:
    put_many(etcd, [f"{n:05}".ljust(10_000, "k") for n in range(3500)])
    standby = lab.standby(etcd)
    last = call(etcd, rpc.DeleteRangeRequest(**ALL_KEYS)).header.revision
    wait_status(standby, lambda x: x.header.revision == last and x.state.phase == pb.FOLLOWING)
    assert "too large for a log entry" in standby.log
    put(etcd, "next")
    assert_same_history(etcd, standby, since=last)


@pytest.mark.soak
@pytest.mark.parametrize("value_bytes", [2200, pytest.param(10_000, marks=pytest.mark.soak)])
def test_standby_reads_a_backlog_from_etcd_with_several_watches(
    lab: Lab, etcd: Member, value_bytes: int
) -> None:
    """With the larger values, fewer segments are read at once."""
    standby = lab.standby(etcd)
    standby.kill()
    with etcd.channel() as channel:
        send = UNARY_METHODS[rpc.PutRequest].bind(channel)
        for _ in range(25):
            puts = [rpc.PutRequest(key=b"%d" % n, value=bytes(value_bytes)) for n in range(100)]
            for each in [send.future(x, timeout=CONVERGENCE_TIMEOUT_S) for x in puts]:
                each.result()
    assert_same_history(etcd, standby.start(), since=put(etcd, "last"))
    for revision in range(2, 2502, 100):  # each of these shows the last hundred puts
        assert keys_at(standby, revision - 1) == keys_at(etcd, revision - 1)
    call(standby, pb.PromoteRequest(dry_run=True))
    started = re.search(
        rb'grpc_server_started_total{grpc_method="Watch".* (\d+)', etcd.get("/metrics")
    )
    assert started
    assert int(started[1]) > 2, "only one watch for each start of the standby"
