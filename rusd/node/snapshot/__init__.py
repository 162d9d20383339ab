"""Sends a member's state to another member that lacks entries which the log no longer has."""
