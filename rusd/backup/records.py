"""Batches of records from the `key` bucket of a snapshot file."""

from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rusd.backup.schema import SchemaError
from rusd.mvcc.store.encoding import REVISION_STRUCT, varint_at
from rusd.pb.kv_pb2 import KeyValue

KeyValueFields = tuple[int, int, int]
"""The create revision, version and lease ID of a KeyValue."""


class RecordBatch(NamedTuple):
    """A batch of puts and deletes in revision order, as parallel lists.

    An empty value stands for a revision without a change (etcdutl's --bump-revision).
    """

    revisions: list[bytes]
    """The main revision and sub-revision of each record: 12 bytes, as in `mvcc.store.encoding`."""
    are_tombstones: list[bool]
    values: list[bytes]
    """The serialized `mvccpb.KeyValue` of each record."""

    def keys(self) -> list[bytes]:
        """Returns the key of each record.

        Raises SchemaError for some invalid values; only `parse` detects all of them.
        """
        try:
            # A serialized KeyValue normally begins with its key. If the key's length fits in one
            # byte, slicing the key out saves parsing the whole message.
            return [
                value[2 : 2 + value[1]]
                if value[0] == KEY_TAG and value[1] < LONG_KEY_BYTES
                else KeyValue.FromString(value).key
                for value in self.values
            ]
        except (IndexError, DecodeError):
            return [kv.key for kv in self.parse()]

    def numeric_fields(self) -> list[KeyValueFields]:
        """Returns each record's create revision, version and lease ID, decoded by hand as a fast
        path for `parse`.

        Returns an empty list unless every value has the fields that etcd writes, in etcd's order,
        and a mod revision that matches its bucket key. When compiled with mypyc, this takes half
        the time of `parse`.
        """
        fields: list[KeyValueFields] = []
        for row, is_tombstone, value in zip(*self, strict=True):
            try:
                length, offset = varint_at(value, 1)
                offset += length
                if is_tombstone:
                    if value[0] != KEY_TAG or offset != len(value):
                        return []
                    fields.append(_TOMBSTONE_FIELDS)
                    continue
                create, mod_offset = varint_at(value, offset + 1)
                mod, version_offset = varint_at(value, mod_offset + 1)
                version, end = varint_at(value, version_offset + 1)
                tags = value[0], value[offset], value[mod_offset], value[version_offset]
                if tags != _LEADING_TAGS or mod != int.from_bytes(row[:8], "big"):
                    return []
                lease = 0
                if end < len(value) and value[end] == _VALUE_TAG:
                    length, end = varint_at(value, end + 1)
                    end += length
                if end < len(value) and value[end] == _LEASE_TAG:
                    lease, end = varint_at(value, end + 1)
                if end != len(value):
                    return []
                fields.append((create, version, lease))
            except IndexError:
                return []
        return fields

    def parse(self) -> list[KeyValue]:
        """Parses all values. Raises SchemaError for an invalid KeyValue or a wrong mod revision."""
        try:
            kvs = list(map(KeyValue.FromString, self.values))
        except DecodeError:
            raise self._parse_error() from None
        mod_revisions = b"".join([kv.mod_revision.to_bytes(8, "big", signed=True) for kv in kvs])
        if mod_revisions != b"".join([row[:8] for row in self.revisions]):
            self._check_revisions(kvs)
        return kvs

    def _parse_error(self) -> SchemaError:
        """Returns the error for the first value that cannot be parsed."""
        for row, value in zip(self.revisions, self.values, strict=True):
            try:
                KeyValue.FromString(value)
            except DecodeError:
                return SchemaError(
                    f"bucket key: revision {format_revision(row)} is not a valid KeyValue"
                )
        raise AssertionError("expected a value that cannot be parsed")

    def _check_revisions(self, kvs: list[KeyValue]) -> None:
        for row, is_tombstone, value, kv in zip(*self, kvs, strict=True):
            main, _ = REVISION_STRUCT.unpack(row)
            if value and not is_tombstone and kv.mod_revision != main:
                raise SchemaError(
                    f"bucket key: revision {format_revision(row)} has mod_revision "
                    f"{kv.mod_revision}"
                )


KEY_TAG: Final = 0x0A
_LEADING_TAGS: Final = (KEY_TAG, 0x10, 0x18, 0x20)
"""The protobuf tags of a KeyValue's first fields: key, create revision, mod revision, version."""
_VALUE_TAG: Final = 0x2A
_LEASE_TAG: Final = 0x30
_TOMBSTONE_FIELDS: Final = (0, 0, 0)
"""The create revision, version and lease ID that are reported for a tombstone. All are 0, because a
tombstone stores only its key.
"""
LONG_KEY_BYTES: Final = 128
"""The smallest key size whose protobuf length prefix (a varint) takes more than one byte."""


def format_revision(row: bytes) -> str:
    """Formats a 12-byte revision as `main/sub`, for error messages."""
    return "/".join(map(str, REVISION_STRUCT.unpack(row)))
