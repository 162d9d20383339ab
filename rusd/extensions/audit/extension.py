"""Connects the audit log to a member, and follows the cluster's settings for it."""

import asyncio
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from rusd.api.rpc import Rpc
from rusd.config import Config, ConfigError
from rusd.config.validate import check_audit_log
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.extensions.audit.auditor import Auditor
from rusd.extensions.audit.targets import TargetFinder
from rusd.extensions.audit.writer import AuditWriter, open_audit_sink
from rusd.maintenance.setting_table import AUDIT_LOG, AUDIT_STREAMS
from rusd.node.environment import Environment
from rusd.runtime.files import exists, is_regular_file
from rusd.runtime.log import Logger
from rusd.runtime.metric_family import MetricFamily, counter
from rusd.runtime.tasks import PeriodicTask
from rusd.server.extension import ClientApi, Extension, Node, ReplicatedState
from rusd.statemachine.apply import LeaseDeletion

_REOPEN_INTERVAL_S: Final = 5.0
_RETIREMENT_DELAY_S: Final = 60.0
"""How long a replaced output stays open, for the outcomes of the calls that began before."""


class AuditExtension(Extension):
    """Records calls in the output that the setting `audit-log` names. Without one, it sees no call.

    A member that cannot open the cluster's output keeps serving, keeps its previous output, and
    reports the problem. Otherwise one wrong path could stop all members, with no way to undo it.
    """

    def __init__(self, config: Config, log: Logger, writer: AuditWriter | None = None) -> None:
        """`writer` replaces the one for `--audit-log`."""
        super().__init__(config, log)
        self._writer = writer
        self._output = config.audit_log
        """The output that `_writer` has opened."""
        self._auditor: Auditor | None = None
        self._retired: list[tuple[Auditor | None, AuditWriter | None]] = []
        self._retired_dropped_lines = 0
        self._is_observing_leases = False
        self._failure = ""
        self._retry = PeriodicTask(_REOPEN_INTERVAL_S, self._reopen)
        if writer is None and config.audit_log:
            try:
                self._writer = self._open(config.audit_log)
            except OSError as error:
                # After its first start, a machine from `rusd init` follows the cluster's setting,
                # which may have replaced this flag long ago.
                if not (config.pki_dir and exists(Path(config.data_dir, "member"))):
                    reason = f"open {error.filename}: {error.strerror}"
                    raise ConfigError(f"--audit-log: {reason}") from None
                self._output = ""

    def attach(self, state: ReplicatedState, node: Node, _environment: Environment) -> None:
        self._state = state
        self._settings = node.settings
        node.settings.validators[AUDIT_LOG] = self._validate

    def serve(self, api: ClientApi) -> Sequence[Rpc]:
        self._api = api
        self._settings.follow(self._configure)
        return ()

    def metrics(self) -> Sequence[MetricFamily]:
        return [
            counter(
                "rusd_audit_log_dropped_lines_total",
                "Audit log lines that were lost because the output was too slow or failed.",
                lambda: (
                    self._retired_dropped_lines
                    + (0 if self._writer is None else self._writer.dropped_lines)
                ),
            )
        ]

    def findings(self) -> Iterator[Finding]:
        if self._failure:
            effect = f"it still writes to {self._output}" if self._output else "it audits nothing"
            yield Problem.AUDIT_LOG_UNUSABLE.found(
                f"it cannot use the cluster's audit-log ({self._failure}), so {effect}"
            )

    async def stop(self) -> None:
        self._retry.stop()

    def close(self) -> None:
        for auditor, writer in (*self._retired, (self._auditor, self._writer)):
            if auditor is not None:
                auditor.close()
            if writer is not None:
                writer.close()
        self._retired.clear()

    def _open(self, output: str) -> AuditWriter:
        config = self.config
        rotation = config.log_rotation_config_json if config.enable_log_rotation else None
        return AuditWriter(open_audit_sink(output, rotation), self.log)

    async def _validate(self, output: str) -> None:
        is_file = output not in ("", *AUDIT_STREAMS)
        # Safety: without authentication any client may call this, and could otherwise create a
        # file that the machine executes, with keys of the client's choice in it.
        if is_file and not self._state.auth_store.enabled and not output.endswith(".log"):
            raise ValueError("while authentication is off, the file's name must end with .log")
        if output and output != self._output:
            self._open_setting(output).begin_closing()

    def _open_setting(self, output: str) -> AuditWriter:
        """Opens an output that the cluster has chosen. Raises ValueError."""
        try:
            if output != self.config.audit_log:
                _check_output(self.config, output)
            if output not in AUDIT_STREAMS:
                Path(os.path.realpath(output)).parent.mkdir(0o755, parents=True, exist_ok=True)
            return self._open(output)
        except OSError as error:
            raise ValueError(f"open {error.filename or output}: {error.strerror}") from None

    def _reopen(self) -> None:
        self._configure(self._settings.config)

    def _configure(self, config: Config) -> None:
        previous_writer = self._writer
        previous_failure = self._failure
        self._failure = ""
        self._retry.stop()
        if config.audit_log != self._output:
            try:
                self._writer = self._open_setting(config.audit_log) if config.audit_log else None
                self._output = config.audit_log
            except ValueError as error:
                self._failure = str(error)
                self._retry.start()
                if self._failure != previous_failure:
                    self.log.error("cannot use the cluster's audit log", reason=self._failure)
        self._retire(self._auditor, None if previous_writer is self._writer else previous_writer)
        self._auditor = None
        api = self._api
        api.dispatcher.auditor = None
        if self._writer is not None:
            prefixes = [os.fsencode(prefix) for prefix in config.audit_log_prefixes]
            finder = TargetFinder(prefixes, config.max_txn_ops, self._state.auth_store)
            self._auditor = Auditor(self._writer, finder, api.authenticator, api.rpcs, self.log)
            api.dispatcher.auditor = self._auditor.audit_calls
            if not self._is_observing_leases:
                self._is_observing_leases = True
                self._state.observe_lease_deletions(self._record_lease_deletion)

    def _retire(self, auditor: Auditor | None, writer: AuditWriter | None) -> None:
        def close() -> None:
            if (auditor, writer) in self._retired:
                self._retired.remove((auditor, writer))
                if writer is not None:
                    writer.begin_closing()

        if auditor is not None:
            auditor.detach()
        if writer is not None:
            self._retired_dropped_lines += writer.dropped_lines
        if auditor is not None or writer is not None:
            self._retired.append((auditor, writer))
            asyncio.get_running_loop().call_later(_RETIREMENT_DELAY_S, close)

    def _record_lease_deletion(self, deletion: LeaseDeletion) -> None:
        if self._auditor is not None:
            self._auditor.record_lease_deletion(deletion)


def _check_output(config: Config, output: str) -> None:
    """Raises ValueError if audit lines in `output` would damage other data, and OSError."""
    try:
        check_audit_log(config._replace(audit_log=output))
    except ConfigError:
        raise ValueError(f"{output} is also one of the member's --log-outputs") from None
    if output in AUDIT_STREAMS:
        return
    path = Path(os.path.realpath(output))
    for directory in (os.path.join(config.data_dir, "member"), config.wal_dir, config.pki_dir):
        # Safety: every member appends to this path, so a mistake could corrupt all copies.
        if directory and path.is_relative_to(os.path.realpath(directory)):
            raise ValueError(f"{output} is among the member's own files in {directory}")
    if is_regular_file(path):
        with path.open("rb") as file:
            # Safety: the same holds for a file with other content, such as the configuration.
            if file.read(2) not in (b"", b'{"'):
                raise ValueError(f"{output} exists, and is not a log")
