"""Reads the WAL that `etcdutl snapshot restore` creates, which only bootstraps a cluster.

etcd syncs every write to its WAL before it responds, and only later to `snap/db`. So `snap/db` has
all acknowledged writes if the WAL has only the records that etcdutl wrote. These are, in order:

    crc         0: no earlier WAL file exists
    metadata    the member ID and the cluster ID
    snapshot    at index 0
    entries     one configuration change per member, which adds it
    hard state
    snapshot    at the last entry

Each record follows its length (7 bytes, little-endian) and the size of its padding (1 byte: 0x80 +
size; 0 for none), and ends at a multiple of 8 bytes. The rest of the file is zeros.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import google_crc32c
from google.protobuf.message import DecodeError

from rusd.node.identity import Identity
from rusd.pb.etcd_log_pb2 import ConfChange, Entry, Metadata, Record, Snapshot
from rusd.pb.rpc_pb2 import Member

_METADATA, _ENTRY, _HARD_STATE, _CRC, _SNAPSHOT = 1, 2, 3, 4, 5
_CONF_CHANGE, _ADD_MEMBER = 1, 0
"""etcd's `EntryConfChange` and `ConfChangeAddNode`."""
_FIRST: Final = f"{0:016x}-{0:016x}.wal"
_UNIT: Final = 8


class UsedLogError(Exception):
    """etcd's WAL is not in the state in which `etcdutl snapshot restore` leaves it."""


class Founding(NamedTuple):
    """The member identity and the last index in a WAL that etcdutl has created."""

    identity: Identity
    last: int


def founding(log: Path) -> Founding:
    """Reads the etcd WAL in the directory `wal_dir`. Raises NonEmptyWalError and OSError."""
    # At startup, etcd immediately preallocates its next WAL file as a `.tmp` file.
    if [path.name for path in log.glob("*") if path.suffix in (".wal", ".tmp")] != [_FIRST]:
        raise UsedLogError("its WAL has other files than `etcdutl snapshot restore` creates")
    try:
        return _founding(list(_records((log / _FIRST).read_bytes())))
    except (DecodeError, ValueError, KeyError, TypeError):
        raise UsedLogError("its WAL cannot be read") from None


def _founding(records: list[Record]) -> Founding:
    entries = [Entry.FromString(each.data) for each in records if each.type == _ENTRY]
    expected = (_CRC, _METADATA, _SNAPSHOT, *(_ENTRY for _ in entries), _HARD_STATE, _SNAPSHOT)
    if tuple(record.type for record in records) != expected or not entries:
        raise UsedLogError("its WAL has more than `etcdutl snapshot restore` writes")
    begin, end = (Snapshot.FromString(records[place].data).index for place in (2, -1))
    if (begin, end) != (0, len(entries)) or any(each.type != _CONF_CHANGE for each in entries):
        raise UsedLogError("its WAL has writes")
    metadata = Metadata.FromString(records[1].data)
    members = {member.ID: member for member in map(_added, entries)}
    local = members.pop(metadata.member_id)
    return Founding(Identity(metadata.cluster_id, local, tuple(members.values())), end)


def _added(entry: Entry) -> Member:
    """Returns the member that a configuration change entry adds."""
    change = ConfChange.FromString(entry.data)
    if change.type != _ADD_MEMBER:
        raise UsedLogError("its WAL has membership changes")
    member = json.loads(change.context)
    return Member(ID=change.member_id, name=member["name"], peerURLs=member["peerURLs"])


def _records(log: bytes) -> Iterator[Record]:
    """Yields the records of a WAL file. Raises ValueError or DecodeError for any other content."""
    start = crc = 0
    while head := log[start : start + _UNIT].rstrip(b"\0"):
        size = int.from_bytes(head[: _UNIT - 1], "little")
        start += _UNIT
        record = Record.FromString(log[start : start + size])
        crc = google_crc32c.extend(crc, record.data)
        if record.crc != crc:
            raise ValueError("record checksum mismatch")
        yield record
        start += size + -size % _UNIT
    if log.count(0, start) != len(log) - start:
        raise ValueError("unexpected data after the last record")
