"""Structured logging in etcd's format. Writing a line never blocks or fails the member."""

from rusd.runtime.log.logger import NULL_LOGGER, Logger

__all__ = ["NULL_LOGGER", "Logger"]
