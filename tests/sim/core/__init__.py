"""Deterministic simulation of a cluster of bare Raft cores, without the rest of the member.

The network, disks and clocks are simulated in one process and driven by one seed. `python -m
tests.sim.core --seed N` replays a run. It complements the member simulation, which rarely detects
some bugs of the core, such as a leader that commits entries of earlier terms.
"""
