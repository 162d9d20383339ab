"""Logs faults that requests have met: damaged data on this member's disk, and defects of rusd. Such
a request fails; the member goes on, unless an entry of the log needs the lost data.
"""

import errno
import os
import traceback
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from rusd.mvcc.backend import DamagedTableError
from rusd.node.environment import REAL
from rusd.node.errors import BootstrapError, DamagedDataError
from rusd.pb.fields import is_repeated
from rusd.pb.rpc_pb2 import TxnRequest
from rusd.runtime.log import Logger
from rusd.statemachine.apply import PARSE
from rusd.statemachine.entry import Kind
from rusd.storage.errors import DamagedLogError

ADVICE: Final = "replace this member unless it is repaired automatically: see docs/corruption.md"

MAKE_ROOM: Final = (
    "make room on the disk, and start the member again: what was acknowledged is not lost"
)

_AGAIN: Final = 60.0
"""Seconds after which the same fault is logged again."""
_LINES: Final = 100
"""Most different faults that are logged in that time."""

_SHOWN: Final = ("key", "range_end")
"""The only fields whose bytes are logged: keys tell which program sent the request."""
_KEY_BYTES: Final = 80
_OUTLINE: Final = 2000
"""Most characters of a request in a log line."""


def is_damage(error: Exception) -> bool:
    """Whether a member stopped because its data is damaged: no restart mends that."""
    kinds = DamagedTableError, DamagedLogError, DamagedDataError
    # RocksDB's errors have no classes. A BootstrapError only quotes an earlier error.
    is_rocksdbs = "Corruption" in str(error) and not isinstance(error, BootstrapError)
    return isinstance(error, kinds) or is_rocksdbs


def advice(error: Exception) -> dict[str, str]:
    """Advice about an error that stopped a member, as a field of a log line; empty without any."""
    if is_damage(error):
        return {"advice": ADVICE}
    if os.strerror(errno.ENOSPC) in str(error):
        return {"advice": MAKE_ROOM}
    return {}


class _Logged:
    """The faults that were logged within the last `_AGAIN` seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._times: dict[str, float] = {}
        """By fault, the oldest first."""

    def take(self, fault: str) -> bool:
        """Whether to log a fault now."""
        times, now = self._times, self._now()
        while times and next(iter(times.values())) + _AGAIN <= now:
            del times[next(iter(times))]
        if fault in times or len(times) >= _LINES:
            return False
        times[fault] = now
        return True


class Damage:
    """The damage on this member's disk that reads and scrubs have found since the start."""

    def __init__(self, log: Logger, now: Callable[[], float] = REAL.now) -> None:
        self._log, self._logged = log, _Logged(now)
        self.found = False
        self.error = ""
        """The text of the latest error."""
        self.count = 0
        """Number of errors that were reported."""

    def report(self, error: DamagedTableError) -> None:
        """Logs the damage, with the file and what to do."""
        self.found, self.error = True, str(error)
        self.count += 1
        if self._logged.take(str(error)):
            self._log.error("a read failed: damaged data", error=error, advice=ADVICE)


class Defects:
    """The defects of rusd that requests have met since the start."""

    def __init__(self, log: Logger, now: Callable[[], float] = REAL.now) -> None:
        self._log, self._logged = log, _Logged(now)

    def report(self, error: Exception, kind: int, message: bytes) -> None:
        """Logs an error and its request, with enough detail to report the defect."""
        frames = traceback.extract_tb(error.__traceback__)
        place = f"{frames[-1].filename}:{frames[-1].lineno}" if frames else ""
        if self._logged.take(f"{type(error).__name__} {place}"):
            self._log.error(
                "a request met a defect of rusd and changed nothing; please report it",
                error=f"{type(error).__name__}: {error}",
                request=f"{Kind(kind).name} {_outline(kind, message)}"[:_OUTLINE],
                size=len(message),
                stacktrace="".join(traceback.format_exception(error)),
            )


def _outline(kind: int, message: bytes) -> str:
    if kind == Kind.TXN:
        return _fields(TxnRequest.FromString(message))
    parsed = PARSE[kind](message) if kind in PARSE else None
    return _fields(parsed) if isinstance(parsed, Message) else ""


def _fields(message: Message) -> str:
    parts: list[str] = []
    for field, value in message.ListFields():
        values = value if is_repeated(field) else [value]
        parts += [f"{field.name}:{_value(field.name, each)}" for each in values]
    return "{" + " ".join(parts) + "}"


def _value(name: str, value: Any) -> str:
    if isinstance(value, Message):
        return _fields(value)
    if isinstance(value, str | bytes):
        return repr(value[:_KEY_BYTES]) if name in _SHOWN else f"<{len(value)} bytes>"
    return str(value)
