"""Tests of which rows of corrupt table files are read, and which of them can be trusted.

A row is written as its one-letter key and its sequence number: `a5` is a put, whose value is
`<a5>`, `a5-` is a deletion, and `a5-d` deletes the range from `a` to `d`. A `|` starts a new block.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from rusd.mvcc.store.backend import new_batch
from rusd.storage.engine import Engine
from rusd.storage.manifest import LiveFile, live_files
from rusd.storage.salvage import SalvagedRow, SalvageReader, UnreadableRange, describe_file
from rusd.storage.sst import PROPERTIES_BLOCK, RANGE_DELETIONS_BLOCK, open_sst
from tests.support.storage.corruption import flip_bit
from tests.support.storage.system_calls import track_descriptors
from tests.support.storage.table_files import encode_table


def block_of(rows: str) -> dict[bytes, bytes]:
    block = {}
    for row in rows.encode().split():
        sequence, is_deletion, end = row[1:].partition(b"-")
        kind = 15 if end else 0 if is_deletion else 1
        suffix = (int(sequence) << 8 | kind).to_bytes(8, "little")
        block[row[:1] + suffix] = end if is_deletion else b"<%s>" % row
    return block


def write_file(database: Path, rows: str, range_deletions: str = "", level: int = 1) -> LiveFile:
    """Adds a table file. For `describe_file`, it names its column family."""
    blocks = [block_of(each) for each in rows.split("|") if each]
    meta = {RANGE_DELETIONS_BLOCK: block_of(range_deletions)} if range_deletions else {}
    meta[PROPERTIES_BLOCK] = {b"rocksdb.column.family.name": b"latest"}
    data = encode_table(blocks, meta)
    stored_keys = [key for block in (*blocks, block_of(range_deletions)) for key in block]
    keys = sorted(key[:1] for key in stored_keys) or [b""]
    last_sequence = max((key[2] for key in stored_keys), default=0)
    number = len(list(database.iterdir())) + 1
    file = LiveFile(number, "latest", level, len(data), keys[0], keys[-1], 0, last_sequence)
    (database / file.name).write_bytes(data)
    return file


def corrupt(database: Path, file: LiveFile, parts: str) -> None:
    """Corrupts the blocks in `parts`: `index`, `metaindex`, or the number of a data block."""
    with open_sst(database / file.name) as table:
        handles = {str(number): each for number, (_, each) in enumerate(table.data_blocks())}
        handles["metaindex"], handles["index"] = table.footer()
    for part in parts.split():
        flip_bit(database / file.name, handles[part].offset)


def salvaged(reader: SalvageReader) -> str:
    """Returns the rows, with `-` after a deleted key and `?` after an unverified row."""
    return " ".join(
        (key + b"-" if value is None else value[1:-1]).decode() + ("" if is_verified else "?")
        for key, value, is_verified in reader.rows(int)
    )


@pytest.mark.medium
def test_salvage_reads_what_rocksdb_wrote(tmp_path: Path) -> None:
    engine = Engine(tmp_path)
    family = engine.tables.latest_family
    batch = new_batch()
    for key in (b"deleted", b"in range", b"kept", b"replaced"):
        batch.put(key, b"old", family)
    engine.tables.write(batch)
    engine.flush()
    batch = new_batch()
    batch.delete(b"deleted", family)
    batch.delete_range(b"i", b"kept", family)
    batch.put(b"replaced", b"", family)
    engine.tables.write(batch)
    engine.close()
    files = live_files(engine.path)
    reader = SalvageReader(engine.path, files)
    expected = {b"deleted": None, b"in range": None, b"kept": b"old", b"replaced": b""}
    assert list(reader.rows(int)) == [
        SalvagedRow(key, value, is_verified=True) for key, value in expected.items()
    ]
    assert (reader.gaps, reader.errors) == ([], [])
    assert [describe_file(engine.path / file.name) for file in files] == [
        replace(file, first_sequence=0, last_sequence=1 << 56) for file in files
    ]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ([("e1 f1", ""), ("a1 | b1", ""), ("c1 d1", "")], "a1 b1 c1 d1 e1 f1"),
        ([("a1 c1", ""), ("c2 d2", "")], "a1 c2 d2"),
        ([("a3 a2 | a1 b3- b2", ""), ("a4- c1", ""), ("b1 c2", "")], "a- b- c2"),
        ([("a1 b1 c4 d5 e6 f1 g1", ""), ("", "b5-f")], "a1 b- c- d5 e6 f1 g1"),
        ([("a1 b1 c3 d1 e1", "d2-e a2-b"), ("", "a4-d")], "a- b- c- d- e1"),
    ],
)
def test_salvage_yields_the_newest_version_of_each_row(
    tmp_path: Path, files: list[tuple[str, str]], expected: str
) -> None:
    reader = SalvageReader(tmp_path, [write_file(tmp_path, *file) for file in files])
    assert salvaged(reader) == expected


def test_rows_of_an_ingested_file_have_the_sequence_number_from_the_manifest(
    tmp_path: Path,
) -> None:
    ingested = replace(write_file(tmp_path, "a0 b0"), first_sequence=5)
    assert salvaged(SalvageReader(tmp_path, [ingested, write_file(tmp_path, "a4 b6")])) == "a0 b6"


def test_salvage_opens_disjoint_files_one_at_a_time_and_reports_each_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [write_file(tmp_path, rows) for rows in ("d1", "a1 b1 | c1", "e1")]
    descriptors = track_descriptors(monkeypatch, tmp_path)
    sizes: list[int] = []
    assert [len(descriptors) for _ in SalvageReader(tmp_path, files).rows(sizes.append)] == [1] * 5
    assert sizes == [40, 24, 24, 24]


@pytest.mark.parametrize(
    ("parts", "expected", "gaps", "error_count"),
    [
        ("0", "d1? e1 g1 h1 j1 k1", [(b"a", b"d")], 1),
        ("1 2", "a1 b1 j1? k1", [(b"b\0", b"j")], 2),
        ("0 2", "d1? e1 j1? k1", [(b"a", b"d"), (b"e\0", b"j")], 2),
        ("3", "a1 b1 d1 e1 g1 h1", [(b"h\0", b"k")], 1),
        ("index", "a1 b1 d1 e1 g1 h1 j1 k1", [], 1),
        ("index 2", "a1 b1 d1 e1", [(b"e\0", b"k")], 1),
        ("index 0", "", [(b"a", b"k")], 1),
        ("metaindex", "a1? b1? d1? e1? g1? h1? j1? k1?", [(b"a", b"k")], 1),
    ],
)
def test_corrupt_block_leaves_a_gap_between_its_intact_neighbours(
    tmp_path: Path, parts: str, expected: str, gaps: list[tuple[bytes, bytes]], error_count: int
) -> None:
    file = write_file(tmp_path, "a1 b1 | d1 e1 | g1 h1 | j1 k1")
    corrupt(tmp_path, file, parts)
    reader = SalvageReader(tmp_path, [file])
    assert salvaged(reader) == expected
    assert reader.gaps == [UnreadableRange(first, last, file) for first, last in gaps]
    assert ["checksum mismatch" in error for error in reader.errors] == [True] * error_count


def test_lost_range_deletions_leave_no_gap_in_a_table_that_does_not_need_them(
    tmp_path: Path,
) -> None:
    file = replace(write_file(tmp_path, "a1"), table="events")
    corrupt(tmp_path, file, "metaindex")
    reader = SalvageReader(tmp_path, [file])
    assert (salvaged(reader), reader.gaps, len(reader.errors)) == ("a1", [], 1)


@pytest.mark.parametrize(
    ("next_block", "last_key"), [("", b"x"), ("c2 e2", b"x"), ("e2 y2", b"x"), ("d2", b"d")]
)
def test_scan_without_an_index_takes_no_meta_block_for_rows(
    tmp_path: Path, next_block: str, last_key: bytes
) -> None:
    file = replace(write_file(tmp_path, "a1"), last_key=last_key)
    blocks = [block_of("a1 b1 c1"), block_of("d1")]
    meta = {b"first": block_of(next_block), b"second": block_of("f1")}
    (tmp_path / file.name).write_bytes(encode_table(blocks, meta))
    corrupt(tmp_path, file, "index")
    reader = SalvageReader(tmp_path, [file])
    assert salvaged(reader) == "a1 b1 c1 d1"
    assert reader.gaps == ([] if last_key == b"d" else [UnreadableRange(b"d\0", last_key, file)])


def test_row_in_a_gap_is_verified_only_if_it_is_newer_than_the_lost_file(tmp_path: Path) -> None:
    """It is newer if its sequence number is higher, or if its level is lower."""
    files = [
        lost := write_file(tmp_path, "b5 h5", level=1),
        write_file(tmp_path, "a1 b1 c5 d6 h1 i1", level=2),
        write_file(tmp_path, "e1", level=1),
        write_file(tmp_path, "f1", level=0),
    ]
    (tmp_path / lost.name).unlink()
    reader = SalvageReader(tmp_path, files)
    assert reader.errors == [f"Corruption: the table file {tmp_path / lost.name} is missing"]
    assert salvaged(reader) == "a1 b1? c5? d6 e1? f1 h1? i1"
    assert bytes(key for key in b"abcdefghij" if reader.is_unverified(bytes([key]))) == b"bcegh"
    ranges = [(b"", b"a"), (b"a", b"b"), (b"a", b"z"), (b"h", b"z"), (b"i", b"z")]
    assert [reader.has_gap(*each) for each in ranges] == [False, True, True, True, False]


@pytest.mark.parametrize(
    ("rows", "range_deletions"),
    [("b1 c1 | d1 | e1 f1", ""), ("c1 f1", "b2-c"), ("", "b2-c f2-g"), ("", "")],
)
def test_describe_file_finds_the_key_range_without_a_manifest(
    tmp_path: Path, rows: str, range_deletions: str
) -> None:
    file = write_file(tmp_path, rows, range_deletions)
    expected = LiveFile(1, "latest", 0, file.size, b"b", b"f", 0, 1 << 56)
    assert describe_file(tmp_path / file.name) == (expected if rows or range_deletions else None)


@pytest.mark.parametrize(("value", "table"), [(bytes(12), "history"), (b"\1" * 20, "events")])
def test_describe_file_infers_the_table_of_an_ingested_file(
    tmp_path: Path, value: bytes, table: str
) -> None:
    path = tmp_path / "000001.sst"
    path.write_bytes(encode_table([{bytes(30): value}], {PROPERTIES_BLOCK: {}}))
    file = describe_file(path)
    assert file is not None
    assert file.table == table
