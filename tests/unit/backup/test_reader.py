"""Tests of a snapshot file's status and of its checksum."""

from hashlib import sha256
from pathlib import Path

import pytest

from rusd.backup import schema
from rusd.backup.reader import BackupReader, DigestError
from rusd.pb.kv_pb2 import KeyValue
from tests.support.backup.files import BucketContents, put_record, write_snapshot


def tombstone(main: int, key: bytes) -> BucketContents:
    """Returns the record of one delete in the `key` bucket."""
    return {schema.pack_revision(main) + schema.TOMBSTONE: KeyValue(key=key).SerializeToString()}


@pytest.mark.parametrize(
    ("records", "revision", "keys"),
    [
        ({}, 0, 0),
        (dict([put_record(2, b"a"), put_record(3, b"b"), put_record(4, b"a")]), 4, 2),
        (dict([put_record(2, b"a"), put_record(3, b"b")]) | tombstone(4, b"b"), 4, 1),
        (dict([put_record(2, b"a"), put_record(5, b"b")]) | tombstone(4, b"b"), 5, 2),
        (dict([put_record(2, b"a")]) | tombstone(4, b"b"), 4, 1),
        (dict([put_record(2, b"a"), (schema.pack_revision(9), b"")]), 9, 2),
    ],
)
def test_snapshot_status_counts_live_keys(
    records: BucketContents, revision: int, keys: int, tmp_path: Path
) -> None:
    """The counts match those of etcdutl 3.6 and 3.7, which also count a record without a key."""
    with BackupReader(write_snapshot(tmp_path / "backup", records)) as backup:
        status = backup.status(lambda _: None)
    assert (status.revision, status.total_key) == (revision, keys)


def test_checksum_detects_corruption_in_valid_pages(tmp_path: Path) -> None:
    """Flips a bit in a value and in the checksum. `bbolt/test_corruption.py` covers the rest."""
    path = write_snapshot(tmp_path / "backup", dict([put_record(2, b"k899")]))
    intact = path.read_bytes()
    intact += sha256(intact).digest()
    for offset in (intact.rindex(b"k899") + 1, len(intact) - 1):
        data = bytearray(intact)
        data[offset] ^= 1
        path.write_bytes(data)
        with (
            pytest.raises(DigestError, match="location of the corruption is unknown"),
            BackupReader(path) as backup,
        ):
            backup.check_digest(lambda _: None)


def test_progress_of_each_pass_adds_up_to_the_file_size(tmp_path: Path) -> None:
    records = dict(put_record(revision, bytes(50)) for revision in range(2, 6000))
    path = write_snapshot(tmp_path / "backup", records)
    path.write_bytes(path.read_bytes() + sha256(path.read_bytes()).digest())
    with BackupReader(path) as backup:
        for read, minimum in (backup.check_digest, 1), (backup.verify, 0.9), (backup.status, 0.9):
            steps: list[int] = []
            read(steps.append)
            assert minimum * backup.size <= sum(steps) <= backup.size
            assert minimum == 1 or len(steps) > 2
