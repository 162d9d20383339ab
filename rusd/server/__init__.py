"""Assembles a member from its components and runs it: startup, listeners, metrics, shutdown."""
