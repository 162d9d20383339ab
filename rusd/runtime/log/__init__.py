"""Structured logging in etcd's format. Writing a line never blocks or fails the member."""

from rusd.runtime.log.logger import SILENT, Logger

__all__ = ["SILENT", "Logger"]
