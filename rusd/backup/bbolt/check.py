"""Checks that every page of a bbolt file is either referenced exactly once or in the freelist."""

from typing import Final

from rusd.backup.bbolt.layout import NO_FREELIST, BboltError
from rusd.backup.bbolt.reader import BboltDatabase

_PAGE_UNSEEN: Final = 0
_PAGE_USED: Final = 1
_PAGE_FREE: Final = 2


class PageUsageChecker:
    """Tracks the use of each page. Call `visit` for every page of every bucket, then `finish`."""

    def __init__(self, database: BboltDatabase) -> None:
        """Marks the meta pages, the freelist, the free pages and the root bucket of `database` as
        accounted for. Raises BboltError if any of them is corrupt.
        """
        if database.meta_page_error is not None:
            raise database.meta_page_error
        self._page_states = bytearray(database.meta.page_count)
        self._page_states[0:2] = bytes((_PAGE_USED, _PAGE_USED))
        self._has_freelist = database.meta.freelist != NO_FREELIST
        freelist = database.meta.freelist
        for number in database.free_pages(self.visit):
            if not 2 <= number < len(self._page_states):
                raise BboltError(freelist, f"the freelist has page {number}, which is out of range")
            if self._page_states[number] != _PAGE_UNSEEN:
                raise BboltError(number, "in the freelist twice, or both free and in use")
            self._page_states[number] = _PAGE_FREE
        database.visit_root(self.visit)

    def visit(self, number: int, count: int) -> None:
        """Marks `count` pages, starting at page `number`, as used by one node. Raises
        BboltError.
        """
        for page in range(number, number + count):
            if self._page_states[page] == _PAGE_FREE:
                raise BboltError(page, "both in use and in the freelist")
            if self._page_states[page] == _PAGE_USED:
                raise BboltError(page, "referenced twice")
            self._page_states[page] = _PAGE_USED

    def finish(self) -> None:
        """Raises BboltError if a page is neither used nor free. Call it after visiting
        all pages.
        """
        if self._has_freelist and (lost := self._page_states.find(_PAGE_UNSEEN)) >= 0:
            raise BboltError(lost, "neither in use nor in the freelist")
