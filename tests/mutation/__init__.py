"""Mutation testing of the safety checks: `python -m tests.mutation`, a part of `make soak`."""
