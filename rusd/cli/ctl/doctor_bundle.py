"""`rusd doctor --bundle`: collects what a bug report needs from each member into one file."""

import io
import re
import tarfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from google.protobuf.json_format import MessageToJson

import rusd
from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.connectivity import EndpointUnreachableError, http_get
from rusd.cli.ctl.errors import CommandError, CtlRequestError
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.client.methods import Method
from rusd.diagnosis.findings import display_name
from rusd.diagnosis.local_report import LocalReport
from rusd.diagnosis.views import is_view_of, responder_state
from rusd.pb.overview_pb2 import DiagnosticsRequest, DiagnosticsResponse, MembersResponse
from rusd.runtime.files import atomic_output_file, is_stream
from rusd.runtime.terminal import escape_unprintable
from rusd.runtime.time_format import format_utc_time

_DIAGNOSTICS_METHOD: Final = Method(
    "/rusd.Overview/Diagnostics", DiagnosticsRequest, DiagnosticsResponse, repeatable=True
)
_PAGES: Final = {
    "metrics.txt": "/metrics",
    "health.json": "/health",
    "readyz.txt": "/readyz?verbose",
}
"""The HTTP pages by file name. They need no login, which may be impossible without a quorum."""
_ROOT_DIRECTORY: Final = "rusd-bundle"


@dataclass(slots=True)
class Bundle:
    """The content of a bundle, or of one endpoint's directory in it."""

    files: dict[str, bytes] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    """What could not be collected, each with the reason."""

    def write(self, path: Path, reports: Mapping[str, str]) -> None:
        """Writes the files, `reports` and a summary as a tar.gz file that only its owner can read.
        Raises `CommandError`, and then leaves an existing file as it was.
        """
        now = time.time()
        summary = [
            f"Collected by rusd {rusd.__version__} at {format_utc_time(now)}.",
            *(f"Missing: {each}" for each in self.missing),
        ]
        texts = {"summary.txt": "".join(f"{each}\n" for each in summary), **reports}
        files = {name: text.encode() for name, text in texts.items()} | self.files
        try:
            if is_stream(path):
                raise CommandError(f"cannot write the bundle to {path}: it is not a regular file")
            with atomic_output_file(path) as file, tarfile.open(None, "w:gz", file) as archive:
                for name, content in files.items():
                    entry = tarfile.TarInfo(f"{_ROOT_DIRECTORY}/{name}")
                    entry.size = len(content)
                    entry.mtime = int(now)
                    archive.addfile(entry, io.BytesIO(content))
        except OSError as error:
            raise CommandError(f"cannot write the bundle to {path}: {error.strerror}") from None


def collect_bundle(
    responses: Mapping[str, MembersResponse | str], clients: Mapping[str, CtlClient]
) -> Bundle:
    """Queries all endpoints at once. `responses` has each one's view of the cluster, or error."""
    with ThreadPoolExecutor(len(responses)) as threads:
        parts = list(threads.map(_collect, map(clients.__getitem__, responses), responses.values()))
    return _combine(responses, parts)


def collect_local_bundle(report: LocalReport, settings: GlobalFlags) -> Bundle:
    """Returns the bundle of the member that has made `report`."""
    part = Bundle({"members.json": MessageToJson(report.members).encode()})
    _add_diagnostics(part, report.diagnostics)
    for url in responder_state(report.members).member.clientURLs[:1]:
        _add_pages(part, url, settings)
    return _combine({"": report.members}, [part])


def _combine(responses: Mapping[str, MembersResponse | str], parts: Sequence[Bundle]) -> Bundle:
    bundle = Bundle()
    for number, ((endpoint, view), part) in enumerate(zip(responses.items(), parts, strict=True)):
        name = endpoint if isinstance(view, str) else display_name(responder_state(view).member)
        # A member's name must not become a path outside the unpacked bundle.
        directory = f"{number + 1}-{re.sub('[^A-Za-z0-9.-]+', '_', name)[:64]}"
        bundle.files |= {f"{directory}/{file}": content for file, content in part.files.items()}
        bundle.missing += [f"{name}: {each}" for each in part.missing]
    views = [each for each in responses.values() if not isinstance(each, str)]
    bundle.missing += dict.fromkeys(
        f"{display_name(each.member)}: its log, settings and metrics (it was not reached at "
        f"{', '.join(each.member.clientURLs) or 'any client URL'})"
        for view in views
        for each in view.members
        if not any(is_view_of(other, each.member) for other in views)
    )
    if not views:
        bundle.missing.append("any member that is not in --endpoints (none returned the members)")
    bundle.missing = [escape_unprintable(each) for each in bundle.missing]
    return bundle


def _collect(client: CtlClient, view: MembersResponse | str) -> Bundle:
    part = Bundle()
    if isinstance(view, str):
        part.missing.append(f"its status, log and settings ({view}); try --data-dir")
    else:
        part.files["members.json"] = MessageToJson(view).encode()
        try:
            diagnostics = client.call(_DIAGNOSTICS_METHOD, DiagnosticsRequest())
        except CtlRequestError as error:
            part.missing.append(f"its log and settings ({error.text})")
        else:
            _add_diagnostics(part, diagnostics)
    _add_pages(part, client.settings.endpoints[0], client.settings)
    return part


def _add_diagnostics(part: Bundle, diagnostics: DiagnosticsResponse) -> None:
    part.files["settings.json"] = diagnostics.settings.encode()
    part.files["log.txt"] = diagnostics.log
    if dropped := diagnostics.dropped_log_lines:
        part.missing.append(f"{dropped} older lines of its log (it keeps only the latest)")


def _add_pages(part: Bundle, url: str, settings: GlobalFlags) -> None:
    address = settings.client_options().address(url)
    for file, page in _PAGES.items():
        try:
            status, body = http_get(*address, settings, page)
        except EndpointUnreachableError as error:
            part.missing.append(f"{page} ({error})")
            continue
        # A health check that fails gives its reason with the status 503.
        if status in (200, 503):
            part.files[file] = body
        else:
            part.missing.append(f"{page} (HTTP status {status})")
