"""Saves a backup that a member sends."""

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import IO, BinaryIO, Final

from rusd.backup.reader import Advance, DigestError
from rusd.pb.rpc_pb2 import SnapshotResponse
from rusd.runtime import syscalls

_DIGEST_BYTES: Final = 32
_STDOUT: Final = Path("-"), Path("/dev/stdout")


def is_stream(path: Path) -> bool:
    """Whether a backup goes to `path` as it arrives: to stdout, a pipe or a device."""
    return path in _STDOUT or (path.exists() and not path.is_file())


def download(
    answers: Iterable[SnapshotResponse], path: Path, begin: Callable[[int], Advance]
) -> int:
    """Saves the backup in `answers` as `path`, which appears once it is whole and on disk. Returns
    its size. `begin` gets the approximate size, and returns what is told the bytes of each answer.
    Raises DigestError, OSError, and the errors of the iteration.
    """
    with _stream(path) if is_stream(path) else whole_file(path) as file:
        size = 0
        # The last 32 bytes are the digest of all that came before them.
        digest, last, advance = sha256(), b"", None
        for answer in answers:
            if advance is None:
                advance = begin(answer.remaining_bytes + len(answer.blob))
            file.write(answer.blob)
            size += len(answer.blob)
            advance(len(answer.blob))
            held = last + answer.blob
            digest.update(held[:-_DIGEST_BYTES])
            last = held[-_DIGEST_BYTES:]
        if last != digest.digest():
            raise DigestError("what was received is not what was sent: its SHA-256 differs")
    return size


@contextmanager
def whole_file(path: Path) -> Iterator[BinaryIO]:
    """A file for its owner alone. It gets the name `path` at the end, unless an error is raised."""
    unfinished = path.with_name(path.name + ".part")
    unfinished.unlink(missing_ok=True)  # it could be readable by others
    try:
        with open(unfinished, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            yield file
            file.flush()
            syscalls.sync(file.fileno())
        unfinished.rename(path)
    except BaseException:
        unfinished.unlink(missing_ok=True)
        raise


@contextmanager
def _stream(path: Path) -> Iterator[IO[bytes]]:
    is_stdout = path in _STDOUT
    try:
        with open(sys.stdout.fileno() if is_stdout else path, "wb", closefd=not is_stdout) as file:
            if file.isatty():
                raise OSError("a backup is not for a terminal: name a file, or pipe it")
            yield file
    except BrokenPipeError:
        raise OSError("the program that reads the backup has ended") from None
