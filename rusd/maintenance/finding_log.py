"""Logs each finding once when it begins and once when it ends, and shows it in a metric.

Every member logs the findings of its own checks. The leader also logs those that compare members,
such as a wrong clock, so that they appear in only one log.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Final

from rusd.diagnosis.findings import Finding
from rusd.maintenance.diagnostics import CheckRunner
from rusd.maintenance.job import Job
from rusd.pb.overview_pb2 import MembersResponse
from rusd.runtime.log import Logger
from rusd.runtime.log.throttle import LogThrottle
from rusd.runtime.metric_family import MetricFamily, gauge

_POLL_INTERVAL_S: Final = 5.0


class FindingLog(Job):
    """Runs the checks of `rusd doctor` periodically, and logs the changes."""

    def __init__(
        self,
        checks: CheckRunner,
        fetch_members: Callable[[], Awaitable[MembersResponse]],
        check_quotas: Callable[[], Awaitable[Sequence[Finding]]],
        is_leader: Callable[[], bool],
        log: Logger,
    ) -> None:
        """`fetch_members` returns the response of `Overview.Members`."""
        super().__init__()
        self._checks = checks
        self._fetch_members = fetch_members
        self._check_quotas = check_quotas
        self._is_leader = is_leader
        self._log = log
        self._own = _ChangeLog(log)
        self._cluster = _ChangeLog(log)
        self._every(_POLL_INTERVAL_S, self.poll)

    async def poll(self) -> None:
        """Runs the checks once."""
        self._own.update(*await self._checks.run())
        view = await self._fetch_members() if self._is_leader() else None
        if view is None or not self._is_leader():
            # The next leader reports the problems that remain.
            self._cluster = _ChangeLog(self._log)
            return
        reported = {Finding.from_proto(x).key for y in view.members for x in y.report.findings}
        findings = [x for x in map(Finding.from_proto, view.findings) if x.key not in reported]
        incomplete = [check for check, reason in view.checks.items() if reason]
        self._cluster.update([*findings, *await self._check_quotas()], incomplete)

    def metrics(self) -> list[MetricFamily]:
        def count() -> Counter[tuple[str, ...]]:
            logged = *self._own.logged.values(), *self._cluster.logged.values()
            return Counter((each.id, each.severity.value) for each in logged)

        description = "The findings of `rusd doctor` that this member reports, by ID and severity."
        return [gauge("rusd_findings", description, count, ("id", "severity"))]


class _ChangeLog:
    """Logs that a problem has begun or ended once two consecutive polls agree on that. One poll
    alone may have caught a restart or a busy moment.
    """

    def __init__(self, log: Logger) -> None:
        self._throttle = LogThrottle(log, asyncio.get_running_loop().time)
        self._previous: Collection[tuple[str, ...]] = ()
        self.logged: dict[tuple[str, ...], Finding] = {}

    def update(self, findings: Iterable[Finding], incomplete: Collection[str]) -> None:
        """Takes the result of a poll. The problems of an `incomplete` check may still exist."""
        found = {(each.severity.value, *each.key): each for each in findings}
        for key, each in list(self.logged.items()):
            if not (key in found or key in self._previous or each.check in incomplete):
                del self.logged[key]
                text = f"no longer the case: {_describe(each)}"
                self._throttle.end_condition(key, text, id=each.id, check=each.check)
        for key, each in found.items():
            if key in self._previous:
                self.logged[key] = each
                self._throttle.lasting_condition(
                    key,
                    _describe(each),
                    id=each.id,
                    check=each.check,
                    severity=each.severity,
                    remedy=each.remedy,
                )
        self._previous = found.keys()


def _describe(finding: Finding) -> str:
    return f"{finding.member}: {finding.message}" if finding.member else finding.message
