"""Fails each file system call of real members in turn, and crashes them after it."""
