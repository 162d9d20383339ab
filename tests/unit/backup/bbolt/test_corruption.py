"""Tests of corrupt bbolt files: the error names the page, or at most one item is affected."""

import random
from pathlib import Path
from struct import pack

import pytest

from rusd.backup.bbolt import BboltDatabase, BboltError
from rusd.backup.bbolt.check import PageUsageChecker
from rusd.backup.bbolt.layout import (
    BRANCH_ELEMENT,
    BUCKET_HEADER,
    CHECKSUM,
    KIND_BRANCH,
    KIND_FREELIST,
    KIND_LEAF,
    KIND_META,
    LEAF_ELEMENT,
    META_FIELDS,
    PAGE_HEADER,
    fnv1a,
)
from rusd.backup.reader import BackupReader, DigestError
from tests.support.backup.bbolt.files import SMALL_PAGE_BYTES, BucketDict, read_bbolt, write_bbolt

BUCKETS: BucketDict = {
    b"big": {b"key%04d" % number: b"value%d" % number * 5 for number in range(150)},
    b"large": {b"one": b"1" * 3000, b"two": b"2"},
    b"small": {b"a": b"1", b"b": b"2"},
    b"empty": {},
}


@pytest.fixture
def valid_file(tmp_path: Path) -> bytearray:
    """Returns the bytes of a valid file with every kind of page."""
    return bytearray(write_bbolt(tmp_path / "whole", BUCKETS).read_bytes())


def flatten(buckets: BucketDict) -> list[object]:
    """Returns the bucket names and the items, in file order."""
    return [part for name in sorted(buckets) for part in (name, *sorted(buckets[name].items()))]


def count_changed(found: BucketDict) -> int:
    """Returns the number of bucket names and items that differ from `BUCKETS`."""
    pairs = zip(flatten(found), flatten(BUCKETS), strict=True)
    return sum(1 for seen, wanted in pairs if seen != wanted)


@pytest.mark.medium
def test_bit_flip_is_detected_or_changes_at_most_one_item(
    valid_file: bytearray, tmp_path: Path
) -> None:
    """Flips a random bit in every eleventh byte of the file."""
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    path = tmp_path / "flipped"
    outcomes = {"found": 0, "no page": 0, "the same": 0, "in one item or name": 0}
    for offset in range(rng.randrange(11), len(valid_file), 11):
        data = bytearray(valid_file)
        data[offset] ^= 1 << rng.randrange(8)
        path.write_bytes(data)
        try:
            found = read_bbolt(path)
        except BboltError as error:
            named = str(error).startswith(f"page {error.page}: ")
            outcomes["found" if named else "no page"] += 1
            continue
        if found == BUCKETS:
            outcomes["the same"] += 1
            continue
        assert count_changed(found) == 1, f"byte {offset}"
        outcomes["in one item or name"] += 1
    print(outcomes)
    assert not outcomes.pop("no page")
    assert all(outcomes.values()), outcomes


def test_leaf_whose_count_became_zero_is_not_an_empty_bucket(
    valid_file: bytearray, tmp_path: Path
) -> None:
    start = valid_file.index(b"one" + BUCKETS[b"large"][b"one"])
    start -= start % SMALL_PAGE_BYTES
    number, kind, _, overflow = PAGE_HEADER.unpack_from(valid_file, start)
    PAGE_HEADER.pack_into(valid_file, start, number, kind, 0, overflow)
    (tmp_path / "emptied").write_bytes(valid_file)
    with pytest.raises(BboltError, match="its count of items is 0"):
        read_bbolt(tmp_path / "emptied")


def first_page_of_kind(data: bytearray, kind: int) -> int:
    """Returns the ID of the first page of a kind."""
    for start in range(2 * SMALL_PAGE_BYTES, len(data), SMALL_PAGE_BYTES):
        number, found, _, _ = PAGE_HEADER.unpack_from(data, start)
        if found == kind and number == start // SMALL_PAGE_BYTES:
            return int(number)
    raise AssertionError(kind)


