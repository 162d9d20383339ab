"""Raft snapshot transfer, for followers that need entries which the leader has already
truncated.
"""
