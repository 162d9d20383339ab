"""`python -m tests.sim.core`: simulates clusters of Raft cores, one seed after another."""

import sys

from tests.sim.core.mutations import SIMULATION
from tests.sim.runner import main

if __name__ == "__main__":
    sys.exit(main(SIMULATION))