def expect_bbolt_error(data: bytearray, tmp_path: Path, match: str) -> None:
    """Checks that reading `data` as a file raises a BboltError that matches `match`."""
    path = tmp_path / "corrupt"
    path.write_bytes(data)
    with pytest.raises(BboltError, match=match):
        read_bbolt(path)


def test_reader_rejects_tree_with_cycle(valid_file: bytearray, tmp_path: Path) -> None:
    """A branch refers to itself, or to another page twice."""
    branch = first_page_of_kind(valid_file, KIND_BRANCH)
    first = branch * SMALL_PAGE_BYTES + PAGE_HEADER.size
    for child, what in (
        (branch, "twice"),
        (first_page_of_kind(valid_file, KIND_LEAF), "out of range|order|twice"),
    ):
        looped = bytearray(valid_file)
        position, size, _ = BRANCH_ELEMENT.unpack_from(looped, first + BRANCH_ELEMENT.size)
        BRANCH_ELEMENT.pack_into(looped, first + BRANCH_ELEMENT.size, position, size, child)
        path = tmp_path / "looped"
        path.write_bytes(looped)
        with BboltDatabase(path) as database, pytest.raises(BboltError, match=what):
            for _ in database.items(b"big"):
                pass


def with_meta_fields(data: bytearray, **changes: int) -> bytearray:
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
    copy = bytearray(data)
    for number in (0, 1):
        start = number * SMALL_PAGE_BYTES + PAGE_HEADER.size
        values = dict(zip(names, META_FIELDS.unpack_from(copy, start), strict=True)) | changes
        META_FIELDS.pack_into(copy, start, *values.values())
        checksum = fnv1a(bytes(copy[start : start + META_FIELDS.size]))
        CHECKSUM.pack_into(copy, start + META_FIELDS.size, checksum)
    return copy


def test_reader_validates_meta_page_fields(valid_file: bytearray, tmp_path: Path) -> None:
    """The checksums are valid, so only the validation of the fields can detect the corruption."""
    pages = len(valid_file) // SMALL_PAGE_BYTES
    for changes, match in (
        ({"magic": 1}, "page 0: not a bbolt database"),
        ({"version": 1}, "page 0: format version 1, not 2"),
        ({"page_size": 1000}, "page 0: unsupported page size 1000"),
        ({"root": pages + 5}, f"page {pages + 5}: outside of the {pages} pages"),
        ({"root": 0}, "page 0: an inline bucket is truncated"),
        (
            {"freelist": first_page_of_kind(valid_file, KIND_LEAF)},
            "a leaf page where the freelist should be",
        ),
        ({"pages": 2**60}, "the file is truncated here"),
    ):
        expect_bbolt_error(with_meta_fields(valid_file, **changes), tmp_path, match)
    expect_bbolt_error(valid_file[:50], tmp_path, "page 0: the file has only 50 bytes")
    expect_bbolt_error(valid_file[:80], tmp_path, "page 0: the file is truncated here")
    valid_file[SMALL_PAGE_BYTES:] = with_meta_fields(valid_file, page_size=2048)[SMALL_PAGE_BYTES:]
    expect_bbolt_error(valid_file, tmp_path, "page 1: inconsistent page size 2048")


def test_file_with_one_corrupt_meta_page_is_readable_but_fails_check(
    valid_file: bytearray, tmp_path: Path
) -> None:
    """A crash may tear one meta page. The file is still readable, but verification fails."""
    for number in (0, 1):
        corrupt = bytearray(valid_file)
        corrupt[number * SMALL_PAGE_BYTES + 40] ^= 1
        path = tmp_path / f"meta{number}"
        path.write_bytes(corrupt)
        assert read_bbolt(path, check_pages=False) == BUCKETS
        with (
            BboltDatabase(path) as database,
            pytest.raises(BboltError, match=f"page {number}: .*checksum"),
        ):
            PageUsageChecker(database)
    corrupt = bytearray(valid_file)
    corrupt[40] ^= 1
    corrupt[SMALL_PAGE_BYTES + 40] ^= 1
    expect_bbolt_error(corrupt, tmp_path, "page 0: the meta page's checksum is wrong")


