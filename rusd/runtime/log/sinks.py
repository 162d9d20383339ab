"""Log sinks for files, pipes, terminals and the systemd journal. A write never blocks.

A line has reached the kernel when `write` returns, so a crash of the process loses none. If the
reader of a pipe, terminal or socket is slow, up to `MAX_BACKLOG_BYTES` wait in memory and are
written before the next line. Further lines are dropped, and a later line reports their count. If a
file cannot be written (disk full), its lines are dropped and counted in the same way.

A log file follows its path, so logrotate may rename, remove or truncate it without a signal.
"""

import errno
import os
import re
import select
import socket
import stat
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

MAX_BACKLOG_BYTES: Final = 1 << 20
"""Maximum bytes buffered in memory for one slow sink."""
JOURNAL_SOCKET_PATH: Final = "/run/systemd/journal/socket"
"""The path of journald's socket."""
_SYSLOG_PRIORITIES: Final = {"debug": 7, "info": 6, "warn": 4, "error": 3, "panic": 2, "fatal": 2}


@dataclass(frozen=True, slots=True)
class RotationConfig:
    """The log rotation settings of `--log-rotation-config-json`."""

    maxsize: int = 100
    """The size in MiB at which the file is rotated."""
    maxage: int = 0
    """Days after which a rotated file is deleted; 0 for never."""
    maxbackups: int = 0
    """The number of rotated files to keep; 0 for all."""
    localtime: bool = False
    """Whether the names of rotated files use local time instead of UTC."""
    compress: bool = False


class LogSink(Protocol):
    """A destination for log lines. One thread at a time calls it, with whole lines in order."""

    dropped_lines: int
    """The number of lines that this sink has lost since it was opened."""

    def write(self, line: bytes, level: str) -> None:
        """Writes one or more lines, each with its newline. Never blocks or raises."""

    def report_dropped(self, count: int) -> None:
        """Adds lines that the caller has lost to the next notice about dropped lines."""

    def flush(self) -> bool:
        """Waits up to a second for buffered lines and notices. Returns whether none is buffered."""

    def close(self) -> None:
        """Waits up to a second for buffered lines, and releases the sink."""


def open_sink(name: str, rotation: RotationConfig | None) -> LogSink:
    """Opens the sink for one value of `--log-outputs`. Raises OSError."""
    if name == "stdout":
        return _standard_stream(1)
    if name in ("default", "stderr"):
        return _standard_stream(2)
    if name == "systemd/journal":
        return _JournalSink(JOURNAL_SOCKET_PATH)
    if rotation is not None:
        return _RotatingFileSink(name, rotation)
    return _FileSink(name, 0o644)


def _open_file(path: str, mode: int) -> int:
    # With O_NONBLOCK, a path that leads to a pipe, such as /dev/stderr, cannot block the member
    # when the pipe's reader is slow. The flag has no effect on a regular file.
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    return os.open(path, flags, mode)


def _standard_stream(fd: int) -> "_StreamSink":
    """Returns a log sink for stdout or stderr (`fd` 1 or 2). A pipe or terminal is reopened as
    non-blocking, because setting O_NONBLOCK on `fd` itself would affect every process that shares
    it.
    """
    try:
        mode = os.fstat(fd).st_mode
        if stat.S_ISFIFO(mode) or stat.S_ISCHR(mode):
            flags = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
            return _StreamSink(os.open(f"/proc/self/fd/{fd}", flags), owns_fd=True)
    except OSError:
        # The descriptor is closed, /proc is missing, or permission is denied. Fall back to the
        # shared blocking descriptor, which the sink polls before each write.
        pass
    return _StreamSink(fd, owns_fd=False)


