"""Simulated members derive the cluster's settings from their flags and from `rusd config`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from rusd.config import Config
from rusd.diagnosis.findings import DoctorCheck
from rusd.diagnosis.report import diagnose
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.maintenance.diagnostics import run_checks
from rusd.maintenance.setting_table import RETENTION
from rusd.node.errors import FeatureNotEnabledError
from rusd.pb import archive_pb2, rpc_pb2
from rusd.pb.overview_pb2 import MembersRequest
from rusd.pb.settings_pb2 import ConfigSetRequest, ConfigShowRequest, ConfigUnsetRequest
from rusd.peers.protocol import PeerMethod
from rusd.wire.grpc import Status
from tests.sim.archive import ARCHIVE_URL
from tests.sim.members import SimulatedMember
from tests.sim.testbed import initial_cluster
from tests.support.archive.testbed import URL_FLAG, ArchiveTestbed
from tests.support.methods import UNARY_METHODS

pytestmark = [pytest.mark.medium, pytest.mark.extensions]
OTHER_URL = "file:///other"


class SettingsTestbed(ArchiveTestbed):
    """A cluster whose members each have their own flags."""

    def start_with(self, *flags_by_member: str, level: int = 4) -> list[SimulatedMember]:
        members = self.add_members(len(flags_by_member))
        for member, flags in zip(members, flags_by_member, strict=True):
            member.flags += flags.split()
            member.feature_level = level
            member.start()
        self.wait_for(self.is_healthy, "all members serve")
        self.sleep(1)
        return members

    def request(self, request: Message, member: SimulatedMember | None = None) -> Any:
        method = UNARY_METHODS[type(request)]
        responses: list[bytes | Status] = []
        (member or self.leader).call(method.path, request.SerializeToString(), responses.append)
        (response,) = self.wait_for(lambda: responses, "a response")
        return response if isinstance(response, Status) else method.response.FromString(response)

    def set(self, name: str, value: str | None) -> None:
        """Sets a setting, or unsets it for None."""
        request: Message = ConfigUnsetRequest(name=name)
        if value is not None:
            request = ConfigSetRequest(name=name, value=value)
        assert not isinstance(response := self.request(request), Status), response
        self.sleep(1)

    def values(self, name: str) -> list[str]:
        """Returns the value of a setting on each running member."""
        running = [each for each in self.members.values() if each.is_running]
        shown = [self.request(ConfigShowRequest(), member).settings for member in running]
        return [each.value for settings in shown for each in settings if each.name == name]

    def warnings(self) -> list[str]:
        """Returns what `rusd doctor` reports about settings."""
        findings = diagnose({"endpoint": self.request(MembersRequest())}, {}).findings
        return [each.message for each in findings if each.check is DoctorCheck.SETTINGS]

    def remove(self, member: SimulatedMember) -> None:
        member_id = member.opened.consensus.replica.id
        member.kill()
        self.retired.append(self.members.pop(member.name))
        self.sleep(10)
        assert not isinstance(self.request(rpc_pb2.MemberRemoveRequest(ID=member_id)), Status)

    def compacted_after(self, seconds: float) -> int:
        """Writes two revisions, waits, and returns the compacted revision."""
        self.put()
        self.put()
        self.sleep(seconds)
        return self.leader.opened.storage.keyspace.compacted_revision


@pytest.fixture
def bed() -> Iterator[SettingsTestbed]:
    testbed = SettingsTestbed()
    with testbed.running():
        yield testbed


@pytest.fixture
def from_init(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treats the settings as in a cluster from `rusd init`, without creating its certificates."""

    def create(config: Config, **parts: Any) -> ClusterSettings:
        return ClusterSettings(config=config._replace(pki_dir="pki"), **parts)

    monkeypatch.setattr("rusd.server.consensus.ClusterSettings", create)


def archive_of(bed: SettingsTestbed) -> archive_pb2.Settings:
    return archive_pb2.Settings.FromString(
        bed.leader.opened.storage.archive.values[b"archive/settings"]
    )


@pytest.mark.usefixtures("from_init")
def test_longest_retention_stays_after_its_machine_has_left(bed: SettingsTestbed) -> None:
    short = f"--{RETENTION}=1h"
    first, second, _ = bed.start_with(f"--{RETENTION}=720h --max-txn-ops=256", short, short)
    bed.remove(first)
    bed.restart(second)
    bed.sleep(10)
    assert bed.values(RETENTION) == ["720h"] * 2
    assert bed.values("max-txn-ops") == ["256"] * 2
    assert bed.warnings() == [], "1h is only what every machine got by default"


