"""Connects continuous backup to a member."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rusd.api.rpc import Rpc
from rusd.config import Config
from rusd.diagnosis.findings import Finding
from rusd.extensions.archive.archiver import Archiver, import_leader_modules, load_keyring
from rusd.extensions.archive.clock import CommitTimes
from rusd.extensions.archive.context import ArchiveContext, ArchiveCounters, StoreOpener
from rusd.extensions.archive.limits import ARCHIVE_LIMITS, ArchiveLimits
from rusd.extensions.archive.metrics import archive_families
from rusd.extensions.archive.objectstore import connect
from rusd.extensions.archive.query_client import QueryClient
from rusd.extensions.archive.service import ArchiveQueryService
from rusd.maintenance.setting_table import NO_ARCHIVE
from rusd.node.environment import Environment
from rusd.pb.overview_pb2 import Report
from rusd.runtime.log import Logger
from rusd.runtime.metric_family import MetricFamily
from rusd.server.extension import ClientApi, Extension, Node, ReplicatedState

if TYPE_CHECKING:
    from rusd.extensions.archive.witness import BootstrapWitness

_THREADS: Final = 8
"""The size of the archive's thread pool. Uploads, checks, retention and a base backup may all be
blocked on the object store at once, and compression must still run.
"""


class ArchiveExtension(Extension):
    """Writes the cluster's archive, if it has one, and serves reads of past revisions from it."""

    def __init__(
        self,
        config: Config,
        log: Logger,
        open_store: StoreOpener = connect.open_store,
        limits: ArchiveLimits = ARCHIVE_LIMITS,
    ) -> None:
        super().__init__(config, log)
        self._open_store = open_store
        self._limits = limits
        self._witness: BootstrapWitness | None = None
        self._keyring = load_keyring(config)
        if self._keyring is not None:
            # Import the archive writer now instead of at first use, because an upgrade may replace
            # its files on disk. If the import fails, the archiver retries it and logs the error.
            with suppress(ImportError):
                import_leader_modules()

    async def check_bootstrap(self, environment: Environment) -> str:
        url = self.config.archive_url
        # An empty standby serves nothing until it has copied its source.
        if url in ("", NO_ARCHIVE) or self.config.standby_of:
            return ""
        from rusd.extensions.archive.witness import BootstrapWitness

        self._witness = self._witness or BootstrapWitness(url, self._open_store, self.log)
        return await self._witness.reason_to_wait(environment)

    def attach(self, state: ReplicatedState, node: Node, environment: Environment) -> None:
        config = self.config
        context = ArchiveContext(
            keyspace=state.keyspace,
            lessor=state.lessor,
            membership=state.membership,
            auth_store=state.auth_store,
            role=state.role,
            replicated_state=state.archive,
            cluster_settings=node.settings,
            credentials=node.credentials,
            feature_level=state.feature_level,
            alarms=state.alarms,
            engine=state.engine,
            peers=node.peers,
            proposer=node.proposer,
            replica=node.replica,
            reads=node.read_index,
            commit_times=CommitTimes(state.keyspace, environment.now),
            environment=environment,
            open_store=self._open_store,
            limits=self._limits,
            threads=environment.create_executor(_THREADS, "archive"),
            temporary_dir=Path(config.data_dir, "member", "archive"),
            spool_limit_bytes=config.archive_spool,
            key_file=config.archive_key_file,
            counters=ArchiveCounters(),
            remediation_log=node.remediation_log,
            log=self.log,
        )
        self.archiver = Archiver(config, self._keyring, context, node.leadership)

    def serve(self, api: ClientApi) -> Sequence[Rpc]:
        queries = QueryClient(self.archiver, self.config.archive_key_file)
        self._service = ArchiveQueryService(api, queries)
        return self._service.rpcs()

    def metrics(self) -> Sequence[MetricFamily]:
        return archive_families(self.archiver)

    def start(self) -> None:
        self.archiver.start()

    async def wait_until_ready(self) -> None:
        await self.archiver.wait_until_compared()

    def findings(self) -> Iterable[Finding]:
        return self.archiver.findings()

    def report(self, into: Report) -> None:
        if (status := self.archiver.report()) is not None:
            into.archive.CopyFrom(status)

    async def drain(self) -> None:
        await self.archiver.stop()

    async def stop(self) -> None:
        self._service.stop()
        await self.archiver.cancel()
