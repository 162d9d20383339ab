"""What can be wrong with a running member, and what each reporter then says.

A `Condition` is a row of one table (`rusd.server.condition_table`), and its fields are the columns.
No column has a default, so a new condition cannot forget a reporter. The reporters ask
`Conditions`, and never the flags behind a row, so they cannot contradict each other.

Admission (`rusd.api.interceptors`) does read those flags, because it is on the hot path.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Final

from rusd.diagnosis.findings import DoctorCheck, Finding
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.leadership.ranking import TransferReason
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE
from rusd.runtime.metric_family import MetricFamily, gauge
from rusd.statemachine.alarms import ActiveAlarm
from rusd.wire.grpc import Status

_READY_POLL_INTERVAL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class Health:
    """How `/health` fails."""

    reason: str
    excluded_by: str = ""
    """The value of `?exclude=` that ignores the condition, if there is one."""
    is_serializable: bool = False
    """Whether `?serializable=true`, which liveness probes use, fails too."""


class AlarmEffect(Enum):
    """How the alarm list changes for this member's own clients. Such an alarm is not replicated,
    because it would then stop the writes of the healthy members too.
    """

    NOSPACE = auto()
    CORRUPT = auto()
    CORRUPT_BUT_WRITABLE = auto()
    """It has a CORRUPT alarm, although writes through this member succeed."""
    TIMEOUT_IF_EMPTY = auto()
    """An empty list fails, because `etcdctl endpoint health` would take it as proof of health."""


_ALARM_TYPES: Final = {
    AlarmEffect.NOSPACE: NOSPACE,
    AlarmEffect.CORRUPT: CORRUPT,
    AlarmEffect.CORRUPT_BUT_WRITABLE: CORRUPT,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """A state of a member that its operator or its clients should know of.

    In each text, `{}` stands for the value of `probe`. A column that is None says nothing.
    """

    id: str
    """The label in the metric `rusd_condition`."""
    probe: Callable[[], object]
    """Returns a true value while the condition holds. It is called often, on the event loop."""
    health: Health | None
    readyz: tuple[str, str] | None
    """The name of the `/readyz` check that fails, and its reason."""
    status: str | None
    """An entry of `StatusResponse.errors`."""
    alarm: AlarmEffect | None
    gauge: tuple[str, str] | None
    """The name and the help text of a further metric that is 1. Conditions may share one."""
    finding: Finding | DoctorCheck | None
    """The finding for `rusd doctor` and the log, or else the check that reports the condition by
    comparing the members.
    """
    transfer: TransferReason | None
    """Why this member is a worse leader."""
    ends_watches: Status | None
    """The status with which watch streams end, because they would miss events."""
    delays_ready_s: float
    """For how long at most a starting member withholds its announcement that it is ready."""


class Conditions:
    """Tells each reporter what to say now. Texts come in the order of the table."""

    def __init__(self, table: Sequence[Condition], member_id: int) -> None:
        self.table = table
        self._member_id = member_id

    def health_reason(self, excluded: Collection[str], *, is_serializable: bool) -> str:
        """Returns why `/health` fails, or ""."""
        for row in self.table:
            health = row.health
            if (
                health is not None
                and not (health.excluded_by and health.excluded_by in excluded)
                and (health.is_serializable or not is_serializable)
                and (detail := row.probe())
            ):
                return health.reason.format(detail)
        return ""

    def readyz_checks(self) -> list[str]:
        """Returns the names of the `/readyz` checks that a condition can fail."""
        return list(dict.fromkeys(row.readyz[0] for row in self.table if row.readyz))

    def readyz_reason(self, check: str) -> str:
        """Returns why a `/readyz` check fails, or ""."""
        for row in self.table:
            if row.readyz and row.readyz[0] == check and (detail := row.probe()):
                return row.readyz[1].format(detail)
        return ""

    def status_errors(self) -> list[str]:
        """Returns the entries of `StatusResponse.errors`, without the alarms."""
        return [
            row.status.format(detail)
            for row in self.table
            if row.status and (detail := row.probe())
        ]

    def alarm_effects(self) -> list[AlarmEffect]:
        """Returns how the alarm list differs from the replicated one."""
        return [row.alarm for row in self.table if row.alarm and row.probe()]

    def local_alarms(self, *, only_if_unwritable: bool = False) -> list[ActiveAlarm]:
        """Returns the alarms that only this member reports."""
        ignored = AlarmEffect.CORRUPT_BUT_WRITABLE if only_if_unwritable else None
        kinds = [_ALARM_TYPES.get(each) for each in self.alarm_effects() if each is not ignored]
        return [(self._member_id, kind) for kind in dict.fromkeys(kinds) if kind is not None]

    def findings(self) -> list[Finding]:
        """Returns the findings for `rusd doctor` and the log."""
        return [
            replace(row.finding, message=row.finding.message.format(detail))
            for row in self.table
            if isinstance(row.finding, Finding) and (detail := row.probe())
        ]

    def metrics(self) -> list[MetricFamily]:
        """Returns the metrics. Called once."""
        return [
            gauge(
                "rusd_condition",
                "Whether a condition of this member holds (1) or not (0).",
                lambda: {(row.id,): bool(row.probe()) for row in self.table},
                ("condition",),
            ),
            *(
                gauge(*shared, partial(_holds_any, [x for x in self.table if x.gauge == shared]))
                for shared in dict.fromkeys(row.gauge for row in self.table if row.gauge)
            ),
        ]

    def inform(self, leadership: LeadershipPolicy) -> None:
        """Lets the leadership policy read the conditions from now on."""
        for reason in dict.fromkeys(row.transfer for row in self.table if row.transfer):
            rows = [row for row in self.table if row.transfer is reason]
            leadership.register_problem(reason, partial(_holds_any, rows))

    def watch_failure(self) -> Status | None:
        """Returns the status with which watch streams must end now, if they must."""
        return next((x.ends_watches for x in self.table if x.ends_watches and x.probe()), None)

    async def wait_until_ready(self) -> None:
        """Waits while a condition delays the announcement that this member is ready."""
        now = asyncio.get_running_loop().time
        started_at = now()
        while _holds_any([row for row in self.table if row.delays_ready_s > now() - started_at]):
            await asyncio.sleep(_READY_POLL_INTERVAL_S)


def _holds_any(rows: Sequence[Condition]) -> bool:
    return any(row.probe() for row in rows)
