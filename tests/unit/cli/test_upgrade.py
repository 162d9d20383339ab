"""`rusd upgrade plan` rejects a version that a rolling upgrade or rollback cannot reach."""

from collections.abc import Iterator

import pytest

import rusd
from rusd.cli.ctl.upgrade import upgrade
from rusd.membership.upgrade_status import UnsafeVersionError, check_target_version, upgrade_steps
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.overview_pb2 import MemberState, Report
from tests.support.cli_runner import invoke_cli
from tests.support.members import Member, running_member, rusd_command

MAJOR, MINOR = map(int, rusd.__version__.split(".")[:2])


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with running_member(rusd_command(), tmp_path_factory.mktemp("upgrade")) as member:
        yield member


def member_states(*versions: str | None, finalizes_in: int = 0) -> list[MemberState]:
    """Returns members with these versions; None for one that is down."""
    return [
        MemberState(
            member=rpc.Member(ID=id_, name=f"m{id_}"),
            status=None if version is None else rpc.StatusResponse(leader=1),
            rusd_version=version,
            report=Report(level=2, finalizes_in=finalizes_in) if version else None,
        )
        for id_, version in enumerate(versions, 1)
    ]


@pytest.mark.parametrize("output", ["simple", "json"])
@pytest.mark.parametrize(
    ("version", "explanation"),
    [
        *((each, "is not a version") for each in ("banana", "", "0.3", "0.3.0x", "0.03.0")),
        (f"{MAJOR}.{MINOR + 2}.0", "skips a release"),
        (f"{MAJOR + 1}.{MINOR}.0", "skips a release"),
        ("0.0.1", "the first release is"),
    ],
)
def test_plan_rejects_an_unsafe_version(
    member: Member, version: str, explanation: str, output: str
) -> None:
    result = invoke_cli(upgrade, ["plan", version, "--endpoints", member.endpoint, "-w", output])
    assert result.exit_code != 0
    assert explanation in result.stderr
    assert not result.stdout


@pytest.mark.parametrize("prefix", ["", "v"])
def test_plan_for_the_next_release_mentions_automatic_finalization(
    member: Member, prefix: str
) -> None:
    version = f"{MAJOR}.{MINOR + 1}.0"
    result = invoke_cli(upgrade, ["plan", prefix + version, "--endpoints", member.endpoint])
    assert result.exit_code == 0
    assert f"with rusd {version}." in result.stdout
    assert "finalized automatically" in result.stdout
    assert "--upgrade-finalize" in result.stdout


@pytest.mark.parametrize(
    ("versions", "level", "target", "refusal"),
    [
        (("0.3.0", "0.2.0"), 1, "0.3.0", None),
        (("0.3.0", "0.3.0"), 1, "0.2.0", None),
        (("0.2.1", "0.2.1"), 1, "0.2.0", None),
        (("0.2.0", None), 1, "0.3.0", None),
        (("0.9.0", "0.9.0"), 99, "0.10.0", None),
        (("0.3.0", "0.2.0"), 1, "0.4.0", "m2 runs rusd 0.2.0.* to rusd 0.3 first"),
        (("0.3.0", None), 1, "0.4.0", "m2 does not respond"),
        (("0.4.0", "0.3.0"), 1, "0.2.0", "m1 runs rusd 0.4.0.* to rusd 0.3 first"),
        (("0.9.0", None), 99, "0.10.0", None),
        (("0.3.0", "0.3.0"), 2, "0.2.9", "cannot roll back"),
        (("0.9.0", "0.9.0"), 99, "0.8.0", "cannot roll back"),
    ],
)
def test_target_is_checked_against_every_member_and_the_feature_level(
    versions: tuple[str | None, ...], level: int, target: str, refusal: str | None
) -> None:
    if refusal is None:
        check_target_version(member_states(*versions), level, target)
    else:
        with pytest.raises(UnsafeVersionError, match=refusal):
            check_target_version(member_states(*versions), level, target)


def test_steps_give_the_time_until_automatic_finalization() -> None:
    members = member_states("0.3.0", "0.3.0", finalizes_in=600)
    (step,) = upgrade_steps(members, 1, "0.3.0")
    assert "finalized automatically in 10 min" in step
    deadline, *restarts = upgrade_steps(members, 1, "0.2.0")
    assert "rollback within 10 min" in deadline
    assert [step.split(",")[0] for step in restarts] == ["Restart m2", "Restart m1"]


def test_rollback_restarts_only_upgraded_members_and_is_not_finalized() -> None:
    (step,) = upgrade_steps(member_states("0.2.0", "0.3.0"), 1, "0.2.0")
    assert step.startswith("Restart m2")


def test_steps_start_members_that_are_down_and_end_with_the_finalization() -> None:
    members = member_states(None, None, "0.2.0", finalizes_in=60)
    members[1].member.CopyFrom(rpc.Member(ID=0xAB, isReadReplica=True))
    *starts, _, finalization = upgrade_steps(members, 1, "0.3.0")
    assert starts == [
        "Start m1, which does not respond ().",
        "Start ab, which does not respond (), or remove this read replica.",
    ]
    assert "automatically once all" in finalization
    assert "automatically once all" in next(upgrade_steps(member_states("0.3.0"), 1, "0.3.0"))
    assert "within 60 s" in next(upgrade_steps(members, 1, "0.2.0"))
    assert not list(upgrade_steps(member_states("0.3.0"), 2, "0.3.0"))
