"""Gives `rusd doctor` a member's log and settings, over gRPC or through the data directory."""

import json
import platform
from collections.abc import Awaitable, Callable
from typing import Final

import rusd
from rusd.api.method_permissions import Access
from rusd.api.pipeline import Call, Pipeline, Read
from rusd.api.rpc import Audit, Rpc
from rusd.config import Config
from rusd.diagnosis.local_report import REQUEST_FILE, RESPONSE_FILE, LocalReport
from rusd.maintenance.job import MemberJob, Parts
from rusd.pb.overview_pb2 import DiagnosticsRequest, DiagnosticsResponse, MembersResponse
from rusd.runtime.files import atomic_output_file, exists
from rusd.runtime.log import Logger

_POLL_INTERVAL_S: Final = 1.0


def diagnostics_rpc(config: Config, log: Logger, pipeline: Pipeline) -> Rpc:
    """Returns the Overview.Diagnostics RPC. It needs no quorum, and is for root, because a log has
    keys and names.
    """

    def execute(_call: Call[DiagnosticsRequest]) -> bytes:
        return pipeline.header() + _diagnostics(config, log).SerializeToString()

    read = Read(parse=DiagnosticsRequest.FromString, execute=execute)
    return Rpc("/rusd.Overview/Diagnostics", read, Access.ROOT, Audit.ALL, "overview/diagnostics")


class LocalReportServer(MemberJob):
    """Responds to `rusd doctor --data-dir`. See `rusd.diagnosis.local_report`."""

    def __init__(
        self, parts: Parts, fetch_members: Callable[[], Awaitable[MembersResponse]]
    ) -> None:
        super().__init__(parts)
        self._fetch_members = fetch_members
        self._every(_POLL_INTERVAL_S, self._poll)

    async def _poll(self) -> None:
        request = self._data_dir / REQUEST_FILE
        try:
            if exists(request):
                await self._loop.run_in_executor(None, request.unlink)
                members = await self._fetch_members()
                report = LocalReport(members, _diagnostics(self._config, self._log))
                await self._loop.run_in_executor(None, self._write, report)
        except OSError as error:
            self._throttle.event("warn", request, "failed to respond to `rusd doctor`", error=error)

    def _write(self, report: LocalReport) -> None:
        with atomic_output_file(self._data_dir / RESPONSE_FILE, is_durable=False) as file:
            file.write(report.encode())


def _diagnostics(config: Config, log: Logger) -> DiagnosticsResponse:
    system = platform.uname()
    settings = {
        "rusd-version": rusd.__version__,
        "compiled": rusd.is_compiled(),
        "python": platform.python_version(),
        "system": f"{system.system} {system.release} {system.machine}",
        "flags": config.values_to_log(),
    }
    return DiagnosticsResponse(
        settings=json.dumps(settings, indent=2, default=str),
        log=log.recent_lines.read(),
        dropped_log_lines=log.recent_lines.dropped_count,
    )
