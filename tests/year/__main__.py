"""Runs seeds of the operator's year in the simulator."""

import sys

from tests.sim.runner import main
from tests.year.mutations import SIMULATION

if __name__ == "__main__":
    sys.exit(main(SIMULATION))
