"""Writes a bbolt file sequentially from buckets of sorted items, in two passes.

The meta pages come first but refer to the root, which comes last. `measure` therefore computes the
layout first, so that `write` can stream the file without storing it.
"""

from collections.abc import Iterable
from functools import cache
from struct import Struct
from typing import BinaryIO, Final, NamedTuple

from rusd.backup.bbolt.layout import (
    BRANCH_ELEMENT,
    BUCKET_HEADER,
    CHECKSUM,
    FLAG_BUCKET,
    KIND_BRANCH,
    KIND_FREELIST,
    KIND_LEAF,
    KIND_META,
    LEAF_ELEMENT,
    MAGIC,
    MAX_KEY_BYTES,
    META_FIELDS,
    PAGE_HEADER,
    VERSION,
    fnv1a,
)

_FREELIST_PAGE: Final = 2
_PAGE_HEADER_BYTES: Final = PAGE_HEADER.size
_LEAF_ELEMENT_BYTES: Final = LEAF_ELEMENT.size
_BRANCH_ELEMENT_BYTES: Final = BRANCH_ELEMENT.size
"""Compiled code reads these constants without the attribute lookup that `Struct.size` costs."""

_LEAF_FREE_SPACE_DIVISOR: Final = 16
"""Limits the wasted space in a leaf to 1/16 of its data. If the next item does not fit and more
than that is free, the leaf grows by overflow pages instead of ending.

With single-page leaves, large values would leave up to half of each page unused.
"""
_MAX_LEAF_BYTES: Final = 64 << 10
"""The size above which a leaf no longer grows by overflow pages to reduce wasted space. Leaves are
kept small because bbolt rewrites a whole leaf on each change.
"""

BucketItems = Iterable[tuple[bytes, bytes]]
"""The keys and values of a bucket, in key order."""
Buckets = Iterable[tuple[bytes, BucketItems]]
"""The contents of a bbolt database: pairs of a bucket name and that bucket's items. The buckets may
be in any order.
"""


class FileLayout(NamedTuple):
    """The values that the meta pages need: page size, page count and root page ID."""

    page_size: int
    page_count: int
    root: int

    @property
    def size(self) -> int:
        """The file size in bytes."""
        return self.page_count * self.page_size


def measure(buckets: Buckets, page_size: int = 4096) -> FileLayout:
    """Returns the layout of the file that `write` would produce.

    Raises ValueError for duplicate buckets, and for keys that are empty, too long or out of order.
    """
    return _PageWriter(None, page_size).write(buckets)


def write(file: BinaryIO, buckets: Buckets, layout: FileLayout) -> None:
    """Writes a database sequentially, with the `layout` that `measure` returned for the same
    buckets.

    Raises ValueError if the buckets do not match the layout.
    """
    # bbolt expects two meta pages. Both refer to the same root, so a reader can use either.
    for number in (0, 1):
        meta = META_FIELDS.pack(
            MAGIC,
            VERSION,
            layout.page_size,
            0,
            layout.root,
            0,
            _FREELIST_PAGE,
            layout.page_count,
            number,
        )
        page = PAGE_HEADER.pack(number, KIND_META, 0, 0) + meta + CHECKSUM.pack(fnv1a(meta))
        file.write(page.ljust(layout.page_size, b"\0"))
    if _PageWriter(file, layout.page_size).write(buckets) != layout:
        raise ValueError("the buckets do not match the measured layout")


