"""A simulated disk that loses unsynced writes on power loss.

It is a FUSE file system for one member's data directory, served by a helper process. Each file has
two copies: the live content that programs see, and the durable content. An fsync applies the
pending writes to the durable copy. On power loss, each write since the last fsync is kept, lost, or
torn at 512-byte sectors, depending on the seed.

Directory entries are journaled as on ext4: any fsync makes all of them durable, and a prefix of the
later creations, renames and removals survives. A `strict` disk guarantees only what POSIX does:
only a directory's fsync makes its entries durable, and each later change survives independently.

The disk can also be full, be slow, or fail an fsync. After a failed fsync, as on Linux, programs
still see the data, but it never becomes durable.

Requires Linux, /dev/fuse and permission to mount. The disk is unmounted when the process exits.
"""

import errno
import itertools
import json
import os
import select
import signal
import stat
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

from tests.cluster.child import Child, say
from tests.cluster.fuse import Attributes, Server, mount, unmount

SECTOR: Final = 512
_KEEP_SIZE, _PUNCH_HOLE, _ZERO_RANGE = 1, 2, 16
_CAPACITY: Final = 1 << 40


class Disk:
    """Controls a simulated disk. Raises HelperProcessError if FUSE cannot be mounted."""

    def __init__(self, folder: Path, seed: int, strict: bool = False) -> None:
        """Creates the directory and mounts an empty disk on it."""
        folder.mkdir(parents=True)
        self._child = Child("tests.cluster.disk", folder, seed, int(strict))

    def lose_power(self) -> dict[str, int]:
        """Simulates a power loss. The programs that use the disk must have been killed.

        Returns the number of unsynced writes that were `kept`, `lost` and `torn`.
        """
        return self._child.ask("power")

    def fill(self, full: bool = True) -> None:
        """Makes writes fail with ENOSPC, including overwrites, as on a copy-on-write file
        system.
        """
        self._child.ask({"full": full})

    def fail_syncs(self, count: int) -> None:
        """Makes the next `count` fsyncs fail with EIO."""
        self._child.ask({"fail_syncs": count})

    def slow_syncs(self, seconds: float) -> None:
        """Delays every fsync by `seconds`."""
        self._child.ask({"sync_seconds": seconds})

    def hold_syncs(self) -> None:
        """Blocks all fsyncs until the power loss, so that it hits writes in progress."""
        self._child.ask({"hold_syncs": True})

    def counts(self) -> dict[str, int]:
        """Returns the number of fsyncs that have `failed`, and that were `held`."""
        return self._child.ask("counts")

    def close(self) -> None:
        """Unmounts the disk and stops the helper process."""
        self._child.close()


@dataclass(frozen=True, slots=True)
class _Write:
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class _Resize:
    size: int


@dataclass(eq=False)
class _Node:
    number: int
    mode: int
    live: int = -1
    """File descriptor of the content that programs see; -1 for a directory."""
    platter: int = -1
    """File descriptor of the durable content."""
    allocated: int = 0
    pending: list[_Write | _Resize] = field(default_factory=list)
    """Changes that are not durable yet, oldest first."""
    differs: bool = False
    """Whether a failed fsync has discarded data that programs still see."""
    names: dict[bytes, "_Node"] = field(default_factory=dict)
    durable_names: dict[bytes, "_Node"] = field(default_factory=dict)
    links: int = 0
    durable_links: int = 0
    handles: int = 0
    changed: float = field(default_factory=time.time)

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.mode)


_Change = list[tuple[_Node, bytes, _Node | None]]
"""An atomic change of directory entries: (directory, name, new node or None to remove)."""


