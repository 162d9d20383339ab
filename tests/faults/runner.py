"""Records a scenario's calls, and runs it once for each call and fault."""

import os
import random
import re
import tempfile
import time
import zlib
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import chain, zip_longest
from pathlib import Path
from typing import Final

from rusd.testing.processes import ForkServer, fork_server
from tests.faults.disk import FAULTS, Call, InterposedDisk, build_interposer
from tests.faults.scenarios import SCENARIOS, Scenario
from tests.faults.testbed import Testbed, ViolationError

_FORK_SERVER_PROGRAM: Final = "from tests.faults.fork_server import main; main({})"
_SHOWN_LOG_LINES: Final = 4


@dataclass(frozen=True, slots=True)
class Selection:
    """Which of a scenario's points, the pairs of a call and a fault, to try."""

    seed: int
    only: str = ""
    """A regular expression that a point's name must contain."""
    limit: int | None = None
    seconds: float = float("inf")
    max_violations: int | None = None
    shard: int = 0
    shard_count: int = 1

    def is_in_shard(self, point_name: str) -> bool:
        """Decides by name, because each shard records the calls itself, in a different order."""
        return zlib.crc32(point_name.encode()) % self.shard_count == self.shard


@dataclass(slots=True)
class Report:
    """The outcome of one shard of a scenario."""

    calls: int = 0
    points: int = 0
    tried: int = 0
    unreached: int = 0
    """The tried points whose call did not occur, because threads or timers ran differently."""
    violations: int = 0


def explore(name: str, selection: Selection) -> Report:
    """Runs one scenario, and prints each violation at once.

    It replaces the fork server, so call it in a process of its own.
    """
    scenario = SCENARIOS[name]()
    with ExitStack() as stack:
        # /dev/shm may forbid executable files.
        library = build_interposer(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))).resolve()
        disk = InterposedDisk(home, library)
        # The checkout comes last, because PYTHONPATH may select the compiled build.
        paths = filter(None, (os.environ.get("PYTHONPATH"), str(Path(__file__).parents[2])))
        variables = {**os.environ, **disk.environment, "PYTHONPATH": os.pathsep.join(paths)}
        fork_server(lambda: ForkServer(_FORK_SERVER_PROGRAM, variables))
        bed = Testbed(home, disk, scenario.size, scenario.flags)
        stack.callback(bed.close)
        scenario.prepare(bed)
        bed.save()
        return _try_points(name, scenario, bed, selection)


def _try_points(name: str, scenario: Scenario, bed: Testbed, selection: Selection) -> Report:
    bed.rewind(None)
    if problem := _run(scenario, bed):
        print(f"{name}: without a fault: {problem}", flush=True)
        return Report(violations=1)
    calls = list(bed.disk.recorded_calls())
    points = _ordered_points(calls, selection.seed)
    points = [point for point in points if selection.is_in_shard(_name_of(*point))]
    report = Report(len(calls), len(points))
    selected = [point for point in points if re.search(selection.only, _name_of(*point))]
    deadline = time.monotonic() + selection.seconds
    for call, fault in selected[: selection.limit]:
        if time.monotonic() > deadline or report.violations == selection.max_violations:
            break
        bed.rewind((call, FAULTS[fault]))
        if problem := _run(scenario, bed):
            print(f"{name}: {_name_of(call, fault)}: {problem}", flush=True)
            report.violations += 1
        report.tried += 1
        report.unreached += not bed.disk.has_fired
    return report


def _ordered_points(calls: Iterable[Call], seed: int) -> list[tuple[Call, str]]:
    """Shuffles all points so that a sample is diverse: a call is repeated with the same fault only
    after all others have been tried.
    """
    points = [(call, name) for call in calls for name in FAULTS if call.name in FAULTS[name].calls]
    points.sort(key=lambda point: random.Random(f"{seed} {_name_of(*point)}").random())
    groups = defaultdict(list)
    for call, fault in points:
        groups[call.name, call.path, fault].append((call, fault))
    return list(filter(None, chain.from_iterable(zip_longest(*groups.values()))))


def _name_of(call: Call, fault: str) -> str:
    return f"{fault} at {call.name} {call.path} #{call.number}"


def _run(scenario: Scenario, bed: Testbed) -> str:
    """Returns the violation with the victim's last warnings, or "" if there is none."""
    try:
        scenario.set_up(bed)
        bed.begin_faults()
        scenario.act(bed)
        bed.crash()
        scenario.recover(bed)
        scenario.check_diagnosis(bed)
    except ViolationError as violation:
        lines = [line for line in bed.victim.log.splitlines() if '"level":"info"' not in line]
        return "\n    ".join((str(violation), *lines[-_SHOWN_LOG_LINES:]))
    finally:
        bed.close()
    return ""
