"""Checks Raft.tla, and the code against it, with TLC: `python -m tests.spec [CHECK or SEED ...]`.

Each model must pass, and each removed guard must yield a counterexample. The traces of simulated
members must be accepted, and rejected after a bug is planted. The environment variable TLA2TOOLS
names a jar to use instead of the pinned one, such as the official tla2tools.jar.
"""

import argparse
import os
import re
import shutil
import sys
from pathlib import Path

from tests.spec.models import MODELS, PROPERTIES, REMOVED_GUARDS, SPECIFICATION
from tests.spec.tlc import find_jar, run_tlc
from tests.spec.trace_checks import TRACE_CHECKS, check_seed
from tests.spec.validation import CheckFailedError


def _check_model(jar: Path, name: str, *, verbose: bool) -> bool:
    """Checks a model or a removed guard, prints the result, and returns whether it is expected."""
    started_at_cpu_s = os.times().children_user
    if guard := REMOVED_GUARDS.get(name):
        configuration = MODELS[guard.model].configuration((guard.violates,))
        output = run_tlc(jar, {"Raft": guard.specification()}, configuration)
        expected = f"Invariant {guard.violates} is violated"
        steps = len(re.findall(r"^State \d+:", output, re.MULTILINE)) - 1
        outcome = f"violates {guard.violates} on {guard.model} in {steps} steps"
    else:
        configuration = MODELS[name].configuration(PROPERTIES)
        output = run_tlc(jar, {"Raft": SPECIFICATION.read_text()}, configuration)
        expected = "Model checking completed. No error has been found"
        outcome = "all properties hold"
    if verbose or expected not in output:
        print(output)
    if expected not in output:
        print(f"FAILED {name}: TLC did not report: {expected}", flush=True)
        return False
    states = re.findall(r"([\d,]+) distinct states found", output)[-1]
    cpu_s = os.times().children_user - started_at_cpu_s
    print(f"passed {name}: {outcome}; {states} states, {cpu_s:.0f} s of CPU time", flush=True)
    return True


def _check_code(jar: Path, name: str) -> bool:
    """Runs a check of traces, prints the result, and returns whether it is expected."""
    started_at_cpu_s = sum(os.times()[:4])
    try:
        outcome = check_seed(int(name), jar) if name.isdecimal() else TRACE_CHECKS[name](jar)
    except CheckFailedError as error:
        print(f"FAILED {name}: {error}", flush=True)
        return False
    cpu_s = sum(os.times()[:4]) - started_at_cpu_s
    print(f"passed {name}: {outcome}; {cpu_s:.0f} s of CPU time", flush=True)
    return True


def _check(jar: Path, name: str, *, verbose: bool) -> bool:
    if name in MODELS or name in REMOVED_GUARDS:
        return _check_model(jar, name, verbose=verbose)
    return _check_code(jar, name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="check only these, and print TLC's output")
    names = parser.parse_args().names
    known = [*MODELS, *REMOVED_GUARDS, *TRACE_CHECKS]
    if unknown := [name for name in names if name not in known and not name.isdecimal()]:
        parser.error(f"there is no check {unknown[0]}; choose from {', '.join(known)}")
    if shutil.which("java") is None:
        sys.exit(
            "TLC needs Java 11 or later, and `java` is not on PATH. Install it, for example with "
            "`apt-get install default-jre-headless` or `brew install openjdk`."
        )
    jar = find_jar()
    failed = [name for name in names or known if not _check(jar, name, verbose=bool(names))]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
