"""The bbolt file format. All integers are little-endian.

A file is a sequence of equally sized pages. A page starts with a header, and its content continues
on `overflow` further pages:

    header    page id (8), kind (2), count (2), overflow (4)

Pages 0 and 1 are meta pages, written alternately. The valid one with the higher txid is current:

    meta      magic (4), version (4), page size (4), flags (4), root bucket's header (16),
              freelist page (8), pages in use (8), txid (8), FNV-1a 64 of these fields (8)

The freelist page lists the unused pages. A bucket is a B+ tree of pages. A node holds its element
headers, followed by the keys and values. A position is relative to the element's own header:

    branch    position (4), key size (4), page id (8)               per child, with its first key
    leaf      flags (4), position (4), key size (4), value size (4)                      per item

An item with flag 1 is a bucket. Its value is the bucket header (root page, sequence). If the root
page is 0, the bucket is inline: its only leaf page follows the header.
"""

from struct import Struct
from typing import Final

PAGE_HEADER: Final = Struct("<QHHI")
META_FIELDS: Final = Struct("<IIIIQQQQQ")
"""The fields of a meta page, without the checksum that follows them."""
CHECKSUM: Final = Struct("<Q")
BRANCH_ELEMENT: Final = Struct("<IIQ")
LEAF_ELEMENT: Final = Struct("<IIII")
BUCKET_HEADER: Final = Struct("<QQ")
"""A bucket header: root page ID and sequence."""

KIND_BRANCH: Final = 0x01
KIND_LEAF: Final = 0x02
KIND_META: Final = 0x04
KIND_FREELIST: Final = 0x10
KIND_NAMES: Final = {
    KIND_BRANCH: "branch",
    KIND_LEAF: "leaf",
    KIND_META: "meta",
    KIND_FREELIST: "freelist",
}

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2
FLAG_BUCKET: Final = 0x01
NO_FREELIST: Final = 2**64 - 1
"""The value of a meta page's freelist field when the file stores no freelist (bbolt's
`PgidNoFreelist`).
"""
FREELIST_COUNT_OVERFLOW: Final = 0xFFFF
"""The value of a freelist page's 16-bit count field which means that the real count is in the first
eight bytes of the page's body.
"""
PAGE_SIZES: Final = tuple(1 << power for power in range(10, 17))
"""The supported bbolt page sizes, 1 KiB to 64 KiB. bbolt uses the OS page size of the machine that
creates the file.
"""
MAX_KEY_BYTES: Final = 32768

_FNV_BASIS: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3


class BboltError(Exception):
    """The file is not a valid bbolt database. The message names the corrupt page."""

    def __init__(self, page: int, reason: str) -> None:
        super().__init__(f"page {page}: {reason}")
        self.page = page


def fnv1a(data: bytes) -> int:
    """Returns the 64-bit FNV-1a hash of `data`, which is the checksum of a meta page."""
    result = _FNV_BASIS
    for byte in data:
        result = (result ^ byte) * _FNV_PRIME & 0xFFFFFFFFFFFFFFFF
    return result
