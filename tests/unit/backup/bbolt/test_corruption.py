"""Tests of corrupt bbolt files: the error names the page, or at most one item is affected."""

import random
from pathlib import Path

import pytest

from rusd.backup.bbolt import BboltDatabase, BboltError
from rusd.backup.bbolt.check import PageUsageChecker
from rusd.backup.bbolt.layout import (
    BRANCH_ELEMENT,
    CHECKSUM,
    KIND_BRANCH,
    KIND_LEAF,
    META_FIELDS,
    PAGE_HEADER,
    fnv1a,
)
from tests.unit.backup.bbolt.files import SMALL, Buckets, read, written

BUCKETS: Buckets = {
    b"big": {b"key%04d" % number: b"value%d" % number * 5 for number in range(150)},
    b"large": {b"one": b"1" * 3000, b"two": b"2"},
    b"small": {b"a": b"1", b"b": b"2"},
    b"empty": {},
}


@pytest.fixture
def whole(tmp_path: Path) -> bytearray:
    """Returns the bytes of a valid file with every kind of page."""
    return bytearray(written(tmp_path / "whole", BUCKETS).read_bytes())


def parts_of(buckets: Buckets) -> list[object]:
    """Returns the bucket names and the items, in file order."""
    return [part for name in sorted(buckets) for part in (name, *sorted(buckets[name].items()))]


def different(found: Buckets) -> int:
    """Returns the number of bucket names and items that differ from `BUCKETS`."""
    pairs = zip(parts_of(found), parts_of(BUCKETS), strict=True)
    return sum(1 for seen, wanted in pairs if seen != wanted)


def test_a_flipped_bit_is_found_or_changes_one_item_at_most(
    whole: bytearray, tmp_path: Path
) -> None:
    """Flips a random bit in every eleventh byte of the file."""
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}")
    chance = random.Random(seed)
    path = tmp_path / "flipped"
    outcomes = {"found": 0, "no page": 0, "the same": 0, "in one item or name": 0}
    for offset in range(chance.randrange(11), len(whole), 11):
        data = bytearray(whole)
        data[offset] ^= 1 << chance.randrange(8)
        path.write_bytes(data)
        try:
            found = read(path)
        except BboltError as error:
            named = str(error).startswith(f"page {error.page}: ")
            outcomes["found" if named else "no page"] += 1
            continue
        if found == BUCKETS:
            outcomes["the same"] += 1
            continue
        assert different(found) == 1, f"byte {offset}"
        outcomes["in one item or name"] += 1
    print(outcomes)
    assert not outcomes.pop("no page")
    assert all(outcomes.values()), outcomes


def page_of(whole: bytearray, kind: int) -> int:
    """Returns the ID of the first page of a kind."""
    for start in range(2 * SMALL, len(whole), SMALL):
        number, found, _, _ = PAGE_HEADER.unpack_from(whole, start)
        if found == kind and number == start // SMALL:
            return int(number)
    raise AssertionError(kind)


def expect(whole: bytearray, tmp_path: Path, match: str) -> None:
    """Checks that reading `data` as a file raises a BboltError that matches `match`."""
    path = tmp_path / "corrupt"
    path.write_bytes(whole)
    with pytest.raises(BboltError, match=match):
        read(path)


def test_a_tree_with_a_loop_is_not_followed(whole: bytearray, tmp_path: Path) -> None:
    """A branch refers to itself, or to another page twice."""
    branch = page_of(whole, KIND_BRANCH)
    first = branch * SMALL + PAGE_HEADER.size
    for child, what in ((branch, "twice"), (page_of(whole, KIND_LEAF), "out of range|order|twice")):
        looped = bytearray(whole)
        position, size, _ = BRANCH_ELEMENT.unpack_from(looped, first + BRANCH_ELEMENT.size)
        BRANCH_ELEMENT.pack_into(looped, first + BRANCH_ELEMENT.size, position, size, child)
        path = tmp_path / "looped"
        path.write_bytes(looped)
        with BboltDatabase(path) as database, pytest.raises(BboltError, match=what):
            for _ in database.items(b"big"):
                pass


def with_meta(whole: bytearray, **changes: int) -> bytearray:
    """Returns a copy with changed fields in both meta pages, and with valid checksums."""
    names = (
        "magic",
        "version",
        "page_size",
        "flags",
        "root",
        "sequence",
        "freelist",
        "pages",
        "transaction",
    )
    copy = bytearray(whole)
    for number in (0, 1):
        start = number * SMALL + PAGE_HEADER.size
        values = dict(zip(names, META_FIELDS.unpack_from(copy, start), strict=True)) | changes
        META_FIELDS.pack_into(copy, start, *values.values())
        checksum = fnv1a(bytes(copy[start : start + META_FIELDS.size]))
        CHECKSUM.pack_into(copy, start + META_FIELDS.size, checksum)
    return copy


def test_what_the_meta_pages_say_is_checked(whole: bytearray, tmp_path: Path) -> None:
    """The checksums are valid, so only the validation of the fields can detect the corruption."""
    pages = len(whole) // SMALL
    for changes, match in (
        ({"page_size": 1000}, "page 0: unsupported page size 1000"),
        ({"root": pages + 5}, f"page {pages + 5}: outside of the {pages} pages"),
        ({"root": 0}, "page 0: an inline bucket is truncated"),
        ({"freelist": page_of(whole, KIND_LEAF)}, "a leaf page where the freelist should be"),
        ({"pages": 2**60}, "the file is truncated here"),
    ):
        expect(with_meta(whole, **changes), tmp_path, match)
    expect(whole[:50], tmp_path, "page 0: the file has only 50 bytes")


def test_one_meta_page_is_enough_but_not_whole(whole: bytearray, tmp_path: Path) -> None:
    """A crash may tear one meta page. The file is still readable, but verification fails."""
    for number in (0, 1):
        damaged = bytearray(whole)
        damaged[number * SMALL + 40] ^= 1
        path = tmp_path / f"meta{number}"
        path.write_bytes(damaged)
        assert read(path, strictly=False) == BUCKETS
        with (
            BboltDatabase(path) as database,
            pytest.raises(BboltError, match=f"page {number}: .*checksum"),
        ):
            PageUsageChecker(database)
    damaged = bytearray(whole)
    damaged[40] ^= 1
    damaged[SMALL + 40] ^= 1
    expect(damaged, tmp_path, "page 0: the meta page's checksum is wrong")


def test_pages_in_the_freelist_are_not_used_and_no_page_is_lost(
    whole: bytearray, tmp_path: Path
) -> None:
    """Every page belongs either to the freelist or to a tree."""
    free = bytearray(whole)
    PAGE_HEADER.pack_into(free, 2 * SMALL, 2, 0x10, 1, 0)
    free[2 * SMALL + PAGE_HEADER.size : 2 * SMALL + PAGE_HEADER.size + 8] = (4).to_bytes(
        8, "little"
    )
    expect(free, tmp_path, "page 4: both in use and in the freelist")
    lost = with_meta(whole, pages=len(whole) // SMALL + 1) + bytes(SMALL)
    expect(lost, tmp_path, f"page {len(whole) // SMALL}: neither in use nor in the freelist")
    many = bytearray(whole)
    PAGE_HEADER.pack_into(many, 2 * SMALL, 2, 0x10, 0xFFFF, 0)
    many[2 * SMALL + PAGE_HEADER.size : 2 * SMALL + PAGE_HEADER.size + 8] = (2**40).to_bytes(
        8, "little"
    )
    expect(many, tmp_path, "page 2: a freelist of 1099511627776 pages does not fit")
