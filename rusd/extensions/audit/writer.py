"""Writes audit lines on a thread, so that a slow or stalled disk never delays a request."""

import os
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Final

from rusd.runtime.log import Logger
from rusd.runtime.log.logger import format_timestamp
from rusd.runtime.log.sinks import LogSink, RotationConfig, open_sink

MAX_QUEUED_BYTES: Final = 64 << 20
"""The memory for lines that wait for the sink. It fits the largest log entry with every byte
escaped, so that a client cannot overflow it with one burst.
"""
MAX_QUEUED_REJECTION_BYTES: Final = 8 << 20
"""The queue size above which calls that changed nothing are dropped. A flood of denials, which
needs no account, thus cannot displace the record of a change.
"""
_RECORD_OVERHEAD_BYTES: Final = 300
_TARGET_OVERHEAD_BYTES: Final = 48
_CHUNK_BYTES: Final = 128 << 10
_BATCH_INTERVAL_S: Final = 0.01
_DROP_REPORT_INTERVAL_S: Final = 1.0
_CLOSE_TIMEOUT_S: Final = 5.0


def open_audit_sink(name: str, rotation: RotationConfig | None) -> LogSink:
    """Opens the sink of `--audit-log`. Pipes and links, such as /dev/stdout, are not rotated.

    Raises OSError.
    """
    is_special = os.path.islink(name) or (os.path.exists(name) and not os.path.isfile(name))
    return open_sink(name, None if is_special else rotation)


class AuditWriter:
    """A bounded queue of audit lines, and the thread that writes them to a sink.

    Each counter is changed by one thread only, so there is no lock.
    """

    def __init__(self, sink: LogSink, log: Logger) -> None:
        """Takes ownership of `sink`. `log` gets a warning when lines are dropped."""
        self._sink = sink
        self._log = log
        self._records: deque[tuple[int, bytes, Sequence[bytes], bytes, int]] = deque()
        self._added_bytes = self._removed_bytes = 0
        self._overflowed_lines = self._reported_overflows = self._warned_lines = 0
        self._has_work = threading.Event()
        self._is_closing = False
        self._thread = threading.Thread(target=self._run, name="audit log", daemon=True)
        self._thread.start()

    @property
    def dropped_lines(self) -> int:
        """The number of lines that were lost, because the queue was full or a write failed."""
        return self._overflowed_lines + self._sink.dropped_lines

    def add(
        self, caller: bytes, targets: Sequence[bytes], outcome: bytes, *, is_change: bool
    ) -> None:
        """Queues a line for each target, or counts them as dropped. The arguments are encoded
        fields (`fields.py`). Call it only on the event loop.
        """
        size = _RECORD_OVERHEAD_BYTES + len(caller) + len(outcome)
        size += sum(map(len, targets)) + _TARGET_OVERHEAD_BYTES * len(targets)
        limit = MAX_QUEUED_BYTES if is_change else MAX_QUEUED_REJECTION_BYTES
        if self._added_bytes - self._removed_bytes + size > limit:
            self._overflowed_lines += len(targets)
        else:
            self._added_bytes += size
            self._records.append((time.time_ns(), caller, targets, outcome, size))
        if not self._has_work.is_set():
            self._has_work.set()

    def begin_closing(self) -> None:
        """Lets the thread write the queued lines and close the sink, without waiting for it."""
        self._is_closing = True
        self._has_work.set()

    def close(self) -> None:
        """Writes the queued lines and closes the sink. Blocks for up to `_CLOSE_TIMEOUT_S`."""
        self.begin_closing()
        self._thread.join(_CLOSE_TIMEOUT_S)
        if self._thread.is_alive():
            self._log.warn(
                "the audit log's output is stalled; its last lines are lost",
                count=self.dropped_lines + sum(len(each[2]) for each in self._records.copy()),
            )

    def _run(self) -> None:
        next_report_at = 0.0
        while not self._is_closing:
            self._has_work.wait(_DROP_REPORT_INTERVAL_S)
            if self._added_bytes - self._removed_bytes < _CHUNK_BYTES:
                time.sleep(_BATCH_INTERVAL_S)
            self._has_work.clear()
            self._write_queued()
            if time.monotonic() >= next_report_at:
                next_report_at = time.monotonic() + _DROP_REPORT_INTERVAL_S
                self._report_drops()
        self._write_queued()
        self._report_drops()
        self._sink.close()

    def _write_queued(self) -> None:
        chunk = bytearray()
        for _ in range(len(self._records)):
            time_ns, caller, targets, outcome, size = self._records.popleft()
            timestamp = format_timestamp(time_ns).encode()
            for target in targets:
                chunk += b'{"ts":"%b"%b%b%b}\n' % (timestamp, caller, target, outcome)
                if len(chunk) >= _CHUNK_BYTES:
                    self._write(bytes(chunk))
                    chunk.clear()
            self._removed_bytes += size
        if chunk:
            self._write(bytes(chunk))

    def _write(self, lines: bytes) -> None:
        self._sink.write(lines, "info")
        while not self._sink.flush():
            pass

    def _report_drops(self) -> None:
        if count := self._overflowed_lines - self._reported_overflows:
            self._reported_overflows += count
            self._sink.report_dropped(count)
        self._sink.flush()
        if count := self.dropped_lines - self._warned_lines:
            self._warned_lines += count
            self._log.warn(
                "audit log lines were dropped",
                count=count,
                remedy="check that the disk or the reader of --audit-log has space and keeps up",
            )
