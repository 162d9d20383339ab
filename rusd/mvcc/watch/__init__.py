"""Delivers the store's events to watchers."""
