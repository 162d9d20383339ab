"""The log says once when a problem of `rusd doctor` begins, and once when it ends."""

import json

from rusd.diagnosis.cluster_checks import add_diagnosis
from rusd.diagnosis.findings import DoctorCheck
from rusd.diagnosis.problems import Problem
from rusd.maintenance.diagnostics import CheckRunner, IncompleteCheckError
from rusd.maintenance.finding_log import FindingLog
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.pb.rpc_pb2 import PutRequest
from rusd.runtime.log import Logger
from tests.support.inprocess_member import running
from tests.unit.maintenance.test_cluster_checks import cluster_view


class Observer:
    def __init__(self):
        self.is_leader = False
        self.view = cluster_view()
        self._messages = []
        self._log = Logger()
        checks = CheckRunner([self._check])
        self._findings = FindingLog(
            checks, self._fetch, self._read_quotas, lambda: self.is_leader, self._log
        )

    def _check(self):
        if None in self._messages:
            raise IncompleteCheckError(DoctorCheck.LINKS, "no connection")
        return [Problem.LINK_SLOW.found(x, subject=x.split()[0]) for x in self._messages]

    def counts(self):
        return self._findings.metrics()[0].read()

    async def _read_quotas(self):
        return []

    async def _fetch(self):
        add_diagnosis(self.view)
        return self.view

    async def poll(self, *messages):
        """Returns what a poll logs if the member's check has these messages. None is unknown."""
        self._messages = messages
        start = len(self._log.recent_lines.read())
        await self._findings.poll()
        lines = map(json.loads, self._log.recent_lines.read()[start:].splitlines())
        return [f"{each['level']} {each['msg']}" for each in lines]


async def test_problem_is_logged_once_although_its_figures_change():
    poll = Observer().poll
    assert not await poll("m2 takes 100 ms")
    assert await poll("m2 takes 200 ms", "m3 takes 200 ms") == ["warn m2 takes 200 ms"]
    assert await poll("m2 takes 300 ms", "m3 takes 300 ms") == ["warn m3 takes 300 ms"]
    assert not await poll("m3 takes 1 ms")
    assert await poll("m3 takes 1 ms") == ["info no longer the case: m2 takes 300 ms"]


async def test_metric_counts_the_logged_findings():
    observer = Observer()
    for messages, counts in (["m2", "m3"], {("link-slow", "warning"): 2}), ([], {}):
        for _ in range(2):
            await observer.poll(*messages)
        assert observer.counts() == counts


async def test_problem_neither_begins_nor_ends_on_one_poll_or_without_evidence():
    poll = Observer().poll
    for messages in ["slow"], [], ["slow"]:
        assert not await poll(*messages)
    assert await poll("slow")
    for messages in [], ["slow"], [], [None], [None], ["slow"]:
        assert not await poll(*messages)


async def test_only_the_leader_logs_comparisons_and_it_repeats_no_members_finding():
    observer = Observer()
    observer.view.members[2].report.time += 600_000
    observer.view.members[1].report.findings.add(check="quota", message="full")
    assert not await observer.poll() + await observer.poll()
    observer.is_leader = True
    assert await observer.poll() + await observer.poll() == [
        "warn m3: its clock differs from that of m1 by 600 s"
    ]
    observer.is_leader = False
    assert not await observer.poll() + await observer.poll()


async def test_nearly_full_prefix_is_logged(tmp_path):
    async with running(tmp_path) as member:
        await member.request(PrefixQuota(prefix=b"a/", max_keys=1))
        await member.request(PutRequest(key=b"a/1"))
        log = Logger()
        status = member.services.cluster_status
        read_quotas = member.services.prefix_quotas.read_findings
        findings = FindingLog(status.checks, status.fetch_members, read_quotas, lambda: True, log)
        for _ in range(2):
            await findings.poll()
        assert b"a/ uses 100% of its prefix quota" in log.recent_lines.read()
