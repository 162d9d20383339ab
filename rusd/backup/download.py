"""Saves the snapshot that a member streams in response to `Maintenance.Snapshot`."""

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
    """Returns whether `path` is stdout, a pipe or a device, which is written as data arrives."""
    return path in _STDOUT or (path.exists() and not path.is_file())


def download(
    answers: Iterable[SnapshotResponse], path: Path, begin: Callable[[int], Advance]
) -> int:
    """Saves a streamed snapshot as `path`, verifies its SHA-256, and returns its size in bytes.

    A regular file appears only when it is complete and durable.

    Args:
        responses: The messages of the Snapshot stream. Errors of the iteration propagate.
        path: The target file, or a stream (see `is_stream`).
        on_start: Called with the approximate total size. Returns the progress callback, which
            is called with the size of each message.

    Raises:
        DigestError: The checksum does not match.
        OSError: The target could not be written.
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
            raise DigestError("the downloaded snapshot is corrupt: SHA-256 mismatch; try again")
    return size


@contextmanager
def whole_file(path: Path) -> Iterator[BinaryIO]:
    """Yields a temporary file with mode 0600, which is synced and renamed to `path` on success."""
    unfinished = path.with_name(path.name + ".part")
    unfinished.unlink(missing_ok=True)  # a leftover file could be readable by other users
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
                raise OSError("cannot write a snapshot to a terminal: specify a file or use a pipe")
            yield file
    except BrokenPipeError:
        raise OSError("broken pipe: the program that reads the snapshot has exited") from None