def test_checker_detects_leaked_pages_and_used_free_pages(
    valid_file: bytearray, tmp_path: Path
) -> None:
    """Every page belongs either to the freelist or to a tree."""
    free = bytearray(valid_file)
    PAGE_HEADER.pack_into(free, 2 * SMALL_PAGE_BYTES, 2, 0x10, 1, 0)
    free[2 * SMALL_PAGE_BYTES + PAGE_HEADER.size : 2 * SMALL_PAGE_BYTES + PAGE_HEADER.size + 8] = (
        4
    ).to_bytes(8, "little")
    expect_bbolt_error(free, tmp_path, "page 4: both in use and in the freelist")
    lost = with_meta_fields(valid_file, pages=len(valid_file) // SMALL_PAGE_BYTES + 1) + bytes(
        SMALL_PAGE_BYTES
    )
    expect_bbolt_error(
        lost,
        tmp_path,
        f"page {len(valid_file) // SMALL_PAGE_BYTES}: neither in use nor in the freelist",
    )
    many = bytearray(valid_file)
    PAGE_HEADER.pack_into(many, 2 * SMALL_PAGE_BYTES, 2, 0x10, 0xFFFF, 0)
    many[2 * SMALL_PAGE_BYTES + PAGE_HEADER.size : 2 * SMALL_PAGE_BYTES + PAGE_HEADER.size + 8] = (
        2**40
    ).to_bytes(8, "little")
    expect_bbolt_error(many, tmp_path, "page 2: a freelist of 1099511627776 pages does not fit")


Page = tuple[int, int, bytes]
"""The kind, the element count and the body of a page."""


def leaf(key: bytes, value: bytes = b"", flags: int = 0) -> Page:
    return KIND_LEAF, 1, LEAF_ELEMENT.pack(flags, 16, len(key), len(value)) + key + value


def branch(keys: bytes, *children: int) -> Page:
    """Each byte of `keys` is the first key of a child."""
    elements = [
        BRANCH_ELEMENT.pack(16 * (len(keys) - at) + at, 1, page) for at, page in enumerate(children)
    ]
    return KIND_BRANCH, len(keys), b"".join(elements) + keys


def freelist(*pages: int) -> Page:
    return KIND_FREELIST, len(pages), pack(f"<{len(pages)}Q", *pages)


def inline(kind: int, overflow: int = 0, rest: bytes = b"") -> Page:
    return leaf(b"b", BUCKET_HEADER.pack(0, 0) + PAGE_HEADER.pack(0, kind, 0, overflow) + rest, 1)


