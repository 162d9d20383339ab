"""Reads the write-ahead log that `etcdutl snapshot restore` makes: it only founds a cluster.

etcd syncs every write to its log before it answers, and only later to `snap/db`. So `snap/db` has
all acknowledged writes if the log has nothing but what etcdutl wrote. In this order:

    crc         0: no earlier log exists
    metadata    the ids of this member and of the cluster
    snapshot    at index 0
    entries     one for each member, which add them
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
"""The type of an entry, and of the change in it."""
_FIRST: Final = f"{0:016x}-{0:016x}.wal"
_UNIT: Final = 8


class UsedLogError(Exception):
    """The log is not one that etcdutl has just made."""


class Founding(NamedTuple):
    identity: Identity
    last: int
    """The last index in the log."""


def founding(log: Path) -> Founding:
    """Reads the log in the directory `log`. Raises UsedLogError and OSError."""
    # An etcd that starts makes a `.tmp` file at once, for the log to continue in.
    if [path.name for path in log.glob("*") if path.suffix in (".wal", ".tmp")] != [_FIRST]:
        raise UsedLogError("its log has other files than `etcdutl snapshot restore` makes")
    try:
        return _founding(list(_records((log / _FIRST).read_bytes())))
    except (DecodeError, ValueError, KeyError, TypeError):
        raise UsedLogError("its log cannot be read") from None


def _founding(records: list[Record]) -> Founding:
    entries = [Entry.FromString(each.data) for each in records if each.type == _ENTRY]
    expected = (_CRC, _METADATA, _SNAPSHOT, *(_ENTRY for _ in entries), _HARD_STATE, _SNAPSHOT)
    if tuple(record.type for record in records) != expected or not entries:
        raise UsedLogError("its log has more than `etcdutl snapshot restore` writes")
    begin, end = (Snapshot.FromString(records[place].data).index for place in (2, -1))
    if (begin, end) != (0, len(entries)) or any(each.type != _CONF_CHANGE for each in entries):
        raise UsedLogError("its log has writes")
    metadata = Metadata.FromString(records[1].data)
    members = {member.ID: member for member in map(_added, entries)}
    local = members.pop(metadata.member_id)
    return Founding(Identity(metadata.cluster_id, local, tuple(members.values())), end)


def _added(entry: Entry) -> Member:
    """The member that an entry adds."""
    change = ConfChange.FromString(entry.data)
    if change.type != _ADD_MEMBER:
        raise UsedLogError("its log has changes of members")
    member = json.loads(change.context)
    return Member(ID=change.member_id, name=member["name"], peerURLs=member["peerURLs"])


def _records(log: bytes) -> Iterator[Record]:
    """All records of a log file. Raises ValueError and DecodeError if anything else is in it."""
    start = crc = 0
    while head := log[start : start + _UNIT].rstrip(b"\0"):
        size = int.from_bytes(head[: _UNIT - 1], "little")
        start += _UNIT
        record = Record.FromString(log[start : start + size])
        crc = google_crc32c.extend(crc, record.data)
        if record.crc != crc:
            raise ValueError("a record's checksum is wrong")
        yield record
        start += size + -size % _UNIT
    if log.count(0, start) != len(log) - start:
        raise ValueError("there is something after the last record")
