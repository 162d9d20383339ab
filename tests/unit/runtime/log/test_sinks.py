"""Log sinks never block or fail the member, and drop lines only when they must."""

import gzip
import json
import os
import pty
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from rusd.runtime.log import Logger, sinks
from rusd.runtime.log.sinks import MAX_BACKLOG_BYTES, RotationConfig
from tests.support.runtime.log.log_files import read_log_events


def test_several_outputs_get_every_line(path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    log = Logger(outputs=["stdout", "stderr", str(path)])
    log.warn("yes")
    log.close()
    out, err = capfd.readouterr()
    assert out == err == path.read_text()
    assert json.loads(out)["msg"] == "yes"


def test_file_sink_appends_even_after_truncation(path: Path) -> None:
    for msg in ("one", "two"):
        log = Logger(outputs=[str(path)])
        log.info(msg)
        log.close()
    assert [event["msg"] for event in read_log_events(path)] == ["one", "two"]
    log = Logger(outputs=[str(path)])
    log.info("before")
    os.truncate(path, 0)
    log.info("after")
    log.close()
    assert [event["msg"] for event in read_log_events(path)] == ["after"]


def test_file_sink_counts_lines_only_while_no_file_keeps_them(path: Path) -> None:
    sink = sinks.open_sink(str(path), None)
    renamed = path.rename(path.with_suffix(".1"))
    path.mkdir()  # cannot be opened
    sink.write(b"kept\n", "info")
    assert (renamed.read_text(), sink.dropped_lines) == ("kept\n", 0)
    renamed.unlink()
    sink.write(b"lost\n", "info")
    path.rmdir()
    sink.write(b"{}\n", "info")
    sink.close()
    assert [event.get("count") for event in read_log_events(path)] == [1, None]


def test_file_sink_raises_if_it_cannot_be_opened(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        Logger(outputs=[str(tmp_path / "none" / "x")])


@contextmanager
def stderr_to(make: Callable[[], tuple[int, int]]) -> Iterator[int]:
    """Redirects stderr to the write end of a descriptor pair, as a shell does. Yields the
    read end.
    """
    reader, writer = make()
    kept = os.dup(2)
    os.dup2(writer, 2)
    try:
        yield reader
    finally:
        os.dup2(kept, 2)
        for each in (kept, writer, reader):
            os.close(each)


def _socket_pair() -> tuple[int, int]:
    reader, writer = socket.socketpair()
    return reader.detach(), writer.detach()


def _read_until(fd: int, wanted: bytes) -> bytes:
    deadline = time.monotonic() + 60
    read = b""
    while wanted not in read:
        assert time.monotonic() < deadline
        chunk = os.read(fd, 1 << 16)
        assert chunk
        read += chunk
    return read


def _refuse_reopening(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes reopening stderr fail, as it does without /proc or with another user's pipe."""
    real_open = os.open

    def refuse(path: str, *args: int) -> int:
        if path.startswith("/proc/self/fd/"):
            raise PermissionError
        return real_open(path, *args)

    monkeypatch.setattr(os, "open", refuse)


@pytest.mark.parametrize("reopened", [True, False])
def test_line_larger_than_the_pipe_buffer_arrives_whole(
    reopened: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not reopened:
        _refuse_reopening(monkeypatch)
    with stderr_to(os.pipe) as reader:
        log = Logger(outputs=["stderr"])
        log.info("large", padding="x" * 300_000)
        read = b""
        while b'"small"' not in read:
            read += os.read(reader, 1 << 16)
            log.info("small")
        log.close()
    first = json.loads(read.splitlines()[0])
    assert (first["msg"], len(first["padding"])) == ("large", 300_000)


@pytest.mark.parametrize("reopened", [True, False])
@pytest.mark.parametrize("make", [os.pipe, _socket_pair])
@pytest.mark.medium
def test_stalled_reader_loses_lines_but_never_blocks_the_logger(
    make: Callable[[], tuple[int, int]], reopened: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not reopened:
        _refuse_reopening(monkeypatch)
    count = MAX_BACKLOG_BYTES // 500 + 2000
    with stderr_to(make) as reader:
        log = Logger(outputs=["stderr"])
        for number in range(count):
            log.info("filling", number=number, padding="x" * 500)
        # The reader resumes: buffered lines are written, and the log reports how many were dropped.
        tail = b""
        for number in range(count, count + 100_000):
            tail += os.read(reader, 1 << 16)
            log.info("again", number=number, padding="x" * 500)
            if b"were dropped" in tail:
                break
        log.info("last")
        tail += _read_until(reader, b'"last"')
        log.close()
    lines = [json.loads(line) for line in tail.splitlines()]
    numbers = [line["number"] for line in lines if "number" in line]
    assert numbers == sorted(set(numbers))
    (notice,) = [line for line in lines if line["msg"] == "log lines were dropped"]
    assert notice["count"] > 0
    assert notice["count"] + len(numbers) == numbers[-1] + 1
    assert lines[-1]["msg"] == "last"


def test_stalled_terminal_does_not_block_the_logger() -> None:
    with stderr_to(pty.openpty):
        log = Logger(outputs=["stderr"])
        for number in range(1000):
            log.info("filling", number=number, padding="x" * 500)
        log.close()


def test_shared_pipe_stays_blocking_for_other_processes() -> None:
    with stderr_to(os.pipe):
        log = Logger(outputs=["stderr"])
        log.info("x")
        assert os.get_blocking(2)
        log.close()


@pytest.mark.parametrize("make", [os.pipe, _socket_pair])
def test_logger_survives_a_closed_reader(make: Callable[[], tuple[int, int]]) -> None:
    with stderr_to(make) as reader:
        log = Logger(outputs=["stderr"])
        os.dup2(2, reader)  # closes it
        for _ in range(1000):
            log.info("x")
        log.close()


def test_logger_survives_a_closed_stderr_and_a_full_disk() -> None:
    program = (
        "import sys; from rusd.runtime.log import Logger\n"
        "log = Logger(outputs=['stderr', '/dev/full'])\n"
        "for _ in range(100): log.info('x')\n"
        "log.close(); print('alive')"
    )
    command = ["sh", "-c", '"$0" -c "$1" 2>&-', sys.executable, program]
    done = subprocess.run(command, capture_output=True, timeout=60, check=True)
    assert done.stdout == b"alive\n"


# Rotation


def _fill(log: Logger, megabytes: int) -> None:
    for number in range(megabytes * 4):
        log.info("filling", number=number, padding="x" * (1 << 18))


def test_log_file_is_rotated_at_maxsize_without_losing_lines(path: Path) -> None:
    log = Logger(outputs=[str(path)], rotation=RotationConfig(maxsize=1))
    _fill(log, 3)
    log.close()
    files = sorted(path.parent.iterdir())
    assert len(files) == 4
    assert all(file.stat().st_size <= 1 << 20 for file in files)
    rotated = [file for file in files if file != path]
    for file in rotated:
        assert re.fullmatch(r"member-\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{3}\.log", file.name)
    numbers = [event["number"] for file in [*rotated, path] for event in read_log_events(file)]
    assert numbers == list(range(12))


def test_rotated_files_are_compressed_and_limited_to_maxbackups(path: Path) -> None:
    other = path.with_name("member-notes.log")
    other.touch()
    log = Logger(
        outputs=[str(path)], rotation=RotationConfig(maxsize=1, maxbackups=1, compress=True)
    )
    _fill(log, 3)
    log.close()
    (rotated,) = set(path.parent.iterdir()) - {path, other}
    assert rotated.name.endswith(".log.gz")
    lines = gzip.decompress(rotated.read_bytes()).splitlines()
    numbers = [json.loads(line)["number"] for line in lines]
    assert numbers == [6, 7, 8]


def test_rotated_files_are_deleted_after_maxage(path: Path) -> None:
    old = path.with_name("member-2001-01-01T00-00-00.000.log")
    old.touch()
    os.utime(old, (0, 0))
    log = Logger(outputs=[str(path)], rotation=RotationConfig(maxsize=1, maxage=1))
    _fill(log, 2)
    log.close()
    assert not old.exists()
    assert len(list(path.parent.iterdir())) > 1


def test_rotating_sink_creates_its_directory_and_keeps_the_file_mode(path: Path) -> None:
    path = path.parent / "some" / "logs" / path.name
    log = Logger(outputs=[str(path)], rotation=RotationConfig(maxsize=1, compress=True))
    path.chmod(0o640)
    _fill(log, 2)
    log.close()
    files = list(path.parent.iterdir())
    assert len(files) == 3
    assert {file.stat().st_mode & 0o777 for file in files} == {0o640}


# The journal


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """A socket that stands in for journald."""
    socket_path = str(tmp_path / "journal")
    monkeypatch.setattr(sinks, "JOURNAL_SOCKET_PATH", socket_path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(socket_path)
        yield listener


def _entry(journal: socket.socket) -> dict[bytes, bytes]:
    lines = journal.recv(1 << 22, socket.MSG_DONTWAIT).splitlines()
    return dict(line.split(b"=", 1) for line in lines)


def test_journal_sink_sends_each_event_with_its_priority(journal: socket.socket) -> None:
    log = Logger(outputs=["systemd/journal"])
    log.info("one", key=b"a\nb")
    log.error("two")
    entry = _entry(journal)
    assert entry[b"SYSLOG_IDENTIFIER"] == b"etcd"
    assert entry[b"PRIORITY"] == b"6"
    assert json.loads(entry[b"MESSAGE"])["msg"] == "one"
    entry = _entry(journal)
    assert entry[b"PRIORITY"] == b"3"
    assert json.loads(entry[b"MESSAGE"])["msg"] == "two"
    log.info("x" * (1 << 21))  # larger than a datagram can be
    assert set(_entry(journal)[b"MESSAGE"][-100:]) == set(b"x")
    log.close()


def test_stalled_journal_drops_lines_and_reports_the_count(
    journal: socket.socket,
) -> None:
    log = Logger(outputs=["systemd/journal"])
    for number in range(5000):
        log.info("line", number=number)
    taken = []
    with suppress(BlockingIOError):
        while True:
            taken.append(json.loads(_entry(journal)[b"MESSAGE"])["number"])
    assert taken == list(range(len(taken)))
    assert len(taken) < 5000
    log.info("again")
    assert _entry(journal)[b"MESSAGE"] == b"%d log lines were dropped" % (5000 - len(taken))
    assert json.loads(_entry(journal)[b"MESSAGE"])["msg"] == "again"
    log.close()


def test_journal_sink_raises_without_journald(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    missing = str(tmp_path / "none")
    monkeypatch.setattr(sinks, "JOURNAL_SOCKET_PATH", missing)
    with pytest.raises(FileNotFoundError) as caught:
        Logger(outputs=["systemd/journal"])
    assert caught.value.filename == missing