@pytest.mark.usefixtures("from_init")
def test_old_flag_does_not_revert_set_or_unset(bed: SettingsTestbed) -> None:
    first, _ = bed.start_with(f"--{RETENTION}=720h", f"--{RETENTION}=5h")
    assert bed.warnings() == [f"its --{RETENTION}=5h is ignored: the cluster's setting is 720h"]
    for value, expected in (("2h", "2h"), (None, "1h")):
        bed.set(RETENTION, value)
        bed.restart(first)
        bed.sleep(10)
        assert (bed.values(RETENTION), bed.warnings()) == ([expected] * 2, [])


@pytest.mark.usefixtures("from_init")
def test_longest_retention_is_kept_before_finalization(bed: SettingsTestbed) -> None:
    first, second = bed.start_with(f"--{RETENTION}=720h", f"--{RETENTION}=5s", level=3)
    if bed.leader is first:
        bed.request(rpc_pb2.MoveLeaderRequest(targetID=second.opened.consensus.replica.id))
    assert bed.compacted_after(20) < 0
    assert (bed.leader, bed.values(RETENTION)) == (second, ["720h"] * 2)
    assert "finaliz" in bed.request(ConfigSetRequest(name=RETENTION, value="1h")).message
    with pytest.raises(FeatureNotEnabledError):
        bed.execute(second.opened.consensus.settings.compare_and_swap("hosts", "", "a"))


@pytest.mark.usefixtures("from_init")
def test_nothing_is_compacted_beside_a_voter_of_the_previous_release(bed: SettingsTestbed) -> None:
    async def as_before(_member: int, _request: bytes) -> bytes:
        return b""

    old, new = bed.start_with("", f"--{RETENTION}=5s", level=3)
    handlers = bed.network.members[old.opened.consensus.replica.id].rpc_handlers
    current = handlers[PeerMethod.ARCHIVE_FLAGS]
    assert bed.execute(current(0, b""), old) == b"", "the previous release gets no unknown field"
    handlers[PeerMethod.ARCHIVE_FLAGS] = as_before
    bed.restart(new)
    bed.wait_for(bed.is_healthy, "a leader")
    if bed.leader is old:
        bed.request(rpc_pb2.MoveLeaderRequest(targetID=new.opened.consensus.replica.id))
    assert bed.compacted_after(20) < 0
    assert bed.seen("postponing auto compaction")
    handlers[PeerMethod.ARCHIVE_FLAGS] = current
    assert bed.compacted_after(20) > 0


def test_retention_changes_without_a_restart(bed: SettingsTestbed) -> None:
    bed.start_with(f"--{RETENTION}=100s")
    assert bed.compacted_after(30) < 0
    bed.set(RETENTION, "15s")
    compacted = bed.leader.opened.storage.keyspace.compacted_revision
    assert compacted > 0, "the revisions sampled before the change still count"
    bed.set(RETENTION, "0")
    assert bed.compacted_after(60) == compacted


def test_doctor_reports_differing_flags_until_the_setting_is_set(bed: SettingsTestbed) -> None:
    bed.start_with("--max-txn-ops=256", "")
    warning = "the members differ in --max-txn-ops: m1 has 256, m2 has 128"
    assert (bed.values("max-txn-ops"), bed.warnings()) == (["256", "128"], [warning])
    bed.set("max-txn-ops", "1")
    assert (bed.values("max-txn-ops"), bed.warnings()) == (["1", "1"], [])
    puts = [{"request_put": {"key": key}} for key in (b"a", b"b")]
    for member in bed.members.values():
        assert (
            "too many operations" in bed.request(rpc_pb2.TxnRequest(success=puts), member).message
        )
    bed.set("max-txn-ops", None)
    assert (bed.values("max-txn-ops"), bed.warnings()) == (["256", "128"], [warning])


