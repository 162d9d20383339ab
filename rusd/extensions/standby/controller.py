"""Runs the jobs that the cluster's role requires of this member, and reports their problems."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem, machine_dir
from rusd.extensions.standby.availability import Availability
from rusd.extensions.standby.certificates import copy_certificates
from rusd.extensions.standby.circuit_breaker import CircuitBreaker
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import (
    EXPECTED_ERRORS,
    HistoryConflictError,
    StaleStateError,
    StandbyError,
    SwitchoverError,
)
from rusd.extensions.standby.fence import FormerSourceFencer
from rusd.extensions.standby.follower import EventFollower
from rusd.extensions.standby.forwarding import LeaseRouter, WriteRouter
from rusd.extensions.standby.metadata import copy_compaction, copy_leases, copy_quotas
from rusd.extensions.standby.monitor import POLL_INTERVAL_S, RemoteMonitor, why_not_primary
from rusd.extensions.standby.promotion import (
    check_deferred_leases,
    disarm_aborted_fences,
    promote,
    reverse_roles,
)
from rusd.extensions.standby.reads import SourceReads
from rusd.extensions.standby.remote import CALL_TIMEOUT_S, explain
from rusd.extensions.standby.seed import install_snapshot, stage_snapshot
from rusd.extensions.standby.snapshots import previous_copies, remove_downloads
from rusd.extensions.standby.source_leases import RenewalDetector, hold_inherited_leases
from rusd.extensions.standby.users import (
    copy_passwords,
    copy_permissions,
    needs_passwords_first,
    observe_trusted_source,
)
from rusd.extensions.standby.verify import PeriodicVerifier
from rusd.mvcc.store.errors import BackendError
from rusd.node.leadership.ranking import TransferReason
from rusd.node.lease_renewal import LeaseRenewer
from rusd.node.read_barrier import ReadBarrier
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.pb import standby_pb2 as pb
from rusd.runtime.backoff import Backoff
from rusd.runtime.tasks import repeat
from rusd.server.extension_guards import check_role
from rusd.wire.grpc import Status

_MIN_RETRY_DELAY_S: Final = 0.05
_MAX_RETRY_DELAY_S: Final = 1.0
"""The delays between a job's attempts. A `CircuitBreaker` holds back their expensive requests."""
_PAUSE_PER_BUSY_S: Final = 5.0
"""The pause of a periodic job, as a multiple of the time that it took."""
_LISTED_LEASES_PER_S: Final = 5000
"""Limits how often the source's leases are listed: the pause between two polls is at least the
number of leases divided by this. etcd sorts all leases for each request.
"""
_RECHECKED_LEASES_PER_POLL: Final = 16
_PROBLEM_TTL_S: Final = 5.0
"""How long the error of a job that runs until it fails is reported after that job has restarted."""
_MAX_HEALTHY_LAG_S: Final = 30.0

_FENCE_JOB: Final = "fence"

_Job = Callable[[], Awaitable[None]]


class _JobKey(NamedTuple):
    """Identifies a run of a job. The job restarts when its key changes."""

    name: str
    generation: int
    """The state's session or version, or a log index."""
    term: int
    """The Raft term for a leader's job; 0 for a job of every member."""


