"""Judges the health endpoints and `rusd doctor` by what happens to a client's writes."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from rusd.diagnosis.findings import DoctorCheck, Severity
from rusd.diagnosis.report import diagnose
from rusd.pb.overview_pb2 import MembersResponse
from rusd.pb.rpc_pb2 import DeleteRangeRequest
from rusd.wire.grpc import Status
from tests.sim.machines import Machine
from tests.sim.members import SimulatedMember
from tests.sim.violation import require
from tests.support.doctor_judge import false_claims

if TYPE_CHECKING:
    from tests.sim.cluster import SimulatedCluster
    from tests.sim.testbed import ClusterTestbed

_REQUEST_TIMEOUT_S: Final = 7
_FAILING_S: Final = 3 * _REQUEST_TIMEOUT_S
"""A member must report itself once all its writes have failed for this long."""
_DIAGNOSIS_ATTEMPTS: Final = 3
_WRITE: Final = DeleteRangeRequest(key=bytes(200)).SerializeToString()
"""It changes no key, so no quota rejects it."""


@dataclass(slots=True)
class Observation:
    """The responses to the requests that one member got at one time."""

    at: float
    has_write_failed: bool = False
    statuses: dict[str, int] = field(default_factory=dict)
    """The HTTP status of each health endpoint."""
    is_missed_by_doctor: bool = False


class VerdictJudge:
    """Writes to each member and requests its verdicts once a second, until the faults heal."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.observations: defaultdict[Machine, list[Observation]] = defaultdict(list)
        self._observe_all()

    def _observe_all(self) -> None:
        if not self._cluster.is_healed:
            self._cluster.world.call_later(1, self._observe_all)
            for member in self._cluster.members.values():
                # As in etcd, a learner rejects writes although its /health is true.
                if member.is_serving and not member.opened.storage.membership.awaits_promotion:
                    self._observe(member)

    def _observe(self, member: SimulatedMember) -> None:
        machine = member.machine
        if machine.paused_until > self._cluster.world.now:
            self.observations[machine].append(Observation(0))  # it gives no verdict at all
            return
        seen = Observation(self._cluster.world.now)
        self.observations[machine].append(seen)

        def on_write(response: bytes | Status) -> None:
            seen.has_write_failed = isinstance(response, Status) and machine.alive

        def on_report(response: bytes | Status) -> None:
            if isinstance(response, bytes):
                seen.is_missed_by_doctor = not _is_reported(member.name, response)

        member.call("/etcdserverpb.KV/DeleteRange", _WRITE, on_write)
        member.call("/rusd.Overview/Members", b"", on_report)
        for path in "/health", "/readyz", "/livez":
            member.get_health(path, partial(seen.statuses.__setitem__, path))

    def check(self) -> None:
        """Judges all verdicts, and requires that the healed members are ready again."""
        cluster = self._cluster
        for machine, observations in self.observations.items():
            for number, seen in enumerate(observations):
                require(seen.statuses.get("/livez", 200) == 200, machine.name, "is not live:", seen)
                # A verdict can take a request timeout, in which the member may recover.
                period = observations[max(0, number - _FAILING_S) : number + _REQUEST_TIMEOUT_S]
                if sum(each.has_write_failed for each in period) == _FAILING_S + _REQUEST_TIMEOUT_S:
                    cluster.count("verdicts of failing members")
                    is_ready = 200 in (seen.statuses.get("/health"), seen.statuses.get("/readyz"))
                    require(
                        not is_ready and not seen.is_missed_by_doctor,
                        f"{machine.name} fails every write, but seems healthy: {seen}",
                    )
        for member in cluster.members.values():
            is_ready = any(self._is_ready(member) for _ in range(_REQUEST_TIMEOUT_S))
            require(is_ready, member, "has recovered, but is not ready")

    def _is_ready(self, member: SimulatedMember) -> bool:
        statuses: list[int] = []
        member.get_health("/readyz", statuses.append)
        return self._cluster.world.run_until(lambda: statuses == [200], 1)


def require_true_diagnosis(testbed: ClusterTestbed) -> None:
    """Requires that `rusd doctor`, with every serving member as an endpoint, agrees with writes.

    The cluster may change while it is observed, so only a disagreement that lasts is a violation.
    """
    for _ in range(_DIAGNOSIS_ATTEMPTS):
        if not (claims := _compare_diagnosis_with_writes(testbed)):
            return
    require(not claims, "doctor disagrees with clients:", claims, testbed.describe())


def _compare_diagnosis_with_writes(testbed: ClusterTestbed) -> list[str]:
    serving = {name: each for name, each in testbed.members.items() if each.is_serving}
    # As in etcd, a learner rejects writes without being unhealthy.
    voters = [
        name for name, each in serving.items() if not each.opened.storage.membership.is_learner
    ]
    reports: dict[str, bytes | Status] = {}
    writes: dict[str, bytes | Status] = {}
    for name, member in serving.items():
        member.call("/rusd.Overview/Members", b"", partial(reports.__setitem__, name))
        if name in voters:
            member.call("/etcdserverpb.KV/DeleteRange", _WRITE, partial(writes.__setitem__, name))
    testbed.world.run_until(lambda: len(reports) + len(writes) == len(serving) + len(voters), 2)
    views = {
        name: MembersResponse.FromString(each)
        for name, each in reports.items()
        if isinstance(each, bytes)
    }
    accepted = {name: isinstance(writes.get(name), bytes) for name in voters}
    return false_claims(diagnose(views, {}).findings, accepted)


def _is_reported(name: str, response: bytes) -> bool:
    """Returns whether `rusd doctor` names a member, or says that all writes fail."""
    diagnosis = diagnose({name: MembersResponse.FromString(response)}, {})
    return any(
        (each.member == name and each.check in (DoctorCheck.MEMBERS, DoctorCheck.ALARMS))
        or (each.check is DoctorCheck.QUORUM and each.severity is Severity.CRITICAL)
        for each in diagnosis.findings
    )