class _StreamSink:
    """A sink on a file descriptor (pipe, terminal, socket or file) that never waits for its
    reader.
    """

    def __init__(self, fd: int, owns_fd: bool) -> None:
        self._fd = fd
        self._owns_fd = owns_fd
        self._backlog: deque[tuple[bytes, int]] = deque()
        """The unwritten data, each with the count that it reports if it is a notice, or else 0."""
        self._backlog_bytes = 0
        self.dropped_lines = self._unreported_lines = 0
        self._is_mid_line = self._is_line_torn = False

    def write(self, line: bytes, level: str) -> None:  # noqa: ARG002
        if self._backlog_bytes + len(line) > MAX_BACKLOG_BYTES:
            self._drain()
            if self._backlog_bytes + len(line) > MAX_BACKLOG_BYTES:
                self._drop(line)
                return
        self._queue_notice()
        self._backlog.append((line, 0))
        self._backlog_bytes += len(line)
        self._drain()

    def report_dropped(self, count: int) -> None:
        self._unreported_lines += count

    def flush(self) -> bool:
        deadline = time.monotonic() + 1.0
        self._queue_notice()
        self._drain()
        while self._backlog and time.monotonic() < deadline:
            self._wait_until_writable(50)
            self._drain()
        return not self._backlog

    def close(self) -> None:
        self.flush()
        if self._owns_fd:
            os.close(self._fd)

    def _wait_until_writable(self, timeout_ms: int) -> bool:
        poller = select.poll()
        poller.register(self._fd, select.POLLOUT)
        return bool(poller.poll(timeout_ms))

    def _drop(self, lines: bytes) -> None:
        count = lines.count(b"\n")
        self.dropped_lines += count
        self._unreported_lines += count

    def _queue_notice(self) -> None:
        if count := self._unreported_lines:
            notice = b'{"level":"warn","msg":"log lines were dropped","count":%d}\n' % count
            self._unreported_lines = 0
            self._backlog.append((notice, count))
            self._backlog_bytes += len(notice)

    def _drain(self) -> None:
        while self._backlog:
            line, reported_count = self._backlog[0]
            try:
                # An earlier error left half a line in the output. End that line first, or this one
                # would be appended to it and be unreadable too.
                if self._is_line_torn:
                    self._send(b"\n")
                    self._is_mid_line = self._is_line_torn = False
                sent = self._send(line)
                self._is_mid_line = not line.endswith(b"\n", 0, sent)
            except BlockingIOError:
                return
            except OSError:
                # The reader has closed the pipe, or the disk is full. Give up on this line, and
                # count it for the next notice about dropped lines.
                sent = len(line)
                self._is_line_torn = self._is_mid_line
                if reported_count:
                    self._unreported_lines += reported_count
                else:
                    self._drop(line)
            self._backlog_bytes -= sent
            if sent < len(line):
                self._backlog[0] = line[sent:], reported_count
            else:
                self._backlog.popleft()

    def _send(self, line: bytes) -> int:
        """Writes as much of `line` as fits, and returns the bytes written. Raises BlockingIOError
        if nothing fits.
        """
        if self._owns_fd:
            return os.write(self._fd, line)
        if not self._wait_until_writable(0):
            raise BlockingIOError
        return os.write(self._fd, line[: select.PIPE_BUF])


class _FileSink(_StreamSink):
    """A sink that opens its path again when that no longer leads to the open regular file."""

    def __init__(self, path: str, mode: int) -> None:
        super().__init__(_open_file(path, mode), owns_fd=True)
        self._path = path

    def _send(self, line: bytes) -> int:
        self._follow_path()
        return super()._send(line)

    def _follow_path(self) -> None:
        """Raises OSError if the open file is deleted, and the path cannot be opened."""
        opened = os.fstat(self._fd)
        if not stat.S_ISREG(opened.st_mode):
            return
        exists = False
        with suppress(OSError):
            if os.path.samestat(opened, os.stat(self._path)):
                return
            exists = True
        mode = stat.S_IMODE(opened.st_mode)
        try:
            fd = _open_file(self._path, mode)
        except OSError:
            if opened.st_nlink:
                # The path cannot be opened, but the open file was only renamed, not deleted. Keep
                # writing to it.
                return
            raise
        os.close(self._fd)
        self._fd = fd
        if not exists:
            with suppress(OSError):
                # The new log file gets the old one's permissions, which the current umask may have
                # reduced.
                os.fchmod(fd, mode)