def with_pages(valid_file: bytearray, changes: dict[int, Page]) -> bytearray:
    """Returns a file with a freelist in page 2, the root in 3 and a bucket in 4, unless changed."""
    pages = {2: freelist(), 3: leaf(b"b", BUCKET_HEADER.pack(4, 0), 1), 4: leaf(b"k")} | changes
    data = with_meta_fields(valid_file[: 2 * SMALL_PAGE_BYTES], root=3, pages=2 + len(pages))
    for number, (kind, count, body) in pages.items():
        data += (PAGE_HEADER.pack(number, kind, count, 0) + body).ljust(SMALL_PAGE_BYTES, b"\0")
    return data


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({2: freelist(1)}, "2: the freelist has page 1,"),
        ({2: freelist(5)}, "2: the freelist has page 5,"),
        ({2: freelist(2)}, "2: in the freelist twice, or both free"),
        ({2: freelist(*[4] * 126)}, "4: in the freelist twice"),
        ({2: (KIND_FREELIST, 127, b"")}, "2: a freelist of 127 pages does not fit"),
        ({2: (KIND_FREELIST, 0xFFFF, pack("<QQ", 1, 4))}, "4: both in use and in the freelist"),
        ({3: leaf(b"b")}, "3: item 'b' is not a bucket"),
        ({3: leaf(b"\n", bytes(15), 1)}, "3: the header of bucket 0a is truncated"),
        ({3: inline(KIND_BRANCH)}, "3: an inline bucket is not a leaf"),
        ({3: inline(KIND_LEAF, 1)}, "3: an inline bucket is not a leaf"),
        ({3: inline(KIND_LEAF, 0, b"\0")}, "3: an inline bucket has trailing data"),
        ({4: leaf(b"\xff", flags=1)}, "4: key ff is a nested bucket"),
        ({4: (KIND_META, 0, b"")}, "4: a meta page within a tree"),
        ({4: (KIND_LEAF, 64, b"")}, "4: 64 items do not fit"),
        ({4: (KIND_LEAF, 1, LEAF_ELEMENT.pack(0, 16, 1, 992))}, "4: item 0 has an invalid offset"),
        ({4: (KIND_LEAF, 2, LEAF_ELEMENT.pack(0, 32, 1, 975))}, "4: item 1 has an invalid offset"),
        ({4: (KIND_LEAF, 2, pack("<8I", 0, 32, 1, 0, 0, 17, 1, 0))}, "4: key 00 is out of order"),
        ({4: (KIND_BRANCH, 64, b"")}, "4: 64 children do not fit"),
        ({4: (KIND_BRANCH, 63, b"")}, "4: the key of child page 0 has an invalid offset"),
        ({4: (KIND_BRANCH, 1, BRANCH_ELEMENT.pack(16, 993, 5))}, "4: the key of child page 5"),
        ({4: (KIND_BRANCH, 1, BRANCH_ELEMENT.pack(16, 992, 5))}, "5: outside of the 5 pages"),
        ({4: branch(b"")}, "4: a branch without children"),
        ({4: branch(b"a", 3)}, "3: referenced twice"),
        ({4: branch(b"aa", 5, 6)}, "4: key 'a' is out of order"),
        ({4: branch(b"b", 5), 5: branch(b"a", 6)}, "5: key 'a' is out of range"),
        ({4: branch(b"b", 5), 5: leaf(b"a")}, "5: keys out of range: 'a' to 'a'"),
        ({4: branch(b"ab", 5, 6), 5: leaf(b"b")}, "5: keys out of range: 'b' to 'b'"),
        ({4: branch(b"a", 5), 5: (KIND_LEAF, 0, b"")}, "5: a leaf without items below a branch"),
        ({page: branch(b"a", page + 1) for page in range(4, 70)}, "67: a tree of more than 64"),
    ],
)
@pytest.mark.medium
def test_reader_names_the_malformed_page(
    valid_file: bytearray, tmp_path: Path, changes: dict[int, Page], message: str
) -> None:
    expect_bbolt_error(with_pages(valid_file, changes), tmp_path, f"^page {message}")


def test_reader_validates_page_headers(valid_file: bytearray, tmp_path: Path) -> None:
    for number, header, message in (
        (0, (1, KIND_META, 0, 0), "expected a meta page, found meta page 1"),
        (1, (1, 0x20, 0, 0), "expected a meta page, found 0x20 page 1"),
        (4, (5, KIND_LEAF, 1, 0), "its header has the page ID 5"),
        (4, (4, KIND_LEAF, 1, 1), "its 1 overflow pages extend past the last page"),
    ):
        data = with_pages(valid_file, {})
        PAGE_HEADER.pack_into(data, number * SMALL_PAGE_BYTES, *header)
        expect_bbolt_error(data, tmp_path, f"page {number}: {message}")


def test_snapshot_with_a_wrong_digest_names_a_leaked_page(
    valid_file: bytearray, tmp_path: Path
) -> None:
    path = tmp_path / "backup"
    path.write_bytes(with_pages(valid_file, {5: leaf(b"k")}) + bytes(32))
    with BackupReader(path) as backup, pytest.raises(DigestError, match="page 5: neither in use"):
        backup.check_digest(lambda _: None)