class StandbyController:
    """A member's standby components. It starts no job in a cluster that is simply the primary."""

    def __init__(
        self,
        context: StandbyContext,
        barrier: ReadBarrier,
        renewer: LeaseRenewer,
        headers: ResponseHeaderEncoder,
        status_of: Callable[[Exception], Status],
    ) -> None:
        self.context = context
        self._role = context.role
        self._now = context.environment.now
        self.monitor = monitor = RemoteMonitor(context)
        self.reads = SourceReads(context, monitor)
        self.renewals = RenewalDetector(context, monitor)
        self.writes = WriteRouter(context, monitor, self.renewals, barrier, headers, status_of)
        self.leases = LeaseRouter(context, monitor, self.renewals, barrier, renewer)
        self.availability = Availability(context, monitor)
        self._tasks: dict[_JobKey, asyncio.Task[None]] = {}
        self._problems: dict[str, tuple[str, float]] = {}
        """The last error of each job that is failing, and the time until which it is reported."""
        self._permissions_breaker = CircuitBreaker(self._now, first_s=0.05, max_s=10)
        self._metadata_breaker = CircuitBreaker(self._now, first_s=1, max_s=60)
        self._is_running = False
        self._logged_phase = pb.PRIMARY
        self._logged_must_fence = False
        barrier.register_primary(self.reads.wait)
        context.proposer.register_write_router(self.writes.route)
        self._role.on_change.append(self._reconcile)
        context.replica.on_leader_change.append(self._reconcile)
        context.replica.on_ready_leader.append(self._reconcile)
        context.leadership.register_problem(TransferReason.STANDBY_SOURCE, self._is_cut_off)

    def _is_cut_off(self) -> bool:
        """Returns whether the leader has data to copy, for which this member has no connection."""
        is_copying = self._role.state.phase in (pb.SEEDING, pb.FOLLOWING)
        return is_copying and self.monitor.member is None

    def start(self) -> None:
        """Starts the jobs of the current role."""
        remove_downloads(self.context)
        self._is_running = True
        self._reconcile()

    def stop(self) -> None:
        """Cancels all jobs and pending calls, and closes the connection to the other cluster."""
        self._is_running = False
        self._reconcile()
        for component in (self.reads, self.writes, self.leases):
            component.stop()
        self.monitor.close()

    async def become_standby(self) -> None:
        """Makes a new cluster a standby if --standby-of is set, before this member serves clients.

        Raises BootstrapError if the cluster already has data.
        """
        context = self.context
        endpoints = [url.text for url in context.config.standby_of]
        while endpoints and not self._role.state.version:
            check_role(context.config, self._role)
            remote = pb.Remote(endpoints=endpoints, is_from_flag=True)
            with suppress(StandbyError):
                await context.transition(context.state(), pb.SEEDING, remote=remote)
        if endpoints and not self._role.is_standby:
            context.log.warn("--standby-of is ignored, because this cluster has been promoted")

    # Starting, restarting and cancelling the standby's jobs.

    def _wanted_jobs(self) -> dict[_JobKey, _Job]:
        context = self.context
        monitor = self.monitor
        state = self._role.state
        wanted: dict[_JobKey, _Job] = {}
        if state.phase != pb.PRIMARY:
            wanted[_JobKey("poll", state.session, 0)] = self._poll
        if not context.replica.is_ready_leader:
            return wanted

        def add(name: str, job: _Job, generation: int = state.session) -> None:
            wanted[_JobKey(name, generation, context.replica.raw.term)] = job

        if state.phase == pb.SEEDING:
            add("seed", partial(stage_snapshot, context, monitor))
        if state.phase == pb.INSTALLING:
            add("install", partial(install_snapshot, context))
        if state.phase in (pb.FOLLOWING, pb.PROMOTING):
            add("watch", EventFollower(context, monitor).run)
            add("auth", self._copy_permissions)
        if state.phase == pb.FOLLOWING:
            add("passwords", self._copy_passwords)
            if context.credentials.copy_records is not None:
                add("certificates", self._copy_certificates)
            add("leases and compactions", self._copy_metadata)
            add("verification", PeriodicVerifier(context, monitor).run)
        if state.phase == pb.PROMOTING:
            add("promotion", partial(promote, context, monitor), state.version)
            abort = self._abort_after_timeout if state.timeout_ms else self._abort_after_failures
            add("timeout", abort, state.version)
        if state.unchecked_leases_index:
            add("lease check", partial(check_deferred_leases, context, monitor))
        if index := state.inherited_leases_index:
            add("inherited leases", partial(hold_inherited_leases, context, monitor), index)
        if state.phase == pb.PRIMARY and state.must_reverse:
            add("role reversal", partial(reverse_roles, context, monitor))
        if state.must_fence:
            add(_FENCE_JOB, FormerSourceFencer(context, monitor.endpoints).run)
        return wanted

    def _reconcile(self) -> None:
        """Starts and cancels jobs to match the cluster's role and this member's leadership."""
        context = self.context
        state = self._role.state
        if not state.version:
            return
        if state.phase != self._logged_phase:
            self._logged_phase = state.phase
            write = context.log.error if state.phase == pb.STOPPED else context.log.info
            write(
                "the cluster's standby phase has changed",
                phase=pb.Phase.Name(state.phase),
                revision=context.keyspace.revision,
                reason=state.reason,
            )
        if state.must_fence != self._logged_must_fence:
            self._logged_must_fence = state.must_fence
            if not state.must_fence:
                context.log.info("stopped trying to fence the former source", reason=state.reason)
        wanted = self._wanted_jobs() if self._is_running else {}
        for key in [key for key in self._tasks if key not in wanted]:
            self._tasks.pop(key).cancel()
            self._problems.pop(key.name, None)
        for key, job in wanted.items():
            if key not in self._tasks:
                self._tasks[key] = asyncio.create_task(self._repeat(key.name, job))
        if not wanted:
            self.monitor.close()
        context.wake()

    async def _repeat(self, name: str, job: _Job) -> None:
        """Runs a job again and again until it is cancelled, with a backoff after failures."""
        backoff = Backoff(_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S)
        started_at = self._now()

        def pause_after(error: Exception | None) -> float:
            nonlocal started_at
            failure = "" if error is None else self._report_failure(name, error)
            is_urgent = self._role.state.phase == pb.PROMOTING
            if not failure or is_urgent or self._now() - started_at > _PROBLEM_TTL_S:
                backoff.reset()
            wait_s = next(backoff)
            started_at = self._now() + wait_s
            if failure:
                until = started_at + _PROBLEM_TTL_S if name == "watch" else float("inf")
                self._problems[name] = failure, until
            else:
                self._problems.pop(name, None)
            return wait_s

        await repeat(partial(self._run_once, job), pause_after)

    def _report_failure(self, name: str, error: Exception) -> str:
        """Reports a job's error unless it is known, and returns its text; "" if it is harmless."""
        context = self.context
        if isinstance(error, StaleStateError):
            return ""
        if isinstance(error, BackendError):
            context.keyspace.report_read_error(error)
            failure = str(error)
        elif isinstance(error, EXPECTED_ERRORS):
            failure = explain(error)
        else:
            message = f"the standby's {name} job has failed"
            asyncio.get_running_loop().call_exception_handler(
                {"message": message, "exception": error}
            )
            failure = f"internal error: {error!r}"
        if self._problems.get(name, ("",))[0] != failure:
            context.log.warn("a standby job has failed; retrying", job=name, error=failure)
        return failure

    async def _run_once(self, job: _Job) -> None:
        """Runs a job, and commits the transition that a conflict or a failed switchover
        requires.
        """
        context = self.context
        session = self._role.state.session
        try:
            await job()
        except (HistoryConflictError, SwitchoverError) as error:
            state = context.state()
            if state.session != session or not context.replica.is_leader:
                raise
            if isinstance(error, SwitchoverError):
                await self.abort(state, str(error))
            elif state.phase in (pb.SEEDING, pb.FOLLOWING, pb.PROMOTING):
                await context.transition(state, pb.STOPPED, reason=str(error))
            elif state.must_reverse:
                await context.transition(state, pb.PRIMARY, must_reverse=False, reason=str(error))
            else:
                raise

    async def abort(self, state: pb.State, reason: str) -> None:
        """Commits the end of the switchover that `state` is in, if any. Raises StandbyError."""
        if state.phase == pb.PROMOTING:
            reason = f"the promotion was aborted: {reason}"
            await self.context.transition(state, pb.FOLLOWING, reason=reason)

    # The periodic jobs. Each call runs once, and then waits for its interval.

    async def _poll(self) -> None:
        context = self.context
        source = await self.monitor.observe()
        with self.monitor.writing_to(source.member):
            await disarm_aborted_fences(context, source)
        self._problems.pop("poll", None)
        version = context.role.state.version
        await context.wait_until(
            lambda: context.role.state.version != version or self.monitor.member is None,
            POLL_INTERVAL_S,
        )

    async def _copy_permissions(self) -> None:
        context = self.context
        monitor = self.monitor

        def is_due() -> bool:
            return monitor.is_auth_outdated and not needs_passwords_first(context, monitor)

        if await context.wait_until(is_due, POLL_INTERVAL_S):
            state = context.state()
            source = await observe_trusted_source(context, monitor)
            if is_due():
                with self._permissions_breaker.attempt():
                    await copy_permissions(context, state, source)

    async def _copy_passwords(self) -> None:
        # Auth changes often come in a series. Wait, so that one snapshot download covers several.
        await asyncio.sleep(POLL_INTERVAL_S)
        is_outdated = self._role.state.outdated_passwords_revision
        if is_outdated or needs_passwords_first(self.context, self.monitor):
            started_at = self._now()
            await copy_passwords(self.context, self.monitor)
            self._problems.pop("passwords", None)
            await asyncio.sleep(_PAUSE_PER_BUSY_S * (self._now() - started_at))

    async def _copy_certificates(self) -> None:
        await asyncio.sleep(POLL_INTERVAL_S)
        source = self.monitor.latest
        if source is not None and source.member is self.monitor.member:
            await copy_certificates(self.context, source)

    async def _copy_metadata(self) -> None:
        context = self.context
        state = self.context.state()
        source = await self.monitor.observe(with_auth=False)
        started_at = self._now()
        if state.phase == pb.FOLLOWING:
            known = context.applied.lessor.ids()
            count = min(len(known), _RECHECKED_LEASES_PER_POLL)
            rechecked = context.environment.random.sample(known, count)
            with self._metadata_breaker.attempt():
                await copy_leases(context, state, source.member, rechecked)
                await copy_compaction(context, source.member)
                await self.renewals.read_baselines(source)
            await copy_quotas(context, state, source)
        self._problems.pop("leases and compactions", None)
        # Sleep for a multiple of the time that this round of copying took, so that the source
        # spends only a small fraction of its time on the standby's requests.
        pause_s = _PAUSE_PER_BUSY_S * (self._now() - started_at)
        listing_s = len(context.applied.lessor) / _LISTED_LEASES_PER_S
        await asyncio.sleep(max(POLL_INTERVAL_S, pause_s, listing_s))

    async def _abort_after_timeout(self) -> None:
        state = self.context.state()
        timeout_s = state.timeout_ms / 1000
        await asyncio.sleep(timeout_s)
        cause = f" ({self.problem})" if self.problem else ""
        await self.abort(state, f"it did not finish within {timeout_s:g} s{cause}")

    async def _abort_after_failures(self) -> None:
        """Aborts a promotion that still fails some time after its first failure. Each of its steps
        fails when it makes no progress, so a promotion that is only slow continues.
        """
        state = self.context.state()
        while "promotion" not in self._problems:
            await asyncio.sleep(_MIN_RETRY_DELAY_S)
        await asyncio.sleep(CALL_TIMEOUT_S)
        earlier = self._problems.get("promotion")
        while self._problems.get("promotion") is earlier:
            await asyncio.sleep(_MIN_RETRY_DELAY_S)
        await self.abort(state, f"it kept failing ({self.problem})")

    # Reporting the jobs' problems to `rusd standby status` and `rusd doctor`.

    @property
    def problem(self) -> str:
        """What currently keeps this member's jobs from making progress; "" if nothing does."""
        state = self._role.state
        source = self.monitor.latest
        now = self._now()
        if state.phase == pb.STOPPED:
            return state.reason
        current = {name: text for name, (text, until) in self._problems.items() if until > now}
        if state.must_fence:
            cause = f": {current[_FENCE_JOB]}" if _FENCE_JOB in current else ""
            return f"the former source is not fenced, and accepts writes whenever it runs{cause}"
        if "poll" in current:
            return current["poll"]
        if self._role.is_standby and source and (reason := why_not_primary(state, source)):
            return reason
        return "; ".join(f"{name}: {text}" for name, text in current.items())

    def findings(self) -> Iterator[Finding]:
        """Yields this member's standby problems, for `rusd doctor`. Its `alarms` check reports a
        fence.
        """
        role = self._role
        state = self._role.state
        for path in previous_copies(self.context) if state.version else ():
            message = f"the standby has been reseeded, and its previous copy is in {path}"
            yield Problem.STANDBY_PREVIOUS_COPY.found(message, subject=path)
        if status := self.availability.missing_protection:
            cause, _, advice = status.message.removeprefix("rusd: ").partition(": ")
            message = f"no client is served: {cause}"
            yield Problem.STANDBY_UNPROTECTED.found(message, advice=advice.capitalize())
        if state.phase == pb.STOPPED:
            message = f"the standby has stopped following: {state.reason}"
            machine = machine_dir(self.context.config.pki_dir)
            yield Problem.STANDBY_STOPPED.found(message, machine=machine)
        elif state.must_fence:
            yield Problem.OLD_PRIMARY_UNFENCED.found(self.problem)
        elif text := self.problem:
            is_cut_off = role.is_standby and role.has_complete_copy and self.monitor.member is None
            problem = (
                Problem.STANDBY_SOURCE_UNREACHABLE if is_cut_off else Problem.STANDBY_JOB_FAILS
            )
            yield problem.found(text)
        elif not role.has_complete_copy:
            yield Problem.STANDBY_COPYING.found("the standby is still copying its source")
        elif self.monitor.lag_s > _MAX_HEALTHY_LAG_S:
            message = f"the standby is {self.monitor.lag_s:.0f} s behind its source"
            yield Problem.STANDBY_LAGGING.found(message)
