"""Deterministic simulation of a cluster of complete rusd members.

The network, disks and clocks are simulated in one process and driven by one seed. `python -m
tests.sim --seed N` replays a run.
"""
