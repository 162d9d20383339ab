"""The operations of `rusd standby`: their pre-flight checks, their plans, and starting them.

Any member can serve them. They only commit a transition; the leader's jobs do the rest.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

from google.protobuf.empty_pb2 import Empty

from rusd.client import errors
from rusd.client.errors import StatusError, is_transient
from rusd.client.options import resolve_options
from rusd.diagnosis.problems import Problem, machine_dir
from rusd.extensions.standby.context import STATUS_RPC
from rusd.extensions.standby.controller import StandbyController
from rusd.extensions.standby.errors import (
    EXPECTED_ERRORS,
    HistoryConflictError,
    NoQuorumError,
    RemoteElectionError,
    StaleStateError,
    StandbyError,
)
from rusd.extensions.standby.fence import check_fence, new_fence
from rusd.extensions.standby.forwarding import MAX_SWITCHOVER_S, forwards_writes
from rusd.extensions.standby.limits import check_own_limits
from rusd.extensions.standby.metadata import copy_leases
from rusd.extensions.standby.monitor import POLL_INTERVAL_S, check_history, why_not_primary
from rusd.extensions.standby.promotion import NO_FENCE, check_pause
from rusd.extensions.standby.reads import RETRY_INTERVAL_S
from rusd.extensions.standby.remote import CALL_TIMEOUT_S, Observation, RemoteCluster
from rusd.extensions.standby.users import (
    auth_warnings,
    check_users_for_auth,
    copy_passwords,
    has_same_auth,
)
from rusd.extensions.standby.verify import Verifier
from rusd.mvcc.store.errors import KeyspaceError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.statemachine.revision_bump import (
    BUMP_NOTICE,
    MAX_FIXED_BUMP,
    choose_revision,
    clock_problem,
)

DEFAULT_TIMEOUT_S: Final = 10.0
"""How long a promotion may plan to hold writes without --timeout."""
_MAX_ENDPOINTS: Final = 32
_DEFERRED_LEASES_TIMEOUT_S: Final = 600.0
_SOURCE_ELECTION_TIMEOUT_S: Final = CALL_TIMEOUT_S
"""An election may delay a promotion for as long as a slow response may."""


class StandbyCommands:
    """Serves the Standby service's methods. Each raises `EXPECTED_ERRORS` if it is refused."""

    def __init__(self, controller: StandbyController) -> None:
        self._controller = controller
        self._monitor = controller.monitor
        self._context = controller.context
        self._role = controller.context.role
        STATUS_RPC.serve(self._context.peers, self._serve_peer)

    async def _serve_peer(self, _member: int, _request: Empty) -> pb.StatusResponse:
        return self.local_status()

    def status(self, request: pb.StatusRequest) -> pb.StatusResponse:
        """Returns the cluster's role, and this member's view of the other cluster."""
        status = self.local_status()
        if request.with_quotas:
            status.quotas.extend(x.quota for x in self._context.keyspace.quotas.accounts.values())
        return status

    def local_status(self) -> pb.StatusResponse:
        """Returns the part of `status` that every user may read."""
        context = self._context
        monitor = self._monitor
        auth_revision, auth_enabled = context.auth_version
        member = monitor.member
        state = context.state()
        state.ClearField("source_quotas")
        return pb.StatusResponse(
            state=state,
            incarnation=context.incarnation,
            raft_index=context.replica.raw.commit,
            alarms=[
                rpc.AlarmMember(memberID=member_id, alarm=kind)
                for member_id, kind in context.applied.alarms.active()
            ],
            auth_enabled=auth_enabled,
            auth_revision=auth_revision,
            size=context.applied.engine.size_in_use(),
            is_fenced=bool(self._role.fences()),
            endpoint=member.endpoint if member else "",
            remote_revision=monitor.latest.revision if monitor.latest else 0,
            lag_revisions=monitor.lag_revisions,
            lag_seconds=monitor.lag_s,
            problem=self._controller.problem,
            forwards_writes=self._role.is_standby and forwards_writes(context),
            activity=context.activity,
            limits=context.limits(),
        )

    # Promoting this standby to the primary (`rusd standby promote` and `abort`).

    async def promote(self, request: pb.PromoteRequest) -> pb.PlanResponse:
        """Makes this standby the primary, or with `dry_run` only checks that it can.

        It repeats the checks if an election in the source has interrupted them. Without a timeout,
        it also starts again after an election in this cluster.
        """
        now = self._context.environment.now
        deadline = None
        while True:
            term = self._context.replica.raw.term
            before = self._context.state()
            try:
                return await self._try_promotion(request)
            except (RemoteElectionError, StatusError) as error:
                # Only the pre-flight checks raise these errors, so the promotion has not begun, and
                # can be retried.
                deadline = deadline or now() + _SOURCE_ELECTION_TIMEOUT_S
                if now() > deadline or (isinstance(error, StatusError) and not is_transient(error)):
                    raise
                await asyncio.sleep(POLL_INTERVAL_S)
            except StandbyError as error:
                is_interrupted = isinstance(error, NoQuorumError)
                if self._role.state.aborted_fences != before.aborted_fences:
                    # The promotion was aborted. Retry only if the reason is that the source lacks
                    # the fence (the alarm that stops its writes), as when this cluster's leader
                    # failed before raising it. Any other abort is final, above all an operator's.
                    is_interrupted = self._role.state.reason.endswith(NO_FENCE)
                has_new_term = term != self._context.replica.raw.term
                if request.timeout_ms or not (is_interrupted and has_new_term):
                    raise

    async def _try_promotion(self, request: pb.PromoteRequest) -> pb.PlanResponse:
        context = self._context
        timeout_ms = _timeout_ms(request.timeout_ms)
        state = await self._context.current_state()
        if state.phase == pb.PROMOTING and not request.force:
            # An earlier command's promotion is still running. Wait for its outcome first.
            state = await self._wait_for_outcome(state)
        if not self._role.is_standby:
            if not state.switch_revision or self._role.fences():
                raise StandbyError("this cluster is not a standby")
            await self._wait_for_deferred_leases()
            return pb.PlanResponse(result="This cluster is already the primary.")
        if not self._role.has_complete_copy:
            raise StandbyError("the standby is still copying its source; see `rusd standby status`")
        if request.force:
            return await self._force(state, request)
        plan = await self._check_promotion(state)
        checked_revision = context.keyspace.revision
        ttls: dict[int, int] = {}
        if request.allow_source_clients:
            plan.warnings.append(_SOURCE_CLIENTS_WARNING)
        else:
            await self._catch_up(state, ())
            ttls = await self._controller.renewals.require_no_other_clients()
        if not request.dry_run:
            unread = [x.id for x in context.applied.lessor if x.ttl != ttls.get(x.id)]
            await self._catch_up(state, unread)
        source = await self._catch_up(state, ())
        plan.checks.append(f"Users, roles and {len(context.applied.lessor)} leases are copied.")
        plan.warnings.extend(
            await check_pause(context, source, checked_revision, timeout_ms / 1000)
        )
        if request.dry_run:
            return plan
        await context.transition(
            state,
            pb.PROMOTING,
            fence=new_fence(context, source),
            term=context.replica.raw.term,
            timeout_ms=request.timeout_ms,
            leases_checked_revision=checked_revision,
        )
        state.version += 1
        outcome = await self._wait_for_outcome(state)
        if self._role.is_standby:
            raise StandbyError(f"{outcome.reason}. {await self._confirm_unfenced()}")
        await self._wait_for_deferred_leases()
        plan.result = f"This cluster is the primary since revision {outcome.switch_revision}. " + (
            "The former source is becoming its standby."
            if source.can_be_standby
            else "The former source is fenced: stop it now, and do not disarm its CORRUPT alarm."
        )
        if self._role.state.reason:
            plan.result += f" Note: {self._role.state.reason}."
        return plan

    async def _catch_up(self, state: pb.State, rechecked: Sequence[int]) -> Observation:
        """Copies all that the source has now, so that little is left to do under the fence."""
        context = self._context
        monitor = self._monitor
        source = await monitor.observe()
        if not await context.wait_until(lambda: not monitor.are_passwords_outdated, CALL_TIMEOUT_S):
            # The leader's background job has not copied the source's passwords in time, perhaps
            # because it sleeps after each snapshot download. Copy them here instead.
            await copy_passwords(context, monitor)
        if monitor.are_passwords_outdated:
            raise StandbyError(
                "the source's changed users or roles have not been copied yet;"
                " see `rusd standby status`, and try again"
            )
        await context.wait_for_revision(source.revision, CALL_TIMEOUT_S)
        await copy_leases(context, state, source.member, rechecked)
        return source

    async def _wait_for_deferred_leases(self) -> None:
        if not await self._context.wait_until(
            lambda: not self._role.state.unchecked_leases_index, _DEFERRED_LEASES_TIMEOUT_S
        ):
            raise StandbyError(
                "this cluster is the primary, but is still reading leases from the fenced source;"
                " keep that running, and run this command again"
            )

    async def _wait_for_outcome(self, state: pb.State) -> pb.State:
        """Waits for the transition that ends `state`, and returns the state after it."""
        has_quorum = True
        while not await self._context.wait_until(
            lambda: self._role.state.version > state.version, CALL_TIMEOUT_S
        ):
            try:
                await self._context.current_state()
                has_quorum = True
            except NoQuorumError:
                # Give up only at the second failure in a row, because a single failure may just be
                # an election.
                if not has_quorum:
                    raise StandbyError(
                        "the outcome is unknown, and the source may still be fenced; restore this"
                        " cluster's quorum, and run `rusd standby status`"
                    ) from None
                has_quorum = False
        return self._context.state()

    @property
    def _stopped_remedy(self) -> str:
        machine = machine_dir(self._context.config.pki_dir)
        return Problem.STANDBY_STOPPED.found(machine=machine).remedy

    async def _check_promotion(self, state: pb.State) -> pb.PlanResponse:
        """Runs the pre-flight checks of a planned promotion, and returns its plan."""
        context = self._context
        monitor = self._monitor
        if state.phase == pb.STOPPED:
            raise StandbyError(
                f"the standby has stopped following: {state.reason}. {self._stopped_remedy}"
            )
        if state.phase != pb.FOLLOWING:
            raise StandbyError("the standby is copying a new snapshot; see `rusd standby status`")
        try:
            source = await monitor.observe()
            if reason := why_not_primary(state, source):
                raise StandbyError(reason)
            if source.alarms:
                raise StandbyError("the source has an alarm; run rusd ctl alarm list there")
            warnings = await check_fence(context, source, monitor.endpoints)
            warnings += await check_own_limits(context, source)
            warnings += check_users_for_auth(context)
            verification = await Verifier(context).run(source)
        except HistoryConflictError as error:
            await context.transition(state, pb.STOPPED, reason=str(error))
            raise
        await context.update(state, verification=verification)
        return pb.PlanResponse(
            checks=[
                f"The source at {source.member.endpoint} is the primary, and has no alarms.",
                "This cluster has no alarms, and its members are below their quotas.",
                f"Both clusters have the same data at revision {verification.revision}.",
            ],
            warnings=warnings,
            steps=[
                "Hold this cluster's incoming writes.",
                "Fence the source with a CORRUPT alarm, so that it accepts no more writes.",
                "Copy its last revisions and leases.",
                "Make this cluster the primary, restart every lease's TTL, and release the writes.",
                *(["Make the source this cluster's standby."] if source.can_be_standby else []),
            ],
        )

    async def _force(self, state: pb.State, request: pb.PromoteRequest) -> pb.PlanResponse:
        context = self._context
        monitor = self._monitor
        known = monitor.latest.revision if monitor.latest else 0
        bump = self._choose_bump(request.bump_revision, known)
        fences = context.can_complete_forced_promotion
        warnings = [
            f"Writes after revision {context.keyspace.revision} are lost. The source was last seen"
            f" at revision {known or 'unknown'}.",
            "The source is not fenced yet. If it runs where this cluster cannot reach it, there are"
            " two primaries: make sure that it stays stopped."
            if fences
            else "The upgrade of this cluster is not finalized, so the source is never fenced, and"
            " its JWTs stay valid here. Run `rusd upgrade finalize` first, or keep it stopped.",
        ]
        if not request.bump_revision:
            warnings.append(BUMP_NOTICE)
        if state.phase == pb.STOPPED:
            warnings.append(f"The standby has stopped following: {state.reason}.")
        elif monitor.member is not None:
            warnings.append(
                f"THE SOURCE IS RESPONDING{', AND WILL STOP ACCEPTING WRITES' if fences else ''}."
                " Without --force, nothing would be lost."
            )
        warnings += auth_warnings(context)
        if context.applied.alarms.active():
            warnings.append("This cluster has an alarm, and will reject writes; run `rusd doctor`.")
        if monitor.are_passwords_outdated:
            warnings.append("The source's latest changes to users or passwords were not copied.")
        plan = pb.PlanResponse(
            warnings=warnings,
            steps=[
                "Bump the revision and compact the history, so that clients reload their caches.",
                "Make this cluster the primary, and restart every lease's TTL.",
                *(["Fence the source as soon as it responds."] if fences else []),
            ],
        )
        if not request.dry_run:
            await context.transition(
                state,
                pb.PRIMARY,
                bump=bump,
                switch_revision=context.keyspace.revision,
                reason="the promotion was forced",
                must_fence=fences,
                fence=new_fence(context, None) if fences else state.fence,
            )
            plan.result = f"This cluster is the primary, at revision {context.keyspace.revision}."
            if fences:
                plan.result += (
                    " It keeps trying to fence the former source, until that succeeds or you run"
                    " `rusd standby abort`."
                )
        return plan

    def _choose_bump(self, requested: int, known: int) -> int:
        """Returns how far a forced promotion raises the revision. `requested` is --bump-revision,
        or 0. `known` is the source's last known revision.
        """
        environment = self._context.environment
        revision = self._context.keyspace.revision
        bump = requested
        if not requested:
            unix_time = environment.time()
            if problem := clock_problem(unix_time, environment.release_time):
                raise StandbyError(f"{problem}. Set the clock, or pass --bump-revision=N")
            bump = choose_revision(max(known, revision), unix_time) - revision
        if not max(0, known - revision) < bump <= MAX_FIXED_BUMP:
            raise StandbyError(
                f"the revision bump must exceed the lag, and be at most 2^60: {bump}"
            )
        return bump

    async def abort(self, _: pb.AbortRequest) -> pb.PlanResponse:
        """Ends a promotion that is in progress, or the attempts to fence after a forced one."""
        while True:
            state = await self._context.current_state()
            with suppress(StaleStateError):
                await self._controller.abort(state, "the operator requested it")
                if state.must_fence:
                    reason = "the promotion was forced, and the operator has ended the fencing"
                    await self._context.transition(
                        state, pb.PRIMARY, must_fence=False, reason=reason
                    )
                break
        outcome = "No switchover is in progress."
        if state.phase == pb.PROMOTING:
            outcome = "The promotion is aborted."
        elif state.must_fence:
            outcome = "The former source will not be fenced: make sure that it stays stopped."
        if not self._role.is_standby:
            return pb.PlanResponse(result=f"{outcome} This cluster is the primary.")
        return pb.PlanResponse(result=f"{outcome} {await self._confirm_unfenced()}")

    async def _confirm_unfenced(self) -> str:
        """Waits for the fences of aborted attempts to be disarmed, and describes the result."""
        with suppress(*EXPECTED_ERRORS):
            async with asyncio.timeout(CALL_TIMEOUT_S):
                aborted = set(self._role.state.aborted_fences)
                while aborted.intersection((await self._monitor.observe()).corrupt_alarms):
                    await asyncio.sleep(RETRY_INTERVAL_S)
                return "This cluster is a standby, and has no fence on its source."
        return "This cluster is a standby. It disarms its fence as soon as it reaches the source."

    # Changing the cluster that this one follows (`rusd standby follow`).

    async def follow(self, request: pb.FollowRequest) -> pb.PlanResponse:
        """Makes this cluster follow `request.remote`, which must continue its history."""
        state = await self._context.current_state()
        endpoints = _validate_endpoints(request.remote.endpoints)
        if request.fence:
            await self._follow_promoted_standby(state, request)
        else:
            await self._change_source(state, endpoints)
        return pb.PlanResponse(result=f"This cluster follows {','.join(endpoints)}.")

    async def _follow_promoted_standby(self, state: pb.State, request: pb.FollowRequest) -> None:
        if state.fence == request.fence:
            # The fence ID is unique to one promotion attempt. This cluster has already accepted a
            # request with this ID, so this one is a retry, and nothing is left to do.
            return
        if request.fence not in self._role.fences():
            raise StandbyError("its fence was disarmed, so it may have accepted writes")
        if request.revision != self._context.keyspace.revision:
            raise StandbyError(f"it has accepted writes after revision {request.revision}")
        await self._context.transition(
            state,
            pb.FOLLOWING,
            revision=request.revision,
            remote=request.remote,
            fence=request.fence,
            has_copy=True,
            forwards_writes=True,
            must_reverse=False,
            must_fence=False,
            switch_revision=request.revision,
            verification=None,
        )

    async def _change_source(self, state: pb.State, endpoints: Sequence[str]) -> None:
        context = self._context
        if state.phase not in (pb.FOLLOWING, pb.STOPPED, pb.SEEDING) or not state.has_copy:
            raise StandbyError(
                "only a standby with a complete copy can change its source; a primary becomes a"
                " standby when its own standby is promoted"
            )
        revision = context.keyspace.revision
        with closing(RemoteCluster(endpoints, context.config, context.environment)) as cluster:
            source = await cluster.observe(check=partial(check_history, pb.State(), revision))
            if reason := why_not_primary(state, source):
                raise StandbyError(reason)
            if state.phase != pb.STOPPED and not _is_same_cluster(state.remote, source):
                await self._require_source_is_not_primary(state)
            if source.auth_version is None or source.auth_version < context.auth_version:
                raise StandbyError("that cluster has older users and roles than this one")
            if source.auth_version == context.auth_version and not await has_same_auth(
                context.applied.auth_store, source.member
            ):
                raise StandbyError("that cluster has other users or roles than this one")
            try:
                await Verifier(context).compare_keys(source)
            except (StatusError, KeyspaceError) as error:
                if isinstance(error, StatusError) and error.details != errors.COMPACTED:
                    raise
                # The revision to compare is compacted, so the keys cannot show that the new
                # endpoints have this standby's history. Copying a new snapshot from them would
                # check only the history that compaction has left, which is too little to trust a
                # different cluster. So accept the endpoints only if they belong to the same source
                # cluster as before (`check_history`), and this standby has not stopped following
                # that cluster.
                if state.phase == pb.STOPPED:
                    raise StandbyError(
                        f"revision {revision} is compacted, so the histories cannot be compared."
                        f" {self._stopped_remedy}"
                    ) from None
                check_history(state, revision, source)
        await context.transition(
            state,
            pb.FOLLOWING,
            remote=source.identify(pb.Remote(endpoints=endpoints)),
            verification=pb.Verification(raft_index=source.raft_index),
        )

    async def _require_source_is_not_primary(self, state: pb.State) -> None:
        """Raises StandbyError if the current source accepts writes. A promotion would not fence it
        after a change of source.
        """
        try:
            current = await self._monitor.observe()
        except StandbyError:
            return
        if not why_not_primary(state, current):
            raise StandbyError(
                f"the current source at {current.member.endpoint} is still a primary, and that"
                " cluster is another one; stop one of them first"
            )


_SOURCE_CLIENTS_WARNING: Final = (
    "Clients may still renew leases on the source. A fenced etcd lets them keep their locks until"
    " you stop it. If this cluster cannot reach it meanwhile, such a lock gets a second owner."
)


def _is_same_cluster(known: pb.Remote, other: Observation) -> bool:
    return (known.cluster_id, known.incarnation) == (other.cluster_id, other.incarnation)


def _timeout_ms(requested_ms: int) -> int:
    if requested_ms > MAX_SWITCHOVER_S * 1000:
        raise StandbyError(f"the timeout must be at most {MAX_SWITCHOVER_S:g} s")
    return requested_ms or int(DEFAULT_TIMEOUT_S * 1000)


def _validate_endpoints(endpoints: Sequence[str]) -> list[str]:
    if len(endpoints) > _MAX_ENDPOINTS:
        raise StandbyError(f"at most {_MAX_ENDPOINTS} endpoints are allowed")
    try:
        return list(resolve_options(endpoints, {}).endpoints)
    except ValueError as error:
        raise StandbyError(str(error)) from None
