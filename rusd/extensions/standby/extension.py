"""Connects the standby to a member."""

from collections.abc import Iterable, Sequence
from importlib import import_module

from rusd.api.errors import status_of
from rusd.api.rpc import Rpc
from rusd.config import Config
from rusd.diagnosis.findings import Finding
from rusd.extensions.standby.commands import StandbyCommands
from rusd.extensions.standby.context import SEED_LIMITS, SeedLimits, StandbyContext
from rusd.extensions.standby.controller import StandbyController
from rusd.extensions.standby.metrics import standby_families
from rusd.extensions.standby.monitor import check_source_before_bootstrap
from rusd.extensions.standby.service import StandbyService
from rusd.node.environment import Environment, configure_grpc
from rusd.pb.overview_pb2 import Report
from rusd.runtime.log import Logger
from rusd.runtime.metric_family import MetricFamily
from rusd.server.extension import ClientApi, Extension, Node, ReplicatedState


class StandbyExtension(Extension):
    """Lets the cluster follow another one, be followed, and switch roles with it."""

    def __init__(self, config: Config, log: Logger, limits: SeedLimits = SEED_LIMITS) -> None:
        super().__init__(config, log)
        self._limits = limits
        if config.standby_of:
            # Import the client modules now instead of at first use. An upgrade may replace their
            # files on disk while this process runs.
            configure_grpc()
            import_module("rusd.client.asyncio_runtime")
            import_module("rusd.client.dialing")
            import_module("rusd.client.server_certificates")

    async def check_bootstrap(self, environment: Environment) -> str:
        if self.config.standby_of:
            await check_source_before_bootstrap(self.config, environment)
        return ""

    def attach(self, state: ReplicatedState, node: Node, environment: Environment) -> None:
        context = StandbyContext(
            config=self.config,
            applied=state,
            proposer=node.proposer,
            replica=node.replica,
            reads=node.read_index,
            peers=node.peers,
            leadership=node.leadership,
            credentials=node.credentials,
            environment=environment,
            seed_limits=self._limits,
            log=self.log,
        )

        def apply_settings(config: Config) -> None:
            context.config = config

        node.settings.follow(apply_settings)
        self.controller = StandbyController(
            context, node.read_barrier, node.lease_renewer, node.headers, status_of
        )
        self._commands = StandbyCommands(self.controller)
        node.register_standby(self.controller.availability, self.controller.leases)

    def serve(self, api: ClientApi) -> Sequence[Rpc]:
        self.controller.availability.on_watches_invalid.append(api.watch.end_streams)
        self._service = StandbyService(self._commands, api.pipeline)
        return self._service.rpcs()

    def metrics(self) -> Sequence[MetricFamily]:
        return standby_families(self.controller)

    def start(self) -> None:
        self.controller.start()

    async def wait_until_ready(self) -> None:
        await self.controller.become_standby()

    def findings(self) -> Iterable[Finding]:
        return self.controller.findings()

    def report(self, into: Report) -> None:
        if (status := self._commands.local_status()).state.version or status.is_fenced:
            into.standby.CopyFrom(status)

    def end_calls(self) -> None:
        self._service.stop()

    async def drain(self) -> None:
        self.controller.stop()

    async def stop(self) -> None:
        self.controller.stop()
