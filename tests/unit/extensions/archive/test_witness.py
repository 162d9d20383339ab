"""Members do not serve if their archive proves that they have lost changes, and only then."""

from pathlib import Path

import pytest

from rusd.api import errors
from rusd.extensions.archive.codec import PLAINTEXT
from rusd.extensions.archive.envelope import sign_and_serialize
from rusd.extensions.archive.layout import segment_object_name
from rusd.maintenance.cluster_settings import InvalidSettingError
from rusd.maintenance.diagnostics import run_checks
from rusd.pb.archive_pb2 import Parent
from rusd.pb.rpc_pb2 import LeaseGrantRequest, RangeRequest
from tests.sim.archive import ARCHIVE_URL
from tests.sim.members import SimulatedMember
from tests.sim.testbed import initial_cluster
from tests.support.archive.harness import write_key_file
from tests.support.archive.testbed import URL_FLAG, ArchiveTestbed
from tests.support.methods import UNARY_METHODS


def read(bed: ArchiveTestbed, member: SimulatedMember) -> object:
    """Returns the response to a serializable read, or its status."""
    responses: list[object] = []
    request = RangeRequest(key=b"k", serializable=True)
    member.call(UNARY_METHODS[RangeRequest].path, request.SerializeToString(), responses.append)
    return bed.wait_for(lambda: responses, "a response")[0]


def start_all(bed: ArchiveTestbed) -> list[object]:
    """Starts the members, and returns what each responds to its first read."""
    waiting = list(bed.members.values())
    for member in waiting:
        member.start()
    responses = []
    while waiting:
        member = bed.wait_for(lambda: [each for each in waiting if each.is_serving], "a start")[0]
        waiting.remove(member)
        responses.append(read(bed, member))
    return responses


def roll_back(bed: ArchiveTestbed, size: int = 1, *, has_writes: bool = True) -> SimulatedMember:
    """Leaves the members stopped, with disks that are older than their archive."""
    members = bed.boot(size)
    bed.put()
    bed.wait_caught_up()
    disks = {name: bed.save_disk(name) for name in bed.members}
    bed.restart(members[0])
    bed.wait_for(bed.is_healthy, "all members serve")
    if has_writes:
        bed.put()
    bed.wait_caught_up()
    bed.sleep(10)
    for name, disk in disks.items():
        bed.load_disk(name, disk)
    return members[0]


@pytest.mark.parametrize("size", [1, 3])
def test_rolled_back_members_serve_nothing_even_after_a_restart(
    bed: ArchiveTestbed, size: int
) -> None:
    member = roll_back(bed, size)
    objects = dict(bed.store.objects)
    assert start_all(bed) == [errors.LOST_HISTORY] * size
    (finding,) = [x for x in run_checks(member.opened.diagnostics)[0] if x.check == "history"]
    timeline = bed.segments()[-1].header.timeline
    assert finding.message.endswith("up to revision 3")
    assert {ARCHIVE_URL, f"--timeline={timeline}"} < set(finding.commands[0])
    bed.sleep(10)
    assert bed.store.objects == objects
    bed.failing = "."
    for name in bed.members:
        bed.crash(name)
    assert start_all(bed) == [errors.LOST_HISTORY] * size


@pytest.mark.parametrize("flag", ["--force-new-cluster", "--archive-url=none"])
def test_operator_ends_the_stop(bed: ArchiveTestbed, flag: str) -> None:
    member = roll_back(bed)
    assert start_all(bed) == [errors.LOST_HISTORY]
    bed.restart(member, flag)
    bed.put()
    if "force" in flag:
        assert bed.times("the archive has changes that it lacks, up to revision 3")
        assert member.opened.storage.keyspace.revision > 10**9
        bed.wait_caught_up()
        bed.sleep(20)
        assert bed.findings() == [], "the earlier timeline is no problem"


def test_rollback_that_lost_only_elections_stops_nothing(bed: ArchiveTestbed) -> None:
    roll_back(bed, has_writes=False)
    old = bed.segments()[-1].header.timeline
    assert isinstance(start_all(bed)[0], bytes)
    bed.wait_caught_up()
    assert bed.segments()[-1].header.parent == Parent(name=old)


@pytest.mark.parametrize("fault", ["failing", "blocked"])
def test_members_start_without_their_store_and_stop_when_it_proves_a_loss(
    bed: ArchiveTestbed, fault: str
) -> None:
    member = roll_back(bed)
    setattr(bed, fault, ".")
    assert isinstance(start_all(bed)[0], bytes)
    for _ in range(9):
        bed.put()
    setattr(bed, fault, "")
    bed.wait_for_event("archiving is failing .* the members have lost")
    assert read(bed, member) == errors.LOST_HISTORY


