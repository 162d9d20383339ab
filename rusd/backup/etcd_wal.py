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

from rusd.node.identity import MemberIdentity
from rusd.pb.etcd_log_pb2 import ConfChange, Entry, Metadata, Record, Snapshot
from rusd.pb.rpc_pb2 import Member
from rusd.runtime.files import list_directory

_METADATA = 1
_ENTRY = 2
_HARD_STATE = 3
_CRC = 4
_SNAPSHOT = 5
# The values of `EntryConfChange` and `ConfChangeAddNode` in etcd's raftpb enums.
_CONF_CHANGE = 1
_ADD_MEMBER = 0

_FIRST_WAL_FILE: Final = f"{0:016x}-{0:016x}.wal"
_ALIGNMENT_BYTES: Final = 8


class NonEmptyWalError(Exception):
    """etcd's WAL is not in the state in which `etcdutl snapshot restore` leaves it."""


class InitialWalState(NamedTuple):
    """The member identity and the last index in a WAL that etcdutl has created."""

    identity: MemberIdentity
    last_index: int


def read_initial_wal(wal_dir: Path) -> InitialWalState:
    """Returns the member identity and the last log index from the etcd WAL in `wal_dir`, which must
    be unchanged since `etcdutl snapshot restore`. Raises NonEmptyWalError and OSError.
    """
    # At startup, etcd immediately preallocates its next WAL file as a `.tmp` file. Such a file
    # therefore shows that etcd has run on the directory.
    if [path.name for path in list_directory(wal_dir) if path.suffix in (".wal", ".tmp")] != [
        _FIRST_WAL_FILE
    ]:
        raise NonEmptyWalError("its WAL has other files than `etcdutl snapshot restore` creates")
    try:
        return _parse_initial_records(list(_records((wal_dir / _FIRST_WAL_FILE).read_bytes())))
    except (DecodeError, ValueError, KeyError, TypeError):
        raise NonEmptyWalError("its WAL cannot be read") from None


def _parse_initial_records(records: list[Record]) -> InitialWalState:
    entries = [Entry.FromString(each.data) for each in records if each.type == _ENTRY]
    expected = (_CRC, _METADATA, _SNAPSHOT, *(_ENTRY for _ in entries), _HARD_STATE, _SNAPSHOT)
    if tuple(record.type for record in records) != expected or not entries:
        raise NonEmptyWalError("its WAL has more than `etcdutl snapshot restore` writes")
    begin, end = (Snapshot.FromString(records[position].data).index for position in (2, -1))
    if (begin, end) != (0, len(entries)) or any(each.type != _CONF_CHANGE for each in entries):
        raise NonEmptyWalError("its WAL has writes")
    metadata = Metadata.FromString(records[1].data)
    members = {member.ID: member for member in map(_added_member, entries)}
    local = members.pop(metadata.member_id)
    return InitialWalState(MemberIdentity(metadata.cluster_id, local, tuple(members.values())), end)


def _added_member(entry: Entry) -> Member:
    """Returns the member that a configuration change entry adds."""
    change = ConfChange.FromString(entry.data)
    if change.type != _ADD_MEMBER:
        raise NonEmptyWalError("its WAL has membership changes")
    member = json.loads(change.context)
    return Member(ID=change.member_id, name=member["name"], peerURLs=member["peerURLs"])


def _records(data: bytes) -> Iterator[Record]:
    """Yields the records of a WAL file. Raises ValueError or DecodeError for any other content."""
    start = crc = 0
    while header := data[start : start + _ALIGNMENT_BYTES].rstrip(b"\0"):
        size = int.from_bytes(header[: _ALIGNMENT_BYTES - 1], "little")
        start += _ALIGNMENT_BYTES
        record = Record.FromString(data[start : start + size])
        crc = google_crc32c.extend(crc, record.data)
        if record.crc != crc:
            raise ValueError("record checksum mismatch")
        yield record
        start += size + -size % _ALIGNMENT_BYTES
    if data.count(0, start) != len(data) - start:
        raise ValueError("unexpected data after the last record")
