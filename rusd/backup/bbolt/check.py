"""Checks that every page of a bbolt file is either referenced exactly once or in the freelist."""

from typing import Final

from rusd.backup.bbolt.layout import NO_FREELIST, BboltError
from rusd.backup.bbolt.reader import Database

_UNKNOWN: Final = 0
_USED: Final = 1
_FREE: Final = 2


class Accounting:
    """Tracks the use of each page. Call `visit` for every page of every bucket, then `finish`."""

    def __init__(self, database: Database) -> None:
        """Raises BboltError if a meta page, the root bucket or the freelist is corrupt."""
        if database.damaged_meta is not None:
            raise database.damaged_meta
        self._pages = bytearray(database.meta.pages)
        self._pages[0:2] = bytes((_USED, _USED))
        self._knows_free = database.meta.freelist != NO_FREELIST
        freelist = database.meta.freelist
        for number in database.free_pages(self.visit):
            if not 2 <= number < len(self._pages):
                raise BboltError(freelist, f"the freelist has page {number}, which is out of range")
            if self._pages[number] != _UNKNOWN:
                raise BboltError(number, "in the freelist twice, or both free and in use")
            self._pages[number] = _FREE
        database.visit_root(self.visit)

    def visit(self, number: int, count: int) -> None:
        """Marks `count` pages, starting at page `number`, as used by one node. Raises
        BboltError.
        """
        for page in range(number, number + count):
            if self._pages[page] == _FREE:
                raise BboltError(page, "both in use and in the freelist")
            if self._pages[page] == _USED:
                raise BboltError(page, "referenced twice")
            self._pages[page] = _USED

    def finish(self) -> None:
        """Raises BboltError if a page is neither used nor free. Call it after visiting
        all pages.
        """
        if self._knows_free and (lost := self._pages.find(_UNKNOWN)) >= 0:
            raise BboltError(lost, "neither in use nor in the freelist")
