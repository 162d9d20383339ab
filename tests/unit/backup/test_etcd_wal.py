"""An etcd WAL with valid checksums is accepted only if it does nothing but add members."""

from pathlib import Path

import google_crc32c
import pytest

from rusd.backup.etcd_wal import NonEmptyWalError, read_initial_wal
from rusd.node.identity import MemberIdentity
from rusd.pb.etcd_log_pb2 import ConfChange, Entry, Metadata, Record, Snapshot
from rusd.pb.rpc_pb2 import Member


def change(member: int, change_type: int = 0, entry_type: int = 1) -> Entry:
    body = ConfChange(type=change_type, member_id=member, context=b'{"name":"m","peerURLs":["u"]}')
    return Entry(type=entry_type, data=body.SerializeToString())


def write_etcd_wal(directory: Path, entries: list[Entry], first: int, last: int) -> Path:
    """Writes the records that etcdutl does, with snapshots at the indexes `first` and `last`."""
    head = (4, Entry()), (1, Metadata(member_id=2, cluster_id=9)), (5, Snapshot(index=first))
    data = b""
    crc = 0
    for kind, body in (
        *head,
        *((2, each) for each in entries),
        (3, Entry()),
        (5, Snapshot(index=last)),
    ):
        crc = google_crc32c.extend(crc, body.SerializeToString())
        record = Record(type=kind, crc=crc, data=body.SerializeToString()).SerializeToString()
        padding = -len(record) % 8
        data += len(record).to_bytes(7, "little") + bytes([padding and 0x80 + padding])
        data += record + bytes(padding)
    path = directory / f"{0:016x}-{0:016x}.wal"
    path.write_bytes(data + bytes(64))
    return path


def test_etcd_wal_yields_the_members_unless_its_bytes_have_changed(tmp_path: Path) -> None:
    path = write_etcd_wal(tmp_path, [change(1), change(2)], 0, 2)
    other, local = (Member(ID=each, name="m", peerURLs=["u"]) for each in (1, 2))
    assert read_initial_wal(tmp_path) == (MemberIdentity(9, local, (other,)), 2)
    data = path.read_bytes()
    for changed in data.replace(b'"u"', b'"v"'), data + b"more":
        path.write_bytes(changed)
        with pytest.raises(NonEmptyWalError, match="cannot be read"):
            read_initial_wal(tmp_path)


@pytest.mark.parametrize(
    ("entries", "first", "last", "reason"),
    [
        ([], 0, 0, "has more than"),
        ([change(2)], 1, 1, "has writes"),
        ([change(2)], 0, 2, "has writes"),
        ([change(2), change(1, entry_type=0)], 0, 2, "has writes"),
        ([change(2), change(1, change_type=1)], 0, 2, "has membership changes"),
        ([change(1)], 0, 1, "cannot be read"),
    ],
)
def test_etcd_wal_with_other_entries_is_rejected(
    tmp_path: Path, entries: list[Entry], first: int, last: int, reason: str
) -> None:
    write_etcd_wal(tmp_path, entries, first, last)
    with pytest.raises(NonEmptyWalError, match=reason):
        read_initial_wal(tmp_path)