def test_rollback_to_before_a_new_timeline_is_noticed(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    disk = bed.save_disk("m1")
    bed.forge_segment()
    bed.wait_for_event("started a new timeline")
    bed.put()
    bed.wait_caught_up()
    bed.load_disk(member.name, disk)
    assert start_all(bed) == [errors.LOST_HISTORY]


@pytest.mark.parametrize("writer", ["a clone", "this process before a rollback"])
def test_running_cluster_stops_only_for_changes_of_its_own_leader(
    bed: ArchiveTestbed, writer: str
) -> None:
    (member,) = bed.boot()
    last = bed.segments()[-1]
    header = last.header
    header.sequence += 1
    header.previous = last.header_hash
    header.start.CopyFrom(header.end)
    header.end.index += 9
    if writer == "a clone":
        header.end.epoch = b"other"
    name = segment_object_name(header.timeline, header.sequence, header.sequence)
    bed.store.put(name, sign_and_serialize(header, PLAINTEXT, b"changes")[1])
    bed.wait_for_event("started a new timeline|the members have lost")
    assert (read(bed, member) == errors.LOST_HISTORY) == (writer != "a clone")


@pytest.mark.parametrize("has_key", [False, True])
def test_empty_member_waits_beside_its_archive(
    bed: ArchiveTestbed, tmp_path: Path, has_key: bool
) -> None:
    (lost,) = bed.boot(1, *[write_key_file(tmp_path / "key")] * has_key)
    bed.put()
    bed.wait_caught_up()
    timeline = bed.report().timeline
    lost.kill()
    member = bed.add_machine("m2", initial_cluster(["m2"]), URL_FLAG)
    member.start()
    bed.wait_for_event(f"restore=rusd archive restore {ARCHIVE_URL} --timeline {timeline} ")
    assert ARCHIVE_URL not in bed.wait_for(lambda: bed.seen("not bootstrapping.*"), "it waits")[0]
    bed.failing = "."
    bed.wait_for_event("from starting error=unavailable")
    assert member.member is None
    bed.failing = ""
    bed.store.objects.clear()
    bed.wait_for(lambda: member.is_serving, "it bootstraps")


def start_beside_an_archive(bed: ArchiveTestbed) -> SimulatedMember:
    """Starts an empty cluster without an archive, while the store has another cluster's data."""
    (lost,) = bed.boot()
    bed.put()
    bed.wait_caught_up()
    lost.kill()
    member = bed.add_machine("m2", initial_cluster(["m2"]))
    bed.restart(member)
    return member


def set_url(bed: ArchiveTestbed, url: str) -> None:
    bed.execute(bed.context().cluster_settings.set("archive-url", url))


def test_config_set_rejects_an_archive_with_data_only_for_an_empty_cluster(
    bed: ArchiveTestbed,
) -> None:
    start_beside_an_archive(bed)
    with pytest.raises(InvalidSettingError, match="another cluster's data"):
        set_url(bed, ARCHIVE_URL)
    assert not bed.context().cluster_settings.wanted_archive_url
    bed.put()
    set_url(bed, ARCHIVE_URL)
    bed.wait_caught_up()


def test_empty_cluster_returns_to_its_own_archive(bed: ArchiveTestbed) -> None:
    bed.boot()
    bed.call(LeaseGrantRequest(TTL=1000))
    bed.wait_caught_up()
    set_url(bed, "none")
    bed.wait_for(lambda: not bed.context().settings.url, "the archive is off")
    set_url(bed, ARCHIVE_URL)
    bed.wait_caught_up()


@pytest.mark.parametrize("fault", ["failing", "blocked"])
def test_url_that_config_set_could_not_check_does_not_stop_the_cluster(
    bed: ArchiveTestbed, fault: str
) -> None:
    member = start_beside_an_archive(bed)
    objects = dict(bed.store.objects)
    setattr(bed, fault, ".")
    set_url(bed, ARCHIVE_URL)
    setattr(bed, fault, "")
    bed.wait_for_event("archiving is failing .*(another cluster's data|have lost)")
    assert isinstance(read(bed, member), bytes)
    assert bed.store.objects == objects
    set_url(bed, "none")


def test_empty_cluster_that_is_given_an_archive_with_data_stops(bed: ArchiveTestbed) -> None:
    member = start_beside_an_archive(bed)
    bed.restart(member, URL_FLAG)
    bed.wait_for_event("the members have lost")
    assert read(bed, member) == errors.LOST_HISTORY


def test_last_member_of_a_new_cluster_starts_beside_the_others_archive(bed: ArchiveTestbed) -> None:
    *early, late = bed.add_members(3, URL_FLAG, "--initial-cluster-bootstrap=quorum")
    for member in early:
        member.start()
    bed.wait_for_event("the archive is up to date", 60)
    bed.put()
    bed.wait_caught_up()
    late.start()
    bed.wait_for(lambda: late.is_serving, "it serves")
