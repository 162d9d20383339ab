"""Assembles one cluster member from its storage, consensus and background jobs.

Each part is built from the finished parts before it. `services.py` adds the client services.

Startup, as driven by `run.py`:

1. `Member.open` locks the data directory, decides whether to resume, bootstrap or join, recovers
   the state machine (`opening.py`), and creates all components.
2. `start` starts the background jobs. The peer listeners open.
3. `wait_until_ready` waits for a leader and for the committed log, and starts the jobs that need
   current data. The client listeners open.

Shutdown, as driven by `Listeners.stop`: `step_down`, `stop_background_jobs`, `drain`, `disconnect`,
`close`. Lease expiry and the extensions run until `drain`, and the compactor until `close`, because
in-flight requests depend on them.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Self

from rusd.config import Config
from rusd.maintenance.conditions import Conditions
from rusd.maintenance.diagnostics import FindingSource
from rusd.membership.local import (
    RestartRequest,
)
from rusd.membership.startup import StartupHooks
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.node.proposer import ProposalLimits
from rusd.runtime.log import Logger
from rusd.runtime.memory_plan import plan_memory
from rusd.server.condition_table import condition_table
from rusd.server.consensus import Consensus
from rusd.server.extension import Extension
from rusd.server.extension_guards import ArchiveGuard, guard_role
from rusd.server.jobs import BackgroundJobs, ListenerParts
from rusd.server.jobs import ShutdownCallbacks as ShutdownCallbacks
from rusd.server.opening import apply_plan, plan_start
from rusd.server.storage import Storage
from rusd.storage.datadir import lock_directory
from rusd.wire.grpc import Status

if TYPE_CHECKING:
    from rusd.tls.dialer import TlsDialer


class Member:
    """One cluster member, which starts and stops its parts in order. Create it with `open`."""

    @classmethod
    async def open(
        cls,
        config: Config,
        log: Logger,
        shutdown_callbacks: ShutdownCallbacks,
        status_of: Callable[[Exception], Status],
        *,
        dial: "TlsDialer | None" = None,
        environment: Environment = REAL_ENVIRONMENT,
        limits: ProposalLimits | None = None,
        hooks: StartupHooks | None = None,
        restart: RestartRequest | None = None,
        extensions: Sequence[Extension] = (),
    ) -> Self:
        """Opens the data directory and returns the member. An empty directory becomes the member
        that the flags describe.

        `status_of` maps a request's error to its gRPC status. `dial` is the dialer for peer TLS.
        `limits` defaults to the values of the flags. `hooks` are used while it waits for peers, and
        `restart` says why the previous run in this process was closed. `extensions` are those
        that `config` names; the caller closes them.

        Raises OSError, CorruptWalError, CorruptDataDirError, BootstrapError, ConfigError or
        RestartError, after closing whatever it has opened.
        """
        hooks = hooks or StartupHooks()
        restart = restart or RestartRequest()
        with ExitStack() as opened:
            opened.callback(os.close, lock_directory(Path(config.data_dir)))
            plan = await plan_start(config, restart, dial, environment, hooks, extensions, log)
            storage, raft_state = apply_plan(config, plan, opened, log)
            peer_environment = plan.environment
            consensus = Consensus(
                config=config,
                storage=storage,
                persisted=raft_state,
                keys=plan.keys,
                limits=limits or _proposal_limits(config),
                status_of=status_of,
                on_failure=shutdown_callbacks.failed,
                environment=peer_environment,
                log=log,
            )
            guard_role(config, storage.role, shutdown_callbacks.failed)
            jobs = BackgroundJobs(
                config, storage, consensus, shutdown_callbacks, peer_environment, log
            )
            if "archive" not in config.extensions:
                extensions = [*extensions, ArchiveGuard(config, log)]
            for extension in extensions:
                extension.attach(storage, consensus, peer_environment)
            return cls(storage, consensus, jobs, extensions, peer_environment, opened)

    def __init__(
        self,
        storage: Storage,
        consensus: Consensus,
        jobs: BackgroundJobs,
        extensions: Sequence[Extension],
        environment: Environment,
        opened: ExitStack,
    ) -> None:
        """The member takes over `opened`, which releases the WAL, the database and the directory
        lock.
        """
        self.storage = storage
        self.consensus = consensus
        self.extensions = extensions
        self.jobs = jobs
        self.environment = environment
        self.is_starting = False
        """Set by the member's owner until it serves clients."""
        table = condition_table(storage, consensus, jobs, lambda: self.is_starting)
        table += [each for extension in extensions for each in extension.conditions()]
        self.conditions = Conditions(table, storage.membership.local_id)
        self.conditions.inform(consensus.leadership)
        self.diagnostics = self._finding_sources()
        """The functions that check this member for problems, whose findings `rusd doctor` and the
        web console show.
        """
        self._exit_stack = opened.pop_all()

    def _finding_sources(self) -> list[FindingSource]:
        return [
            self.conditions.findings,
            *self.jobs.finding_sources(),
            *[extension.findings for extension in self.extensions],
        ]

    def add_listener_jobs(self, listeners: ListenerParts) -> None:
        """Creates the jobs that need the member's listeners. Call it before `start`."""
        self.jobs.list_listener_jobs(listeners, self.consensus)
        # The list is changed in place, because the status service already has it.
        self.diagnostics[:] = self._finding_sources()

    def start(self) -> None:
        """Starts the background jobs. The member does not need a leader yet."""
        self.consensus.lease_expirer.start()
        self.jobs.start()
        for extension in self.extensions:
            extension.start()

    async def wait_until_ready(self) -> None:
        """Waits until the member can serve: it has a leader, has applied the committed log, and has
        published its client URLs.

        Raises HashMismatchWithPeersError if the initial corruption check fails, and DivergedError
        if its log conflicts with the other members'.
        """
        await self.consensus.wait_until_ready()
        for extension in self.extensions:
            await extension.wait_until_ready()
        await self.jobs.start_after_catch_up()

    async def step_down(self) -> None:
        """Begins a graceful shutdown by transferring leadership. See `Consensus.step_down`."""
        await self.consensus.step_down()

    def stop_background_jobs(self) -> None:
        """Stops the background jobs at shutdown. Lease expiry, the extensions and the compactor
        keep running, because in-flight requests depend on them.
        """
        self.jobs.stop()

    async def drain(self, timeout_s: float) -> None:
        """Stops lease expiry, waits up to `timeout_s` for pending proposals, and drains the
        extensions. If this member is still the leader, it first checkpoints the remaining
        lease TTLs.
        """
        self.consensus.lease_expirer.stop()
        await self.consensus.proposer.stop(timeout_s)
        for extension in self.extensions:
            await extension.drain()

    async def disconnect(self) -> None:
        """Stops the extensions and snapshot transfers, and closes all peer connections."""
        for extension in self.extensions:
            await extension.stop()
        await self.consensus.disconnect()

    async def close(self, failed: bool) -> None:
        """Closes the WAL and the database, and releases the data directory.

        If `failed` is true, the database is not flushed first, because it may hold entries that
        could not be written to the WAL.
        """
        await self.jobs.close()
        if not failed:
            await self.storage.flush()
        self.jobs.defragmenter.stop()
        self.storage.stop_threads()
        self._exit_stack.close()


def _proposal_limits(config: Config) -> ProposalLimits:
    return ProposalLimits(
        max_queued_bytes=plan_memory().min_share_bytes,
        # etcd computes its request timeout with the same formula.
        request_timeout_s=5.0 + 2 * config.election_timeout,
        slow_apply_s=config.warning_apply_duration,
        slow_request_s=config.warning_unary_request_duration,
    )
