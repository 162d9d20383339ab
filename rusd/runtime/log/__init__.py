"""The log: a line for each event. Writing it neither stops nor blocks the member."""

from rusd.runtime.log.logger import SILENT, Logger

__all__ = ["SILENT", "Logger"]
