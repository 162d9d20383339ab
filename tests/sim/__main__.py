"""`python -m tests.sim`: simulates clusters of members, one seed after another."""

import sys

from tests.sim.mutations import SIMULATION
from tests.sim.runner import main

if __name__ == "__main__":
    sys.exit(main(SIMULATION))
