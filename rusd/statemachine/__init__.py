"""The replicated state machine, which is identical on every member that has applied the same log.

It does not use asyncio, and no clock influences the replicated state.
"""
