"""A directory whose file system calls are recorded and failed by `interposer.c`."""

import ctypes
import errno
import mmap
import re
import shutil
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, IntEnum
from pathlib import Path
from typing import Final

from tests.support.programs import run_command
from tests.support.requirements import require_program

_SHORT: Final = -1
_CRASH: Final = -2
_ADDING_CALLS: Final = ("create", "write", "sync", "allocate", "rename", "link", "mkdir")
_CHANGING_CALLS: Final = (*_ADDING_CALLS, "truncate", "remove")
_READING_CALLS: Final = ("open", "stat", "list", "read", "lock", "prefetch", "seek-data")
_OPTIONAL_CALLS: Final = ("allocate", "link", "prefetch", "seek-data")
_VARYING_PART: Final = re.compile(r"(?<=[/.-])[0-9a-fTZ-]*\d[0-9a-fTZ-]*|(?<=/tmp)\w{8}")
"""Numbers, times and random parts of file names, which differ between two runs."""


class Survivors(Enum):
    """What is left after a crash."""

    EVERYTHING = "kill"
    SYNCED = "power-loss"
    """Only what POSIX guarantees: a name needs the sync of its directory."""
    NAMES = "power-loss-with-journal"
    """All names, with the contents that were synced."""


@dataclass(frozen=True, slots=True)
class Fault:
    """What happens at a call."""

    effect: int
    """An errno, a transfer of half the bytes, or a crash after the call."""
    calls: tuple[str, ...]
    """The calls at which it can happen."""
    is_lasting: bool = False
    """Whether it also happens at all of these calls from then on."""
    survivors: Survivors = Survivors.SYNCED

    @property
    def is_harmless(self) -> bool:
        """Whether a working system may behave so, and therefore no request may fail."""
        return self.effect in (_SHORT, errno.ENOTSUP)


FAULTS: Final = {
    **{
        f"{name}{'-lasting' if is_lasting else ''}": Fault(effect, calls, is_lasting)
        for name, effect, calls in (
            ("EIO", errno.EIO, _READING_CALLS + _CHANGING_CALLS),
            ("ENOSPC", errno.ENOSPC, _ADDING_CALLS),
            ("EMFILE", errno.EMFILE, ("open", "create")),
            ("short", _SHORT, ("read", "write")),
            ("unsupported", errno.ENOTSUP, _OPTIONAL_CALLS),
        )
        for is_lasting in (False, True)
    },
    # A crash after a read leaves the same files as one before it.
    **{each.value: Fault(_CRASH, _CHANGING_CALLS, survivors=each) for each in Survivors},
}


@dataclass(frozen=True, slots=True)
class Call:
    """One call of a run. Threads interleave, so only calls with the same name and path count."""

    name: str
    path: str
    """A shell pattern."""
    number: int = 0


class _Mode(IntEnum):
    OFF = 0
    RECORDING = 1
    ARMED = 2


class _Control(ctypes.Structure):
    _fields_ = (
        *[(name, ctypes.c_int) for name in ("mode", "has_fired", "countdown", "effect")],
        *[(name, ctypes.c_char * 256) for name in ("pattern", "lasting_calls")],
    )


class InterposedDisk:
    """The directory `root`, as the processes with `environment` see it.

    Unlike `FuseDisk`, it sees each call of a program, even one that the kernel serves from its
    cache. So it can fail any single call or crash just after it, and it needs no privileges. It
    neither tears writes nor delays syncs.
    """

    def __init__(self, home: Path, library: Path) -> None:
        """`home` is an empty directory, and `library` comes from `build_interposer`. `crash` needs
        a file system that does not reuse inode numbers, such as tmpfs.
        """
        self.root = home / "files"
        self.environment = {"FAULTY_DISK": str(home), "LD_PRELOAD": str(library)}
        self._synced = home / "synced"
        self._trace = home / "trace"
        self.root.mkdir()
        self._synced.mkdir()
        with (home / "control").open("w+b") as file:
            file.truncate(ctypes.sizeof(_Control))
            self._control = _Control.from_buffer(mmap.mmap(file.fileno(), 0))

    def record(self) -> None:
        """Starts recording calls."""
        self._trace.write_text("")
        self._control.mode = _Mode.RECORDING

    def recorded_calls(self) -> Iterator[Call]:
        """Yields the calls between `record` and `heal`."""
        counts = Counter[str]()
        for line in _VARYING_PART.sub("*", self._trace.read_text()).splitlines():
            name, path = line.split(" ", 1)
            yield Call(name, path, counts[line])
            counts[line] += 1

    def arm(self, call: Call, fault: Fault) -> None:
        """Lets a fault happen at a later call."""
        control = self._control
        control.has_fired = False
        control.countdown = call.number
        control.effect = fault.effect
        control.pattern = f"{call.name} {call.path}".encode()
        control.lasting_calls = f" {' '.join(fault.calls)} ".encode() if fault.is_lasting else b""
        control.mode = _Mode.ARMED

    @property
    def has_fired(self) -> bool:
        """Whether the fault has happened since `arm` or `reset`."""
        return bool(self._control.has_fired)

    @property
    def has_crashed(self) -> bool:
        """Whether that was a crash. Processes that it has not killed hang at their next call."""
        return self.has_fired and self._control.effect == _CRASH

    def heal(self) -> None:
        """Ends the fault or the recording."""
        self._control.mode = _Mode.OFF

    def reset(self) -> None:
        """Forgets the fault, and takes all current files as synced."""
        self.heal()
        self._control.has_fired = False
        shutil.rmtree(self._synced)
        self._synced.mkdir()
        self._sync_names()
        for path in filter(Path.is_file, self.root.rglob("*")):
            shutil.copyfile(path, self._synced / str(path.stat().st_ino))

    def crash(self, survivors: Survivors) -> None:
        """Drops what a crash loses. No process may be using the disk."""
        if survivors is Survivors.EVERYTHING:
            return
        if survivors is Survivors.NAMES:
            self._sync_names()
        inode = str(self.root.stat().st_ino)
        shutil.rmtree(self.root)
        self._rebuild(self.root, inode, is_directory=True)

    def _sync_names(self) -> None:
        for directory in (self.root, *filter(Path.is_dir, self.root.rglob("*"))):
            lines = [f"{p.stat().st_ino} {p.is_dir():d} {p.name}\n" for p in directory.iterdir()]
            (self._synced / str(directory.stat().st_ino)).write_text("".join(lines))

    def _rebuild(self, path: Path, inode: str, *, is_directory: bool) -> None:
        copy = self._synced / inode
        content = copy.read_bytes() if copy.exists() else b""
        if not is_directory:
            path.write_bytes(content)
            return
        path.mkdir(0o700)
        for line in content.decode().splitlines():
            child, kind, name = line.split(" ", 2)
            if name not in (".", ".."):
                self._rebuild(path / name, child, is_directory=kind == "1")


def build_interposer(directory: Path) -> Path:
    """Compiles the library into `directory`, and returns its path."""
    library = directory / "interposer.so"
    source = Path(__file__).with_name("interposer.c")
    run_command(require_program("cc"), "-shared", "-fPIC", "-o", library, source, "-ldl")
    return library
