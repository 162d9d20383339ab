"""`make coverage`: the report by package, and a coverage.py plugin that measures killed members.

coverage.py saves its data when a process exits, but tests kill their members, and a member that
stops gracefully ends by signalling itself. The plugin makes `os.kill` save the data first. It
also attributes the lines of a process to the test that has started it.
"""

import json
import os
import signal
import time
from collections import Counter, defaultdict
from pathlib import Path
from types import FrameType
from typing import Any, Final

from coverage import Coverage, CoveragePlugin

CURRENT_TEST_VARIABLE: Final = "RUSD_TEST_CURRENT_FILE"
"""Names a file with the running test's ID. A fork server would keep an outdated variable."""
_SAVE_AND_DIE: Final = signal.SIGXCPU
"""A signal that neither rusd nor the tests use."""
_SAVE_TIMEOUT_S: Final = 5.0
"""A process that is paused or blocked for this long is killed without its data."""
_ENTRY_POINTS: Final = {("__main__", "<module>"), ("rusd.server.run", "run")}
"""The module and the function in which a program starts, and those of a forked member."""
_REPORT_FILE: Final = "report.json"
_real_kill: Final = os.kill


class _StartingTest(CoveragePlugin):
    def dynamic_context(self, frame: FrameType) -> str | None:
        code = frame.f_code
        is_entry_point = (frame.f_globals.get("__name__"), code.co_name) in _ENTRY_POINTS
        if not is_entry_point or "rusd.testing.forkserver" in code.co_names:  # it serves all tests
            return None
        return Path(os.environ[CURRENT_TEST_VARIABLE]).read_text()


def coverage_init(registry: Any, _options: object) -> None:
    """Installs the plugin. coverage.py calls this in every measured process."""
    if "COVERAGE_FILE" not in os.environ:
        return
    if CURRENT_TEST_VARIABLE in os.environ:
        registry.add_dynamic_context(_StartingTest())
    directory = Path(os.environ["COVERAGE_FILE"]).parent

    def unsaved_marker(pid: int) -> Path:
        return directory / f"unsaved-{pid}"

    def kill(pid: int, number: int, /) -> None:
        marker = unsaved_marker(pid)
        if pid == os.getpid():
            if (coverage := Coverage.current()) is not None:
                coverage.save()
            marker.unlink(missing_ok=True)
        elif number == signal.SIGKILL and marker.exists():
            _real_kill(pid, _SAVE_AND_DIE)
            deadline = time.monotonic() + _SAVE_TIMEOUT_S
            while marker.exists() and time.monotonic() < deadline:
                time.sleep(0.01)
            if not marker.exists():
                return
        _real_kill(pid, number)

    os.kill = kill
    signal.signal(_SAVE_AND_DIE, lambda *_: kill(os.getpid(), signal.SIGKILL))
    unsaved_marker(os.getpid()).touch()
    os.register_at_fork(after_in_child=lambda: unsaved_marker(os.getpid()).touch())


def main() -> None:
    """Combines the data of all processes, and prints one row for each package of rusd."""
    data_file = Path(os.environ["COVERAGE_FILE"])
    coverage = Coverage(data_suffix=False)
    coverage.combine()
    coverage.save()
    coverage.json_report(outfile=str(data_file.with_name(_REPORT_FILE)))
    print(f"{'package':20}{'lines':>20}{'branches':>20}")
    for package, (lines, branches) in coverage_by_package(data_file).items():
        print(f"{package:20}{lines:>20}{branches:>20}")
    print(f"By file: coverage report --show-missing --data-file={data_file}")


def coverage_by_package(data_file: Path) -> dict[str, tuple[str, str]]:
    """Returns the covered shares of lines and of branches as text, from the report of `main`."""
    report = json.loads(data_file.with_name(_REPORT_FILE).read_text())
    packages: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for path, file in sorted(report["files"].items()):
        counts = {name: n for name, n in file["summary"].items() if isinstance(n, int)}
        packages["/".join(Path(path).parent.parts[:2])].update(counts)
    packages["total"] = sum(packages.values(), Counter())
    return {
        package: (
            _share(counts["covered_lines"], counts["num_statements"]),
            _share(counts["covered_branches"], counts["num_branches"]),
        )
        for package, counts in packages.items()
    }


def _share(covered: int, total: int) -> str:
    return f"{covered / total:.1%} of {total:,}" if total else "-"


if __name__ == "__main__":
    main()
