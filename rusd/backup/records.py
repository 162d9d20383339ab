"""The changes of keys, as a backup has them."""

from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rusd.backup.schema import SchemaError
from rusd.mvcc.encoding import REVISION, varint_at
from rusd.pb.kv_pb2 import KeyValue

Numbers = tuple[int, int, int]
"""Create revision, version and lease of a KeyValue."""


class Records(NamedTuple):
    """Changes of one key each, in the order of revisions; the lists have an element for each. An
    empty value stands for a revision without a change (etcdutl's --bump-revision).
    """

    rows: list[bytes]
    """Main and sub-revision, 12 bytes, as `rusd.mvcc.encoding` has them."""
    are_tombstones: list[bool]
    values: list[bytes]
    """Serialized KeyValues."""

    def keys(self) -> list[bytes]:
        """Raises SchemaError when it notices an invalid value; `parsed` notices all."""
        try:
            # Most values begin with the key, which is short.
            return [
                value[2 : 2 + value[1]]
                if value[0] == KEY_TAG and value[1] < LONG_KEY
                else KeyValue.FromString(value).key
                for value in self.values
            ]
        except (IndexError, DecodeError):
            return [kv.key for kv in self.parsed()]

    def numbers(self) -> list[Numbers]:
        """Those of each record, in half of the time of `parsed` if compiled. Empty unless all
        values have the fields that etcd writes, in its order, and the revisions of their rows.
        """
        found: list[Numbers] = []
        for row, is_tombstone, value in zip(*self, strict=True):
            try:
                length, at = varint_at(value, 1)
                at += length
                if is_tombstone:
                    if value[0] != KEY_TAG or at != len(value):
                        return []
                    found.append(_NONE)
                    continue
                create, mod_at = varint_at(value, at + 1)
                mod, version_at = varint_at(value, mod_at + 1)
                version, end = varint_at(value, version_at + 1)
                tags = value[0], value[at], value[mod_at], value[version_at]
                if tags != _TAGS or mod != int.from_bytes(row[:8], "big"):
                    return []
                lease = 0
                if end < len(value) and value[end] == _VALUE_TAG:
                    length, end = varint_at(value, end + 1)
                    end += length
                if end < len(value) and value[end] == _LEASE_TAG:
                    lease, end = varint_at(value, end + 1)
                if end != len(value):
                    return []
                found.append((create, version, lease))
            except IndexError:
                return []
        return found

    def parsed(self) -> list[KeyValue]:
        """Raises SchemaError for a value that is no KeyValue, or has another revision."""
        try:
            kvs = list(map(KeyValue.FromString, self.values))
        except DecodeError:
            raise self._no_record() from None
        told = b"".join([kv.mod_revision.to_bytes(8, "big", signed=True) for kv in kvs])
        if told != b"".join([row[:8] for row in self.rows]):
            self._check_revisions(kvs)
        return kvs

    def _no_record(self) -> SchemaError:
        """The error for the first value that cannot be parsed."""
        for row, value in zip(self.rows, self.values, strict=True):
            try:
                KeyValue.FromString(value)
            except DecodeError:
                return SchemaError(f"bucket key: revision {shown(row)} is no record")
        raise AssertionError("one of them cannot be parsed")

    def _check_revisions(self, kvs: list[KeyValue]) -> None:
        for row, is_tombstone, value, kv in zip(*self, kvs, strict=True):
            main, _ = REVISION.unpack(row)
            if value and not is_tombstone and kv.mod_revision != main:
                raise SchemaError(
                    f"bucket key: revision {shown(row)} says that it is {kv.mod_revision}"
                )


KEY_TAG: Final = 0x0A
_TAGS: Final = (KEY_TAG, 0x10, 0x18, 0x20)
"""Of the first fields of a KeyValue: key, create revision, mod revision, version."""
_VALUE_TAG: Final = 0x2A
_LEASE_TAG: Final = 0x30
_NONE: Final = (0, 0, 0)
"""A tombstone's: it has the key alone."""
LONG_KEY: Final = 128
"""From this size on, a key's length takes more than a byte."""


def shown(row: bytes) -> str:
    """A row's revision, for people."""
    return "/".join(map(str, REVISION.unpack(row)))
