"""A member reports a lockout while all still works, and no automatic finalization causes one."""

from collections.abc import Iterator

import pytest

from rusd.diagnosis.findings import DoctorCheck
from rusd.maintenance.diagnostics import run_checks
from rusd.membership.upgrade_status import rejoin_steps
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.overview_pb2 import MembersResponse
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from tests.sim.test_member_keys import call, change_root_password, enable_auth, heal
from tests.sim.testbed import DiskImage, Security
from tests.support.scripted_peers import ScriptedTestbed


@pytest.fixture
def bed() -> Iterator[ScriptedTestbed]:
    bed = ScriptedTestbed()
    bed.network.certifies_rejoins = False
    with bed.running():
        yield bed


def problems(bed, check, name="m1"):
    findings, incomplete = run_checks(bed.members[name].opened.diagnostics)
    assert check not in incomplete
    return "\n".join(each.message for each in findings if each.check is check)


@pytest.mark.medium
@pytest.mark.parametrize("security", Security)
def test_member_with_credentials_reports_no_lockout(bed, security):
    bed.security = security
    bed.start_cluster(2)
    assert not problems(bed, DoctorCheck.REJOIN) + problems(bed, DoctorCheck.RESTART)


@pytest.mark.medium
@pytest.mark.parametrize(("size", "is_reported"), [(1, False), (2, True)])
def test_missing_password_is_reported_if_there_are_peers_to_rejoin(bed, size, is_reported):
    bed.start_cluster(size)
    enable_auth(bed)
    assert ("it has no root password" in problems(bed, DoctorCheck.REJOIN)) == is_reported


@pytest.mark.medium
def test_stale_password_is_reported_until_its_file_is_updated(bed):
    bed.security = Security.PASSWORD
    bed.start_cluster(3)
    change_root_password(bed, "second")
    assert "is not the cluster's current one" in problems(bed, DoctorCheck.REJOIN)
    (bed.members["m1"].parent_directory / "root-secret").write_text("second\n")
    assert not problems(bed, DoctorCheck.REJOIN)
    bed.load_disk("m3", DiskImage({}))
    heal(bed)


def test_files_that_would_prevent_a_restart_are_reported(bed):
    bed.security = Security.PASSWORD
    bed.start_cluster(2)
    member = bed.members["m1"]
    (member.directory / "member/KEY").unlink()
    assert "key file is missing" in problems(bed, DoctorCheck.RESTART)
    assert not problems(bed, DoctorCheck.RESTART, "m2")
    (member.parent_directory / "root-secret").unlink()
    assert "would not start" in problems(bed, DoctorCheck.RESTART, "m2")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("edit", "problem"),
    [
        ("log-level: warn\n", ""),
        ("election-timeout: [\n", "rusd.yaml"),
        ("data-dir: elsewhere\n", "now names the data directory elsewhere"),
        ("client-transport-security: {cert-file: lost.crt}\n", "lost.crt"),
        ("auth-token: jwt,sign-method=RS256,priv-key=lost.key\n", "lost.key"),
    ],
)
def test_edited_configuration_file_is_checked(bed, edit, problem):
    member = bed.add_machine("m1")
    path = member.parent_directory / "rusd.yaml"
    settings = f"data-dir: {member.directory}\n"
    path.write_text(settings)
    member.flags = [f"--config-file={path}"]
    heal(bed)
    assert not problems(bed, DoctorCheck.RESTART)
    path.write_text(edit if edit.startswith("data-dir") else settings + edit)
    reported = problems(bed, DoctorCheck.RESTART)
    assert problem in reported
    assert bool(reported) == bool(problem)


@pytest.mark.medium
def test_automatic_finalization_waits_until_every_member_could_rejoin(bed):
    bed.add_cluster(3, False, "--upgrade-finalize=2s")
    for member in bed.members.values():
        member.feature_level = 1
    heal(bed)
    call(bed, "m1", rpc.AuthUserAddRequest(name="root", password="secret"))
    call(bed, "m1", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    call(bed, "m1", rpc.AuthEnableRequest())

    def upgrade(name, *flags):
        bed.crash(name)
        bed.members[name].feature_level = MAX_FEATURE_LEVEL
        bed.members[name].flags += flags
        heal(bed)

    upgrade("m3")
    for name in ("m1", "m2"):
        upgrade(name, bed.password_flag("secret"))
    bed.sleep(8)
    level = bed.members["m1"].opened.storage.feature_level
    assert level.number == 1
    assert len(bed.logged("m3 could no longer rejoin")) == 1
    responses = []
    bed.members["m1"].call("/rusd.Overview/Members", b"", responses.append)
    states = MembersResponse.FromString(bed.wait_for(lambda: responses, "a status")[0]).members
    (step,) = rejoin_steps(states)
    assert step.startswith("Give m3 credentials: once the upgrade is finalized, it would be")

    upgrade("m3", bed.password_flag("secret"))
    bed.wait_for(lambda: level.number == MAX_FEATURE_LEVEL, "the upgrade is finalized")
