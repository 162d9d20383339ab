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

from tests.support.cluster.child import HelperProcess, respond
from tests.support.cluster.fuse import FuseServer, InodeAttributes, mount, unmount

SECTOR_BYTES: Final = 512
_KEEP_SIZE = 1
_PUNCH_HOLE = 2
_ZERO_RANGE = 16
_CAPACITY_BYTES: Final = 1 << 40


class FuseDisk:
    """Controls a simulated disk. Raises HelperProcessError if FUSE cannot be mounted.

    Unlike `InterposedDisk`, it keeps the unsynced writes apart, so a power loss can keep or tear
    each of them. It also works for programs that bypass glibc, such as etcd. It cannot fail every
    call, because the kernel serves most reads and lookups from its cache.
    """

    def __init__(self, directory: Path, seed: int, strict: bool = False) -> None:
        """Creates the directory and mounts an empty disk on it."""
        directory.mkdir(parents=True)
        self._child = HelperProcess("tests.support.cluster.disk", directory, seed, int(strict))

    def lose_power(self) -> dict[str, int]:
        """Simulates a power loss. The programs that use the disk must have been killed.

        Returns the number of unsynced writes that were `kept`, `lost` and `torn`.
        """
        return self._child.request("power")

    def fill(self, full: bool = True) -> None:
        """Makes writes fail with ENOSPC, including overwrites, as on a copy-on-write file
        system.
        """
        self._child.request({"full": full})

    def fail_syncs(self, count: int) -> None:
        """Makes the next `count` fsyncs fail with EIO."""
        self._child.request({"fail_syncs": count})

    def slow_syncs(self, seconds: float) -> None:
        """Delays every fsync by `seconds`."""
        self._child.request({"sync_seconds": seconds})

    def hold_syncs(self) -> None:
        """Blocks all fsyncs until the power loss, so that it hits writes in progress."""
        self._child.request({"hold_syncs": True})

    def counts(self) -> dict[str, int]:
        """Returns the number of fsyncs that have `failed`, and that were `held`."""
        return self._child.request("counts")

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
class _Inode:
    number: int
    mode: int
    live_fd: int = -1
    """File descriptor of the content that programs see; -1 for a directory."""
    durable_fd: int = -1
    """File descriptor of the durable content."""
    allocated: int = 0
    pending: list[_Write | _Resize] = field(default_factory=list)
    """Changes that are not durable yet, oldest first."""
    has_lost_writes: bool = False
    """Whether a failed fsync has discarded data that programs still see."""
    names: dict[bytes, "_Inode"] = field(default_factory=dict)
    durable_names: dict[bytes, "_Inode"] = field(default_factory=dict)
    links: int = 0
    durable_links: int = 0
    handles: int = 0
    modified_at: float = field(default_factory=time.time)

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


_EntryChange = list[tuple[_Inode, bytes, _Inode | None]]
"""An atomic change of directory entries: (directory, name, new node or None to remove)."""


class _InodeTable(dict[int, _Inode]):
    """The inodes by number."""

    def __missing__(self, number: int) -> _Inode:
        # A file can be deleted between the kernel's lookup of its name and the request for it.
        raise OSError(errno.ENOENT, "no such inode")


