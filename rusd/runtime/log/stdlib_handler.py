"""Routes Python's `logging` records, warnings and unhandled event loop exceptions to rusd's
logger.
"""

import asyncio
import logging
import traceback
import warnings
from typing import Any, TextIO

from rusd.runtime.log.logger import Logger


class _ForwardingHandler(logging.Handler):
    """A `logging` handler that forwards records, with their extra fields, to a `Logger`."""

    def __init__(self, log: Logger) -> None:
        super().__init__()
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        level = {"WARNING": "warn", "CRITICAL": "fatal"}.get(
            record.levelname, record.levelname.lower()
        )
        if not self._log.enabled(level):
            return
        fields = {
            name: value
            for name, value in vars(record).items()
            if name not in _STANDARD_RECORD_FIELDS
        }
        if record.exc_info and record.exc_info[1] is not None:
            fields["error"] = record.exc_info[1]
            fields["stacktrace"] = "".join(traceback.format_exception(record.exc_info[1]))
        self._log.write(level, record.getMessage(), fields, record.pathname, record.lineno)


_STANDARD_RECORD_FIELDS = frozenset(vars(logging.makeLogRecord({})))


def standard_logger(log: Logger, name: str) -> logging.Logger:
    """Returns the `logging` logger `name`, configured to write to `log`."""
    logger = logging.getLogger(name)
    logger.handlers = [_ForwardingHandler(log)]
    logger.setLevel(logging.DEBUG if log.enabled("debug") else logging.INFO)
    logger.propagate = False
    return logger


def log_warnings(log: Logger) -> None:
    """Sends the process's warnings to `log`. Python would otherwise print them between the log's
    lines.
    """

    def show(
        message: Warning | str,
        category: type[Warning],  # noqa: ARG001
        filename: str,
        lineno: int,
        file: TextIO | None = None,  # noqa: ARG001
        line: str | None = None,  # noqa: ARG001
    ) -> None:
        if log.enabled("warn"):
            log.write("warn", str(message), {}, filename, lineno)

    warnings.showwarning = show


def log_loop_exceptions(loop: asyncio.AbstractEventLoop, log: Logger) -> None:
    """Sends the unhandled exceptions of `loop` to `log`, with their stack traces."""

    def handle(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        fields: dict[str, object] = {"reason": context.get("message", "")}
        if isinstance(error, BaseException):
            fields["error"] = error
            fields["stacktrace"] = "".join(traceback.format_exception(error))
        for name in ("task", "future", "handle", "protocol", "transport"):
            if name in context:
                fields[name] = repr(context[name])
        log.error("unhandled exception in the event loop", **fields)

    loop.set_exception_handler(handle)