class _Files:
    """The in-process file system that implements `fuse.Filesystem`."""

    def __init__(self, folder: Path, seed: int, strict: bool) -> None:
        self._folder = folder
        self._random = Random(seed)
        self._strict = strict
        self._root = _Node(1, 0o040755, links=2)
        self._nodes = {1: self._root}
        self._newest = 1
        self._journal: list[_Change] = []
        """Directory entry changes that are not durable yet."""
        self.full = False
        self.fail_syncs = 0
        self.sync_seconds = 0.0
        self.hold_syncs = False
        self.counts = {"failed": 0, "held": 0}

    # the kernel's requests

    def lookup(self, parent: int, name: bytes) -> int:
        return self._named(parent, name).number

    def attributes(self, node: int) -> Attributes:
        each = self._nodes[node]
        size = 4096 if each.is_folder else os.fstat(each.live).st_size
        blocks = (each.allocated + 511) // 512
        return Attributes(node, each.mode, size, blocks, each.links, each.changed)

    def set_mode(self, node: int, mode: int) -> None:
        self._nodes[node].mode = stat.S_IFMT(self._nodes[node].mode) | stat.S_IMODE(mode)

    def resize(self, node: int, size: int) -> None:
        each = self._nodes[node]
        self._take_space(each, min(each.allocated, size))
        os.ftruncate(each.live, size)
        each.pending.append(_Resize(size))
        each.changed = time.time()

    def create(self, parent: int, name: bytes, mode: int) -> int:
        folder = self._nodes[parent]
        if name in folder.names:
            raise OSError(errno.EEXIST, "exists")
        self._require_space(1)
        self._newest += 1
        node = _Node(self._newest, mode)
        if node.is_folder:
            node.links = 1
        else:
            node.live, node.platter = self._content(), self._content()
        self._nodes[node.number] = node
        self._change([(folder, name, node)])
        return node.number

    def link(self, node: int, parent: int, name: bytes) -> None:
        folder = self._nodes[parent]
        if name in folder.names:
            raise OSError(errno.EEXIST, "exists")
        self._require_space(1)
        self._change([(folder, name, self._nodes[node])])

    def unlink(self, parent: int, name: bytes) -> None:
        node = self._named(parent, name)
        if node.names:
            raise OSError(errno.ENOTEMPTY, "not empty")
        self._change([(self._nodes[parent], name, None)])

    def rename(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> None:
        node = self._named(parent, name)
        folder, target = self._nodes[parent], self._nodes[new_parent]
        replaced = target.names.get(new_name)
        if replaced is node:
            return
        if replaced is not None and replaced.names:
            raise OSError(errno.ENOTEMPTY, "not empty")
        self._change([(folder, name, None), (target, new_name, node)])

    def names(self, node: int) -> list[tuple[bytes, int]]:
        folder = self._nodes[node]
        return [(b".", node), (b"..", node)] + [
            (name, each.number) for name, each in folder.names.items()
        ]

    def open(self, node: int) -> None:
        self._nodes[node].handles += 1

    def close(self, node: int) -> None:
        self._nodes[node].handles -= 1
        self._free(self._nodes[node])

    def read(self, node: int, offset: int, size: int) -> bytes:
        return os.pread(self._nodes[node].live, size, offset)

    def write(self, node: int, offset: int, data: bytes) -> None:
        each = self._nodes[node]
        self._require_space(1)  # copy-on-write: a full disk also rejects overwrites
        self._take_space(each, max(each.allocated, offset + len(data)))
        os.pwrite(each.live, data, offset)
        each.pending.append(_Write(offset, data))
        each.changed = time.time()

    def allocate(self, node: int, offset: int, size: int, mode: int) -> None:
        each = self._nodes[node]
        now = os.fstat(each.live).st_size
        if mode & ~(_KEEP_SIZE | _PUNCH_HOLE | _ZERO_RANGE):
            raise OSError(errno.EOPNOTSUPP, "not supported")
        if mode & (_PUNCH_HOLE | _ZERO_RANGE):
            zeroed = min(size, max(0, now - offset))
            os.pwrite(each.live, bytes(zeroed), offset)
            each.pending.append(_Write(offset, bytes(zeroed)))
        if mode & _PUNCH_HOLE:
            return
        self._take_space(each, max(each.allocated, offset + size))
        if not mode & _KEEP_SIZE and offset + size > now:
            os.ftruncate(each.live, offset + size)
            each.pending.append(_Resize(offset + size))

    def sync(self, node: int) -> bool:
        each = self._nodes[node]
        if self.hold_syncs:
            self.counts["held"] += 1
            return False
        if self.sync_seconds:
            time.sleep(self.sync_seconds)
        if self.fail_syncs:
            self.fail_syncs -= 1
            self.counts["failed"] += 1
            each.pending.clear()
            each.differs = True
            raise OSError(errno.EIO, "a failed sync")
        for change in each.pending:
            _apply(each.platter, change)
        each.pending.clear()
        self._commit_names(each)
        return True

    def space(self) -> tuple[int, int]:
        return _CAPACITY, 0 if self.full else _CAPACITY

    # names

    def _named(self, parent: int, name: bytes) -> _Node:
        node = self._nodes[parent].names.get(name)
        if node is None:
            raise OSError(errno.ENOENT, "no such name")
        return node

    def _change(self, change: _Change) -> None:
        gone = []
        for folder, name, node in change:
            if (before := folder.names.pop(name, None)) is not None:
                before.links -= 1
                gone.append(before)
            if node is not None:
                folder.names[name] = node
                node.links += 1
            folder.changed = time.time()
        self._journal.append(change)
        for node in gone:
            self._free(node)

    def _commit_names(self, synced: _Node) -> None:
        """Makes the directory entry changes durable that an fsync of `synced` covers."""
        if not self._strict:
            durable, self._journal = self._journal, []
        else:
            durable = [each for each in self._journal if any(part[0] is synced for part in each)]
            self._journal = [each for each in self._journal if each not in durable]
        dropped = [node for change in durable for node in _make_durable(change)]
        for node in dropped:
            self._free(node)

    def _free(self, node: _Node) -> None:
        """Releases an unlinked file's space, and its content unless it is open or could survive a
        power loss.
        """
        if node.links or node.is_folder or node.number not in self._nodes:
            return
        self._take_space(node, 0)
        needed = any(part[2] is node for change in self._journal for part in change)
        if not node.handles and not node.durable_links and not needed:
            self._drop(node)

    def _drop(self, node: _Node) -> None:
        os.close(node.live)
        os.close(node.platter)
        del self._nodes[node.number]

    # content

    def _content(self) -> int:
        return os.open(self._folder, os.O_TMPFILE | os.O_RDWR, 0o600)

    def _take_space(self, node: _Node, allocated: int) -> None:
        self._require_space(allocated - node.allocated)
        node.allocated = allocated

    def _require_space(self, more: int) -> None:
        if more > 0 and self.full:
            raise OSError(errno.ENOSPC, "full")

    # power

    def lose_power(self) -> dict[str, int]:
        """Resets all files to their durable content, plus some of the unsynced changes."""
        self.hold_syncs = False
        counts = {"kept": 0, "lost": 0, "torn": 0}
        survive = self._random.randint(0, len(self._journal))
        for place, change in enumerate(self._journal):
            if self._random.random() < 0.5 if self._strict else place < survive:
                _make_durable(change)
        self._journal = []
        found = {self._root}
        waiting = [self._root]
        while waiting:
            for node in waiting.pop().durable_names.values():
                if node not in found:
                    found.add(node)
                    waiting.append(node)
        for node in list(self._nodes.values()):
            if node not in found:
                if node.is_folder:
                    del self._nodes[node.number]
                else:
                    self._drop(node)
                continue
            if not node.is_folder:
                self._tear(node, counts)
            node.handles = 0
            node.links = 1 if node.is_folder else node.durable_links
            node.names = dict(node.durable_names)
        return counts

    def _tear(self, node: _Node, counts: dict[str, int]) -> None:
        """Makes some pending writes durable: none, a prefix, or a random subset."""
        if not node.pending and not node.differs:
            return
        way = self._random.choice(("none", "prefix", "any"))
        end = self._random.randint(0, len(node.pending))
        for place, change in enumerate(node.pending):
            if way == "none" or (way == "prefix" and place > end):
                fate = "lost"
            elif way == "prefix":
                fate = "torn" if place == end else "kept"
            else:
                fate = self._random.choice(("kept", "torn", "lost"))
            if fate == "torn" and isinstance(change, _Resize):
                fate = "lost"
            counts[fate] += 1
            if fate == "kept":
                _apply(node.platter, change)
            elif fate == "torn":
                assert isinstance(change, _Write)
                self._apply_torn(node.platter, change, way)
        node.pending.clear()
        node.differs = False
        os.close(node.live)
        node.live = self._content()
        _copy(node.platter, node.live)

    def _apply_torn(self, content: int, change: _Write, way: str) -> None:
        first = -change.offset % SECTOR  # sectors of the disk, not of the write
        cuts = [0, *range(first or SECTOR, len(change.data), SECTOR), len(change.data)]
        keep = self._random.randrange(len(cuts))
        for place, (start, end) in enumerate(itertools.pairwise(cuts)):
            if place < keep if way == "prefix" else self._random.random() < 0.5:
                os.pwrite(content, change.data[start:end], change.offset + start)


def _make_durable(change: _Change) -> list[_Node]:
    """Applies a change to the durable directory entries. Returns the nodes that lost a link."""
    dropped = []
    for folder, name, node in change:
        if (before := folder.durable_names.pop(name, None)) is not None:
            before.durable_links -= 1
            dropped.append(before)
        if node is not None:
            folder.durable_names[name] = node
            node.durable_links += 1
    return dropped


def _apply(content: int, change: _Write | _Resize) -> None:
    if isinstance(change, _Resize):
        os.ftruncate(content, change.size)
    else:
        os.pwrite(content, change.data, change.offset)


def _copy(source: int, target: int) -> None:
    """Copies a file's content, preserving holes."""
    size = os.fstat(source).st_size
    os.ftruncate(target, size)
    end = 0
    while end < size:
        try:
            start = os.lseek(source, end, os.SEEK_DATA)
        except OSError:  # nothing but a hole follows
            return
        end = os.lseek(source, start, os.SEEK_HOLE)
        for place in range(start, end, 1 << 20):
            os.pwrite(target, os.pread(source, min(1 << 20, end - place), place), place)


def main() -> None:
    """Serves the disk. The arguments are the mount point, the seed, and 1 for a strict disk."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the test handles Ctrl-C and stops this process
    folder, seed, strict = sys.argv[1], int(sys.argv[2]), sys.argv[3] == "1"
    with tempfile.TemporaryDirectory(dir=Path(folder).parent) as contents:
        files = _Files(Path(contents), seed, strict)
        try:
            device = mount(folder)
        except OSError as error:
            say({"error": f"no FUSE: {error}"})
            return
        say({})
        try:
            while True:
                poll = select.poll()
                poll.register(device, select.POLLIN)
                poll.register(0, select.POLLIN)
                server = Server(device, files)
                while (request := _serve(poll, device, server, files)) == "more":
                    pass
                if request == "end":
                    return
                unmount(folder, device)
                counts = files.lose_power()
                device = mount(folder)
                say(dict(counts))
        finally:
            unmount(folder, device)


def _serve(poll: select.poll, device: int, server: Server, files: _Files) -> str:
    """Serves pending requests. Returns `power` or `end` for those commands, otherwise `more`."""
    ready = [descriptor for descriptor, _ in poll.poll()]
    if device in ready:
        server.answer_one()
    if 0 not in ready:
        return "more"
    line = sys.stdin.buffer.readline()
    if not line:
        return "end"
    request = json.loads(line)
    if request == "power":
        return "power"
    if request == "counts":
        say(dict(files.counts))
    else:
        for name, value in request.items():
            setattr(files, name, value)
        say({})
    return "more"


if __name__ == "__main__":
    main()
