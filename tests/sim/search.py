"""Checks the pinned seeds of `scenarios.py`, and finds new ones where they are outdated.

python -m tests.sim.search                   # all scenarios
python -m tests.sim.search full-disk         # only this one
python -m tests.sim.search --rate 10 ...     # how many of ten seeds expose each mutation
"""

import argparse
import sys
from itertools import chain

from tests.sim.mutations import MUTATIONS, SIMULATION
from tests.sim.runner import find_violation
from tests.sim.scenarios import SCENARIOS, SEEDS

_MAX_SEEDS = 100


def _find_seeds(scenario: str, mutations: list[str]) -> tuple[int, ...]:
    """Returns seeds that expose all the mutations and pass without them. Prefers pinned seeds."""
    found: list[int] = []
    for mutation in mutations:
        for seed in dict.fromkeys(chain(found, SEEDS.get(scenario, ()), range(_MAX_SEEDS))):
            if find_violation(SIMULATION, scenario, seed, mutation) is not None:
                break
        else:
            sys.exit(f"no seed below {_MAX_SEEDS} exposes {mutation}: tune {scenario}")
        if seed not in found:
            if violation := find_violation(SIMULATION, scenario, seed):
                replay = f"python -m tests.sim --scenario {scenario} --seed {seed}"
                sys.exit(f"unmodified code fails: {violation}\nreplay it: {replay}")
            found.append(seed)
    return tuple(sorted(found))


def main() -> int:
    """Prints the rows of `SEEDS`. Returns 1 if any of them has to be updated."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.search")
    parser.add_argument("scenarios", nargs="*", default=list(SCENARIOS), metavar="SCENARIO")
    parser.add_argument("--rate", type=int, metavar="N", help="list all exposing seeds below N")
    options = parser.parse_args()
    status = 0
    for scenario in options.scenarios:
        if scenario not in SCENARIOS:
            parser.error(f"unknown scenario {scenario}; choose from {', '.join(SCENARIOS)}")
        mutations = [name for name, each in MUTATIONS.items() if each.scenario == scenario]
        if options.rate:
            for name in mutations:
                tried = range(options.rate)
                hits = [seed for seed in tried if find_violation(SIMULATION, scenario, seed, name)]
                print(f"{name}: {len(hits)} of {options.rate} seeds: {hits}", flush=True)
            continue
        seeds = _find_seeds(scenario, mutations)
        is_outdated = not set(seeds) <= set(SEEDS.get(scenario, ()))
        status |= is_outdated
        print(f'    "{scenario}": {seeds},' + "  # changed" * is_outdated, flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
