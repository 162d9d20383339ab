"""The read barrier's last step on a cluster that is not the primary: confirming the source."""

import asyncio
from contextlib import suppress
from typing import Final

from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import StandbyError
from rusd.extensions.standby.monitor import RemoteMonitor, why_not_primary
from rusd.node.errors import ReadTimeoutError
from rusd.node.linearizable_read import ReadCallback, release_read
from rusd.pb import standby_pb2 as pb
from rusd.runtime.backoff import Backoff
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.alarms import FencedError

RETRY_INTERVAL_S: Final = 0.05
MAX_RETRY_INTERVAL_S: Final = 0.8
"""The first and the longest pause between the attempts to serve a client's call on the source."""


class SourceReads:
    """Holds the reads that `ReadBarrier` passes on, until this member has every write that the
    source acknowledged before they arrived. Waiting reads share one round of calls to the source.
    """

    def __init__(
        self, context: StandbyContext, monitor: RemoteMonitor, *, waits_for_copy: bool = True
    ) -> None:
        """Without `waits_for_copy`, a round only confirms that the source is the primary."""
        self._context = context
        self._monitor = monitor
        self._role = context.role
        self._waits_for_copy = waits_for_copy
        self._queued: list[ReadCallback] = []
        self._rounds = BackgroundTasks()
        self._is_round_running = False

    def stop(self) -> None:
        """Abandons the waiting reads, at shutdown."""
        for task in self._rounds:
            task.cancel()

    def wait(self, done: ReadCallback) -> None:
        """Queues a read that has passed this cluster's own ReadIndex."""
        self._queued.append(done)
        if not self._is_round_running:
            self._is_round_running = True
            self._rounds.start(self._run_rounds())

    async def _run_rounds(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._queued:
                reads = self._queued
                self._queued = []
                error = await self._run_round()
                for done in reads:
                    release_read(loop, done, error)
        finally:
            self._is_round_running = False

    async def _run_round(self) -> Exception | None:
        context = self._context
        role = self._role
        now = context.environment.now
        deadline = now() + context.proposer.limits.request_timeout_s
        backoff = Backoff(RETRY_INTERVAL_S, MAX_RETRY_INTERVAL_S)
        while role.state.phase != pb.STOPPED and now() < deadline:
            if role.is_writable:
                return None
            # A standby may serve linearizable reads once it has confirmed its state with its
            # source. A fenced primary (its writes were stopped, as for a promotion) keeps them
            # waiting, because its standby may have taken over and accepted newer writes.
            with suppress(StandbyError):
                if role.is_standby and await self._confirm_source(deadline - now()):
                    return None
            pause_s = next(backoff) if role.is_standby else RETRY_INTERVAL_S
            await context.wait_until(lambda: role.is_writable, pause_s)
        return FencedError() if role.fences() else ReadTimeoutError()

    async def _confirm_source(self, timeout_s: float) -> bool:
        """Returns whether this member now has the revision, users and roles that the source has."""
        context = self._context
        monitor = self._monitor
        role = self._role
        source = await monitor.observe(with_auth=context.auth_version[1] and self._waits_for_copy)
        if monitor.has_unobserved_login:
            source = await monitor.observe()
        if why_not_primary(role.state, source):
            return False
        if not self._waits_for_copy:
            return True

        def is_copied() -> bool:
            has_revision = context.keyspace.revision >= source.revision
            return has_revision and role.has_complete_copy and not monitor.is_auth_outdated

        await context.wait_until(lambda: is_copied() or role.is_writable, timeout_s)
        return is_copied() and role.state.phase != pb.STOPPED
