"""Tests of a snapshot file's status and of its checksum."""

from hashlib import sha256
from pathlib import Path

import pytest

from rusd.backup import schema
from rusd.backup.reader import BackupReader, DigestError
from rusd.pb.kv_pb2 import KeyValue
from tests.unit.backup.files import Items, made, record


def tombstone(main: int, key: bytes) -> Items:
    """Returns the record of one delete in the `key` bucket."""
    return {schema.pack_revision(main) + schema.TOMBSTONE: KeyValue(key=key).SerializeToString()}


@pytest.mark.parametrize(
    ("records", "revision", "keys"),
    [
        ({}, 0, 0),
        (dict([record(2, b"a"), record(3, b"b"), record(4, b"a")]), 4, 2),
        (dict([record(2, b"a"), record(3, b"b")]) | tombstone(4, b"b"), 4, 1),
        (dict([record(2, b"a"), record(5, b"b")]) | tombstone(4, b"b"), 5, 2),
        (dict([record(2, b"a")]) | tombstone(4, b"b"), 4, 1),
        (dict([record(2, b"a"), (schema.pack_revision(9), b"")]), 9, 2),
    ],
)
def test_a_status_counts_the_keys_that_live(
    records: Items, revision: int, keys: int, tmp_path: Path
) -> None:
    """The counts match those of etcdutl 3.6 and 3.7, which also count a record without a key."""
    with BackupReader(made(tmp_path / "backup", records)) as backup:
        status = backup.status(lambda _: None)
    assert (status.revision, status.total_key) == (revision, keys)


def test_damage_that_contradicts_no_page_is_found_by_the_checksum(tmp_path: Path) -> None:
    """Flips a bit in a value and in the checksum. `bbolt/test_corruption.py` covers the rest."""
    path = made(tmp_path / "backup", dict([record(2, b"k899")]))
    whole = path.read_bytes()
    whole += sha256(whole).digest()
    for place in (whole.rindex(b"k899") + 1, len(whole) - 1):
        data = bytearray(whole)
        data[place] ^= 1
        path.write_bytes(data)
        with (
            pytest.raises(DigestError, match="location of the corruption is unknown"),
            BackupReader(path) as backup,
        ):
            backup.check_digest(lambda _: None)