def test_rejected_change_names_its_cause_and_changes_nothing(bed: SettingsTestbed) -> None:
    (member,) = bed.start_with("--extensions=archive")
    index = member.opened.consensus.replica.applied_index
    for name, value, cause in (
        ("data-dir", "/a", "has no setting 'data-dir'"),
        ("hosts", "a", "only in a cluster from `rusd init`"),
        ("audit-log", "stdout", "requires the audit extension"),
        ("archive-url", "backups", "invalid archive-url"),
        (RETENTION, "soon", "expected a duration"),
    ):
        assert cause in bed.request(ConfigSetRequest(name=name, value=value)).message
    assert member.opened.consensus.replica.applied_index == index


def test_compare_and_swap_fails_after_another_change(bed: SettingsTestbed) -> None:
    (member,) = bed.start_with("")
    swap = member.opened.consensus.settings.compare_and_swap
    changes = ("", "a"), ("", "b"), ("a", "c")
    assert [bed.execute(swap("hosts", *each)) for each in changes] == [True, False, True]


def test_archive_follows_set_and_then_returns_to_the_flags(bed: SettingsTestbed) -> None:
    first, _ = bed.start_with(f"{URL_FLAG} --archive-keep=2d", "")
    bed.set("archive-keep", "1d")
    bed.set("archive-url", OTHER_URL)
    bed.restart(first)
    bed.sleep(10)
    assert (archive_of(bed).url, archive_of(bed).keep) == (OTHER_URL, 86400)
    assert not [x for x in run_checks(first.opened.diagnostics)[0] if "ignored" in x.message]
    bed.set("archive-url", "none")
    assert not archive_of(bed).url
    for name in ("archive-url", "archive-keep"):
        bed.set(name, None)
    assert (archive_of(bed).url, archive_of(bed).keep) == (ARCHIVE_URL, 2 * 86400)


def test_archive_without_any_flag_is_turned_on_and_off(bed: SettingsTestbed) -> None:
    bed.start_with("", "")
    bed.set("archive-url", ARCHIVE_URL)
    bed.wait_for(lambda: bed.names(""), "an upload")
    bed.set("archive-url", None)
    assert bed.values("archive-url") == ["none"] * 2
    assert not archive_of(bed).url


@pytest.mark.soak_except("True-new")
@pytest.mark.parametrize(
    ("flag", "expected"),
    [(ARCHIVE_URL, OTHER_URL), ("file:///copy", "file:///copy"), ("none", "")],
    ids=["outdated", "new", "off"],
)
@pytest.mark.parametrize("is_from_init", [False, True])
def test_forced_copy_leaves_the_set_archive_only_for_a_new_flag(
    request: pytest.FixtureRequest, flag: str, expected: str, is_from_init: bool
) -> None:
    if is_from_init:
        request.getfixturevalue("from_init")
    bed: SettingsTestbed = request.getfixturevalue("bed")
    (member,) = bed.start_with(URL_FLAG)
    bed.set("archive-url", OTHER_URL)
    bed.sleep(5)
    bed.restart(member, "--force-new-cluster", f"--archive-url={flag}")
    bed.sleep(2)
    assert archive_of(bed).url == expected


def test_restored_copy_has_all_settings_but_the_archive(bed: SettingsTestbed) -> None:
    (member,) = bed.start_with("")
    bed.set("quota-backend-bytes", "8GiB")
    bed.set("archive-url", ARCHIVE_URL)
    image = bed.restored_disk(member.name, bed.snapshot(member.name))
    bed.load_disk(member.name, image)
    assert initial_cluster([member.name]) in member.flags
    bed.events.clear()
    bed.restart(member)
    bed.sleep(5)
    assert bed.request(rpc_pb2.StatusRequest()).dbSizeQuota == 8 << 30
    assert (bed.values("archive-url"), bed.seen("PUT|LIST")) == (["none"], [])


def test_audit_log_never_overwrites_other_files(bed: SettingsTestbed, tmp_path: Path) -> None:
    (member,) = bed.start_with("")
    (tmp_path / "other.log").write_text("name: m1\n")
    for path, cause in (
        (tmp_path / "other.log", "is not a log"),
        (member.directory / "member" / "audit.log", "among the member's own files"),
        (tmp_path / "other.log" / "logs" / "audit.log", "Not a directory"),
        (tmp_path / ".profile", "must end with .log"),
    ):
        assert cause in bed.request(ConfigSetRequest(name="audit-log", value=str(path))).message
    assert [each.name for each in tmp_path.iterdir()] == ["other.log"]