class _RotatingFileSink(_FileSink):
    """A log sink that rotates its file: it renames the file to `name-<time>.ext` before it grows
    beyond `maxsize`. At most `maxbackups` rotated files are kept, for `maxage` days, compressed if
    `compress` is set.
    """

    def __init__(self, path: str, rotation: RotationConfig) -> None:
        self._rotation = rotation
        os.makedirs(os.path.dirname(path) or ".", mode=0o755, exist_ok=True)
        # As in etcd, with rotation on, a new log file is readable only by its owner.
        super().__init__(path, 0o600)
        self._cleanup_lock = threading.Lock()
        self._cleanup_thread: threading.Thread | None = None

    def write(self, line: bytes, level: str) -> None:
        # If the rotation fails, keep writing to the open file instead of losing the line.
        with suppress(OSError):
            size = os.path.getsize(self._path)
            if size and size + len(line) > self._rotation.maxsize << 20:
                self._rotate()
        super().write(line, level)

    def close(self) -> None:
        super().close()
        if self._cleanup_thread is not None:
            self._cleanup_thread.join()

    def _rotate(self) -> None:
        now = time.time()
        timestamp = time.localtime(now) if self._rotation.localtime else time.gmtime(now)
        stem, extension = os.path.splitext(self._path)
        millis = int(now * 1000) % 1000
        rotated_path = (
            f"{stem}-{time.strftime('%Y-%m-%dT%H-%M-%S', timestamp)}.{millis:03d}{extension}"
        )
        if os.path.exists(rotated_path):
            # The log was already rotated within this millisecond. Renaming it again would overwrite
            # that file.
            return
        os.rename(self._path, rotated_path)
        self._follow_path()
        self._cleanup_thread = threading.Thread(
            target=self._clean_up_rotated_files, name="log rotation"
        )
        self._cleanup_thread.start()

    def _clean_up_rotated_files(self) -> None:
        """Compresses the rotated files, and deletes those beyond `maxbackups` or `maxage`."""
        stem, extension = os.path.splitext(os.path.basename(self._path))
        directory = os.path.dirname(self._path) or "."
        time_format = r"-\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{3}"
        rotated_name = re.compile(re.escape(stem) + time_format + re.escape(extension) + r"(\.gz)?")
        with self._cleanup_lock:
            names = sorted(
                (n for n in os.listdir(directory) if rotated_name.fullmatch(n)), reverse=True
            )
            for rank, name in enumerate(names):
                path = os.path.join(directory, name)
                try:
                    age = time.time() - os.path.getmtime(path)
                    old = 0 < self._rotation.maxage * 86400 < age
                    if old or 0 < self._rotation.maxbackups <= rank:
                        os.unlink(path)
                    elif self._rotation.compress and not name.endswith(".gz"):
                        _compress(path)
                except OSError:
                    # The file was already removed, or the disk is full. Cleaning up the next file
                    # may still work.
                    continue


def _compress(path: str) -> None:
    # The import of gzip is deferred to here, because few members compress their logs.
    import gzip
    import shutil

    part = path + ".part"
    # Store the log's own name in the gzip header, not the temporary one, so that gunzip can restore
    # it.
    with open(path, "rb") as source, open(part, "wb") as file:
        os.fchmod(file.fileno(), stat.S_IMODE(os.fstat(source.fileno()).st_mode))
        with gzip.GzipFile(os.path.basename(path), "wb", fileobj=file) as target:
            shutil.copyfileobj(source, target)
    os.rename(part, path + ".gz")
    os.unlink(path)


class _JournalSink:
    """A sink for the systemd journal, with one datagram per entry
    (systemd.io/JOURNAL_NATIVE_PROTOCOL).
    """

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.dropped_lines = self._unreported_lines = 0
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_BACKLOG_BYTES)
            self._socket.connect(path)
        except OSError as error:
            self._socket.close()
            raise OSError(error.errno, error.strerror, path) from None

    def write(self, line: bytes, level: str) -> None:
        self.flush()
        for message in line.rstrip(b"\n").split(b"\n"):
            if not self._send(message, level):
                self.dropped_lines += 1
                self._unreported_lines += 1

    def report_dropped(self, count: int) -> None:
        self._unreported_lines += count

    def flush(self) -> bool:
        count = self._unreported_lines
        if count and self._send(b"%d log lines were dropped" % count, "warn"):
            self._unreported_lines = 0
        return True

    def close(self) -> None:
        self._socket.close()

    def _send(self, message: bytes, level: str) -> bool:
        """Sends a message, truncated if it is too long. Returns False if journald cannot accept it
        now.
        """
        head = b"SYSLOG_IDENTIFIER=etcd\nPRIORITY=%d\nMESSAGE=" % _SYSLOG_PRIORITIES[level]
        while True:
            try:
                self._socket.send(head + message + b"\n")
                return True
            except OSError as error:
                # Drop the message if the socket's buffer is full or journald is restarting. If the
                # message is only too long for a datagram, halve it and try again.
                if error.errno != errno.EMSGSIZE or not message:
                    return False
                message = message[: len(message) // 2]
