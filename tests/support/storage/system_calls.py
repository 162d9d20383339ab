"""Observes and fails the file system calls of storage code."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest

from rusd.runtime import syscalls


def failing_with(code: int) -> Callable[..., NoReturn]:
    """Returns a replacement for a system call that fails with the errno `code`."""

    def fail(*_arguments: object, **_named: object) -> NoReturn:
        raise OSError(code, os.strerror(code))

    return fail


def record_syncs(monkeypatch: pytest.MonkeyPatch, root: Path) -> list[str]:
    """Returns a list to which each fsync under `root` adds what it made durable: `path: names` for
    a directory, and `path (size)` for a file.
    """
    syncs: list[str] = []

    def sync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        for path in (root, *root.rglob("*")):
            if os.path.samestat(path.lstat(), status):
                name = path.relative_to(root)
                if path.is_dir():
                    syncs.append(" ".join([f"{name}:", *sorted(os.listdir(path))]))
                else:
                    syncs.append(f"{name} ({status.st_size})")

    monkeypatch.setattr(syscalls, "sync", sync)
    return syncs


def track_descriptors(monkeypatch: pytest.MonkeyPatch, root: Path) -> set[int]:
    """Returns a set that has the open descriptors from later calls of `os.open` under `root`."""
    descriptors: set[int] = set()
    real_open = os.open
    real_close = os.close

    def tracked_open(path: str | Path, *arguments: Any, **named: Any) -> int:
        descriptor = real_open(path, *arguments, **named)
        if str(path).startswith(str(root)):
            descriptors.add(descriptor)
        return descriptor

    def tracked_close(descriptor: int) -> None:
        descriptors.discard(descriptor)
        real_close(descriptor)

    monkeypatch.setattr(os, "open", tracked_open)
    monkeypatch.setattr(os, "close", tracked_close)
    return descriptors
