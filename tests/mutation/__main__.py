"""Applies each mutation to a copy of the source, and checks that one of its tests fails.

    python -m tests.mutation [NAME ...]

A control run comes first: all the tests must pass on the unmodified copy. The exit status is 1 if
the control fails or a mutation is not caught.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.mutation.mutations import MUTATIONS
from tests.mutation.runner import run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all mutations")
    names = parser.parse_args().names or list(MUTATIONS)
    if unknown := set(names) - set(MUTATIONS):
        parser.error(f"unknown mutations: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory(prefix="rusd-mutation-") as copy:
        return 0 if run({name: MUTATIONS[name] for name in names}, Path(copy)) else 1


if __name__ == "__main__":
    sys.exit(main())
