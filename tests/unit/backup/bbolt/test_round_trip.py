"""Tests that the bbolt reader returns exactly what the writer wrote."""

from io import BytesIO
from os import truncate
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.backup.bbolt import BboltDatabase, BboltError, measure, write
from rusd.backup.bbolt.layout import MAX_KEY_BYTES, PAGE_SIZES, fnv1a
from tests.support.backup.bbolt.files import SMALL_PAGE_BYTES, BucketDict, read_bbolt, write_bbolt

_VALUES = st.one_of(
    st.binary(max_size=40), st.integers(0, 5000).map(lambda size: bytes([size % 251]) * size)
)
_ITEMS = st.dictionaries(st.binary(min_size=1, max_size=60), _VALUES, max_size=80)
_BUCKETS = st.dictionaries(st.binary(min_size=1, max_size=20), _ITEMS, max_size=5)


@given(_BUCKETS, st.sampled_from(PAGE_SIZES))
@pytest.mark.medium
def test_buckets_round_trip_with_any_page_size(buckets: BucketDict, page_size: int) -> None:
    with TemporaryDirectory() as directory:
        path = write_bbolt(Path(directory) / "db", buckets, page_size)
        assert read_bbolt(path) == buckets


def test_deep_tree_is_read_in_key_order(tmp_path: Path) -> None:
    """Long keys in small pages create several levels of branches."""
    items = {b"%06d" % number + b"k" * 200: b"%d" % number for number in range(3000)}
    path = write_bbolt(tmp_path / "db", {b"deep": items, b"beside": {b"a": b"b"}})
    with BboltDatabase(path) as database:
        assert list(database.items(b"deep")) == sorted(items.items())
        assert list(database.items(b"missing")) == []
    assert read_bbolt(path) == {b"deep": items, b"beside": {b"a": b"b"}}


def test_large_values_round_trip_through_overflow_pages(tmp_path: Path) -> None:
    """A large value is tested alone in its leaf, and as the second of two items."""
    items = {b"a": b"x" * 100_000, b"b": b"y", b"c": b"z" * 3_000_000, b"d": b""}
    path = write_bbolt(tmp_path / "db", {b"large": items}, 4096)
    assert read_bbolt(path) == {b"large": items}


@pytest.mark.parametrize(
    "keys",
    [[b"b", b"a"], [b"a", b"a"], [b""], [b"k" * (MAX_KEY_BYTES + 1)]],
    ids=lambda keys: str(len(keys[0])),
)
def test_writer_rejects_invalid_keys(keys: list[bytes]) -> None:
    """The keys are out of order, duplicated, empty, or too long."""
    with pytest.raises(ValueError, match="key"):
        measure([(b"name", [(key, b"") for key in keys])], SMALL_PAGE_BYTES)


def test_writer_rejects_duplicate_bucket() -> None:
    """A second bucket of the same name would hide the first."""
    with pytest.raises(ValueError, match="duplicate bucket"):
        measure([(b"name", []), (b"name", [])])


def test_writer_rejects_buckets_that_differ_from_the_layout() -> None:
    """The meta pages are already sent to the client when the last pages are written."""
    layout = measure([(b"name", [(b"a", b"b" * 5000)])])
    with pytest.raises(ValueError, match="do not match the measured layout"):
        write(BytesIO(), [(b"name", [(b"a", b"b" * 9000)])], layout)


def test_reader_rejects_truncated_file(tmp_path: Path) -> None:
    """The meta pages of the truncated file are intact."""
    path = write_bbolt(tmp_path / "db", {b"name": {b"%04d" % key: b"v" * 99 for key in range(999)}})
    truncate(path, path.stat().st_size // 2)
    with pytest.raises(BboltError):
        read_bbolt(path)


def test_fnv1a_matches_reference_vectors() -> None:
    """The test vectors are from the authors of FNV."""
    assert fnv1a(b"") == 0xCBF29CE484222325
    assert fnv1a(b"a") == 0xAF63DC4C8601EC8C
    assert fnv1a(b"foobar") == 0x85944171F73967E8


@pytest.mark.parametrize(("value_bytes", "max_node_pages"), [(10, 1), (600, 16)])
def test_writer_fills_pages_but_keeps_nodes_small(
    tmp_path: Path, value_bytes: int, max_node_pages: int
) -> None:
    """Etcd rewrites a whole node for each change."""
    items = {b"%04d" % number: bytes(value_bytes) for number in range(3000)}
    path = write_bbolt(tmp_path / "db", {b"name": items})
    sizes: list[int] = []
    with BboltDatabase(path) as database:
        assert dict(database.items(b"name", lambda _, pages: sizes.append(pages))) == items
    assert max(sizes) <= max_node_pages
    assert path.stat().st_size < 1.15 * len(items) * (16 + 4 + value_bytes)


def test_longest_keys_round_trip(tmp_path: Path) -> None:
    buckets = {b"name": {bytes([number]) * MAX_KEY_BYTES: b"" for number in range(8)}}
    assert read_bbolt(write_bbolt(tmp_path / "db", buckets)) == buckets
