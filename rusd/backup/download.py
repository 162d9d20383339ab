"""Saves the snapshot that a member streams in response to `Maintenance.Snapshot`."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import IO, Final

from rusd.backup.reader import DigestError, ProgressCallback
from rusd.pb.rpc_pb2 import SnapshotResponse
from rusd.runtime.files import STDOUT_PATHS, atomic_output_file, is_stream

_DIGEST_BYTES: Final = 32


def download(
    responses: Iterable[SnapshotResponse], path: Path, on_start: Callable[[int], ProgressCallback]
) -> int:
    """Saves a streamed snapshot as `path`, verifies its SHA-256, and returns its size in bytes.

    A regular file appears only when it is complete and durable.

    Args:
        responses: The messages of the Snapshot stream. The iteration starts once `path` is open,
            and its errors propagate.
        path: The target file, or a stream (see `is_stream`).
        on_start: Called with the approximate total size. Returns the progress callback, which
            is called with the size of each message.

    Raises:
        DigestError: The checksum does not match.
        OSError: The target could not be written.
    """
    with _open_stream(path) if is_stream(path) else atomic_output_file(path) as file:
        size = 0
        # The stream ends with the SHA-256 of everything before that checksum. Any message may be
        # the last, so the newest 32 bytes wait in `tail` instead of being hashed.
        digest = sha256()
        tail = b""
        advance = None
        for response in responses:
            if advance is None:
                advance = on_start(response.remaining_bytes + len(response.blob))
            file.write(response.blob)
            size += len(response.blob)
            advance(len(response.blob))
            unhashed = tail + response.blob
            digest.update(unhashed[:-_DIGEST_BYTES])
            tail = unhashed[-_DIGEST_BYTES:]
        if tail != digest.digest():
            raise DigestError("the downloaded snapshot is corrupt: SHA-256 mismatch; try again")
    return size


@contextmanager
def _open_stream(path: Path) -> Iterator[IO[bytes]]:
    is_stdout = path in STDOUT_PATHS
    try:
        with open(sys.stdout.fileno() if is_stdout else path, "wb", closefd=not is_stdout) as file:
            if file.isatty():
                raise OSError("cannot write a snapshot to a terminal: specify a file or use a pipe")
            yield file
    except BrokenPipeError:
        raise OSError("broken pipe: the program that reads the snapshot has exited") from None