class _PageWriter:
    """Writes the freelist and B+ tree pages of a bbolt file. If `file` is None, it only counts the
    pages, for `measure`.
    """

    def __init__(self, file: BinaryIO | None, page_size: int) -> None:
        self._file = file
        self._page_size = page_size
        self._next_page_id = _FREELIST_PAGE

    def write(self, buckets: Buckets) -> FileLayout:
        self._write_page(KIND_FREELIST, 0, _PAGE_HEADER_BYTES, [])
        headers: dict[bytes, bytes] = {}
        for name, items in buckets:
            if name in headers:
                raise ValueError(f"duplicate bucket {name!r}")
            # As in bbolt, a bucket of up to a quarter of a page is stored inline in its header.
            headers[name] = self._write_tree(items, self._page_size // 4)
        root, _ = BUCKET_HEADER.unpack(self._write_tree(sorted(headers.items()), 0, FLAG_BUCKET))
        return FileLayout(self._page_size, self._next_page_id, root)

    def _write_tree(self, items: BucketItems, inline_bytes: int, flags: int = 0) -> bytes:
        """Writes a bucket's B+ tree and returns its header.

        A bucket that fits in `inline_bytes` is not written, but appended to the header.
        """
        levels: list[_BranchBuilder] = []
        # The items of the leaf page that is being filled: each key is followed by its value.
        leaf: list[bytes] = []
        size = _PAGE_HEADER_BYTES
        last = b""
        page_size = self._page_size
        for key, value in items:
            if not last < key:
                raise ValueError(f"key {key!r} does not come after {last!r}")
            if len(key) > MAX_KEY_BYTES:
                raise ValueError(f"a key of {len(key)} bytes is too long")
            last = key
            needed = _LEAF_ELEMENT_BYTES + len(key) + len(value)
            free = -size % page_size
            if (
                needed > free
                and leaf
                and (free * _LEAF_FREE_SPACE_DIVISOR <= size or size > _MAX_LEAF_BYTES)
            ):
                self._add_child(levels, 0, leaf[0], self._write_leaf(leaf, size, flags))
                leaf = []
                size = _PAGE_HEADER_BYTES
            leaf.append(key)
            leaf.append(value)
            size += needed
        if not levels and size <= inline_bytes:
            header = BUCKET_HEADER.pack(0, 0) + PAGE_HEADER.pack(0, KIND_LEAF, len(leaf) // 2, 0)
            return b"".join((header, _leaf_elements(leaf, flags), *leaf))
        root = self._write_leaf(leaf, size, flags)
        first = leaf[0] if leaf else b""
        for level, branch in enumerate(levels):
            branch.add(first, root)
            if level + 1 < len(levels) or len(branch.children) > 1:
                first = branch.keys[0]
                root = self._write_page(KIND_BRANCH, *branch.take())
        return BUCKET_HEADER.pack(root, 0)

    def _add_child(self, levels: list["_BranchBuilder"], level: int, key: bytes, page: int) -> None:
        """Adds a child page to the branch at `level`, first writing that branch if it is full."""
        if level == len(levels):
            levels.append(_BranchBuilder())
        branch = levels[level]
        if (
            branch.size + _BRANCH_ELEMENT_BYTES + len(key) > self._page_size
            and len(branch.children) > 1
        ):
            first = branch.keys[0]
            self._add_child(levels, level + 1, first, self._write_page(KIND_BRANCH, *branch.take()))
        branch.add(key, page)

    def _write_leaf(self, leaf: list[bytes], size: int, flags: int) -> int:
        """Writes a leaf page of alternating keys and values. Returns its id."""
        body = [] if self._file is None else [_leaf_elements(leaf, flags), *leaf]
        return self._write_page(KIND_LEAF, len(leaf) // 2, size, body)

    def _write_page(self, kind: int, count: int, size: int, body: list[bytes]) -> int:
        """Writes a page, with as many overflow pages as it needs. Returns its id."""
        number = self._next_page_id
        page_size = self._page_size
        pages = -(-size // page_size)
        if self._file is not None:
            header = PAGE_HEADER.pack(number, kind, count, pages - 1)
            self._file.write(b"".join([header, *body, bytes(pages * page_size - size)]))
        self._next_page_id += pages
        return number


class _BranchBuilder:
    """A branch page that is being filled."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.children: list[int] = []
        self.size = _PAGE_HEADER_BYTES

    def add(self, key: bytes, page: int) -> None:
        self.keys.append(key)
        self.children.append(page)
        self.size += _BRANCH_ELEMENT_BYTES + len(key)

    def take(self) -> tuple[int, int, list[bytes]]:
        """Returns the page's element count, size and body, and empties the branch."""
        keys = self.keys
        children = self.children
        size = self.size
        headers: list[bytes] = []
        position = _BRANCH_ELEMENT_BYTES * len(keys)
        for key, child in zip(keys, children, strict=True):
            headers.append(BRANCH_ELEMENT.pack(position, len(key), child))
            position += len(key) - _BRANCH_ELEMENT_BYTES
        self.keys = []
        self.children = []
        self.size = _PAGE_HEADER_BYTES
        return len(keys), size, headers + keys


def _leaf_elements(leaf: list[bytes], flags: int) -> bytes:
    """Returns the element headers of a leaf page of alternating keys and values."""
    count = len(leaf) // 2
    fields = [flags] * (4 * count)
    position = _LEAF_ELEMENT_BYTES * count
    for number in range(count):
        key_size = len(leaf[2 * number])
        value_size = len(leaf[2 * number + 1])
        fields[4 * number + 1] = position
        fields[4 * number + 2] = key_size
        fields[4 * number + 3] = value_size
        position += key_size + value_size - _LEAF_ELEMENT_BYTES
    # Packing all element headers in one call takes a third of the time of one call per item.
    return _elements_struct(count).pack(*fields)


@cache
def _elements_struct(count: int) -> Struct:
    return Struct(f"<{4 * count}I")