class _FaultyFilesystem:
    """The in-process file system that implements `fuse.Filesystem`."""

    def __init__(self, directory: Path, seed: int, strict: bool) -> None:
        self._backing_directory = directory
        self._random = Random(seed)
        self._strict = strict
        self._root = _Inode(1, 0o040755, links=2)
        self._nodes = _InodeTable({1: self._root})
        self._last_inode_number = 1
        self._journal: list[_EntryChange] = []
        """Directory entry changes that are not durable yet."""
        self.full = False
        self.fail_syncs = 0
        self.sync_seconds = 0.0
        self.hold_syncs = False
        self.counts = {"failed": 0, "held": 0}

    # the kernel's requests

    def lookup(self, parent: int, name: bytes) -> int:
        return self._lookup_node(parent, name).number

    def attributes(self, node: int) -> InodeAttributes:
        each = self._nodes[node]
        size = 4096 if each.is_directory else os.fstat(each.live_fd).st_size
        blocks = (each.allocated + 511) // 512
        return InodeAttributes(node, each.mode, size, blocks, each.links, each.modified_at)

    def set_mode(self, node: int, mode: int) -> None:
        self._nodes[node].mode = stat.S_IFMT(self._nodes[node].mode) | stat.S_IMODE(mode)

    def resize(self, node: int, size: int) -> None:
        each = self._nodes[node]
        self._set_allocated(each, min(each.allocated, size))
        os.ftruncate(each.live_fd, size)
        each.pending.append(_Resize(size))
        each.modified_at = time.time()

    def create(self, parent: int, name: bytes, mode: int) -> int:
        directory = self._nodes[parent]
        if name in directory.names:
            raise OSError(errno.EEXIST, "exists")
        self._require_space(1)
        self._last_inode_number += 1
        node = _Inode(self._last_inode_number, mode)
        if node.is_directory:
            node.links = 1
        else:
            node.live_fd, node.durable_fd = self._new_backing_file(), self._new_backing_file()
        self._nodes[node.number] = node
        self._change_entries([(directory, name, node)])
        return node.number

    def link(self, node: int, parent: int, name: bytes) -> None:
        directory = self._nodes[parent]
        if name in directory.names:
            raise OSError(errno.EEXIST, "exists")
        self._require_space(1)
        self._change_entries([(directory, name, self._nodes[node])])

    def unlink(self, parent: int, name: bytes) -> None:
        node = self._lookup_node(parent, name)
        if node.names:
            raise OSError(errno.ENOTEMPTY, "not empty")
        self._change_entries([(self._nodes[parent], name, None)])

    def rename(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> None:
        node = self._lookup_node(parent, name)
        directory = self._nodes[parent]
        target = self._nodes[new_parent]
        replaced = target.names.get(new_name)
        if replaced is node:
            return
        if replaced is not None and replaced.names:
            raise OSError(errno.ENOTEMPTY, "not empty")
        self._change_entries([(directory, name, None), (target, new_name, node)])

    def names(self, node: int) -> list[tuple[bytes, int]]:
        directory = self._nodes[node]
        return [(b".", node), (b"..", node)] + [
            (name, each.number) for name, each in directory.names.items()
        ]

    def open(self, node: int) -> None:
        self._nodes[node].handles += 1

    def close(self, node: int) -> None:
        self._nodes[node].handles -= 1
        self._free(self._nodes[node])

    def read(self, node: int, offset: int, size: int) -> bytes:
        return os.pread(self._nodes[node].live_fd, size, offset)

    def write(self, node: int, offset: int, data: bytes) -> None:
        each = self._nodes[node]
        self._require_space(1)  # copy-on-write: a full disk also rejects overwrites
        self._set_allocated(each, max(each.allocated, offset + len(data)))
        os.pwrite(each.live_fd, data, offset)
        each.pending.append(_Write(offset, data))
        each.modified_at = time.time()

    def allocate(self, node: int, offset: int, size: int, mode: int) -> None:
        each = self._nodes[node]
        now = os.fstat(each.live_fd).st_size
        if mode & ~(_KEEP_SIZE | _PUNCH_HOLE | _ZERO_RANGE):
            raise OSError(errno.EOPNOTSUPP, "not supported")
        if mode & (_PUNCH_HOLE | _ZERO_RANGE):
            zeroed = min(size, max(0, now - offset))
            os.pwrite(each.live_fd, bytes(zeroed), offset)
            each.pending.append(_Write(offset, bytes(zeroed)))
        if mode & _PUNCH_HOLE:
            return
        self._set_allocated(each, max(each.allocated, offset + size))
        if not mode & _KEEP_SIZE and offset + size > now:
            os.ftruncate(each.live_fd, offset + size)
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
            each.has_lost_writes = True
            raise OSError(errno.EIO, "a failed sync")
        for change in each.pending:
            _apply(each.durable_fd, change)
        each.pending.clear()
        self._commit_names(each)
        return True

    def space(self) -> tuple[int, int]:
        return _CAPACITY_BYTES, 0 if self.full else _CAPACITY_BYTES

    # names

    def _lookup_node(self, parent: int, name: bytes) -> _Inode:
        node = self._nodes[parent].names.get(name)
        if node is None:
            raise OSError(errno.ENOENT, "no such name")
        return node

    def _change_entries(self, change: _EntryChange) -> None:
        unlinked = []
        for directory, name, node in change:
            if (before := directory.names.pop(name, None)) is not None:
                before.links -= 1
                unlinked.append(before)
            if node is not None:
                directory.names[name] = node
                node.links += 1
            directory.modified_at = time.time()
        self._journal.append(change)
        for node in unlinked:
            self._free(node)

    def _commit_names(self, synced: _Inode) -> None:
        """Makes the directory entry changes durable that an fsync of `synced` covers."""
        if not self._strict:
            durable = self._journal
            self._journal = []
        else:
            durable = [each for each in self._journal if any(part[0] is synced for part in each)]
            self._journal = [each for each in self._journal if each not in durable]
        dropped = [node for change in durable for node in _make_durable(change)]
        for node in dropped:
            self._free(node)

    def _free(self, node: _Inode) -> None:
        """Releases an unlinked file's space, and its content unless it is open or could survive a
        power loss.
        """
        if node.links or node.is_directory or node.number not in self._nodes:
            return
        self._set_allocated(node, 0)
        needed = any(part[2] is node for change in self._journal for part in change)
        if not node.handles and not node.durable_links and not needed:
            self._drop(node)

    def _drop(self, node: _Inode) -> None:
        os.close(node.live_fd)
        os.close(node.durable_fd)
        del self._nodes[node.number]

    # content

    def _new_backing_file(self) -> int:
        return os.open(self._backing_directory, os.O_TMPFILE | os.O_RDWR, 0o600)

    def _set_allocated(self, node: _Inode, allocated: int) -> None:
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
        for index, change in enumerate(self._journal):
            if self._random.random() < 0.5 if self._strict else index < survive:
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
                if node.is_directory:
                    del self._nodes[node.number]
                else:
                    self._drop(node)
                continue
            if not node.is_directory:
                self._tear(node, counts)
            node.handles = 0
            node.links = 1 if node.is_directory else node.durable_links
            node.names = dict(node.durable_names)
        return counts

    def _tear(self, node: _Inode, counts: dict[str, int]) -> None:
        """Makes some pending writes durable: none, a prefix, or a random subset."""
        if not node.pending and not node.has_lost_writes:
            return
        loss_mode = self._random.choice(("none", "prefix", "any"))
        end = self._random.randint(0, len(node.pending))
        for index, change in enumerate(node.pending):
            if loss_mode == "none" or (loss_mode == "prefix" and index > end):
                outcome = "lost"
            elif loss_mode == "prefix":
                outcome = "torn" if index == end else "kept"
            else:
                outcome = self._random.choice(("kept", "torn", "lost"))
            if outcome == "torn" and isinstance(change, _Resize):
                outcome = "lost"
            counts[outcome] += 1
            if outcome == "kept":
                _apply(node.durable_fd, change)
            elif outcome == "torn":
                assert isinstance(change, _Write)
                self._apply_torn(node.durable_fd, change, loss_mode)
        node.pending.clear()
        node.has_lost_writes = False
        os.close(node.live_fd)
        node.live_fd = self._new_backing_file()
        _copy(node.durable_fd, node.live_fd)

    def _apply_torn(self, content: int, change: _Write, loss_mode: str) -> None:
        first = -change.offset % SECTOR_BYTES  # sectors of the disk, not of the write
        cuts = [0, *range(first or SECTOR_BYTES, len(change.data), SECTOR_BYTES), len(change.data)]
        keep = self._random.randrange(len(cuts))
        for index, (start, end) in enumerate(itertools.pairwise(cuts)):
            if index < keep if loss_mode == "prefix" else self._random.random() < 0.5:
                os.pwrite(content, change.data[start:end], change.offset + start)


def _make_durable(change: _EntryChange) -> list[_Inode]:
    """Applies a change to the durable directory entries. Returns the nodes that lost a link."""
    dropped = []
    for directory, name, node in change:
        if (before := directory.durable_names.pop(name, None)) is not None:
            before.durable_links -= 1
            dropped.append(before)
        if node is not None:
            directory.durable_names[name] = node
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
        for offset in range(start, end, 1 << 20):
            os.pwrite(target, os.pread(source, min(1 << 20, end - offset), offset), offset)


def main() -> None:
    """Serves the disk. The arguments are the mount point, the seed, and 1 for a strict disk."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the test handles Ctrl-C and stops this process
    directory = sys.argv[1]
    seed = int(sys.argv[2])
    strict = sys.argv[3] == "1"
    with tempfile.TemporaryDirectory(dir=Path(directory).parent) as contents:
        files = _FaultyFilesystem(Path(contents), seed, strict)
        try:
            device = mount(directory)
        except OSError as error:
            respond({"error": f"no FUSE: {error}"})
            return
        respond({})
        try:
            while True:
                poll = select.poll()
                poll.register(device, select.POLLIN)
                poll.register(0, select.POLLIN)
                server = FuseServer(device, files)
                while (request := _serve(poll, device, server, files)) == "more":
                    pass
                if request == "end":
                    return
                unmount(directory, device)
                counts = files.lose_power()
                device = mount(directory)
                respond(dict(counts))
        finally:
            unmount(directory, device)


def _serve(poll: select.poll, device: int, server: FuseServer, files: _FaultyFilesystem) -> str:
    """Serves pending requests. Returns `power` or `end` for those commands, otherwise `more`."""
    ready = [descriptor for descriptor, _ in poll.poll()]
    if device in ready:
        server.handle_request()
    if 0 not in ready:
        return "more"
    line = sys.stdin.buffer.readline()
    if not line:
        return "end"
    request = json.loads(line)
    if request == "power":
        return "power"
    if request == "counts":
        respond(dict(files.counts))
    else:
        for name, value in request.items():
            setattr(files, name, value)
        respond({})
    return "more"


if __name__ == "__main__":
    main()
