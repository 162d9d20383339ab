"""etcd's v3 storage schema: the names of its buckets and the encoding of their keys.

Checked against files of etcd 3.4 to 3.7. The buckets are:

    key              revision -> mvccpb.KeyValue; a tombstone stores only the key
    meta             consistent_index, term, confState, the compacted revisions, storageVersion
    lease            lease id -> leasepb.Lease
    alarm            etcdserverpb.AlarmMember -> nothing
    auth, authUsers, authRoles
    cluster, members, members_removed
"""

from struct import Struct
from typing import Final, NamedTuple

KEY: Final = b"key"
META: Final = b"meta"
LEASE: Final = b"lease"
ALARM: Final = b"alarm"
AUTH: Final = b"auth"
AUTH_USERS: Final = b"authUsers"
AUTH_ROLES: Final = b"authRoles"
CLUSTER: Final = b"cluster"
MEMBERS: Final = b"members"
MEMBERS_REMOVED: Final = b"members_removed"
QUOTAS: Final = b"rusdQuotas"
"""rusd's own bucket, which etcd ignores: "quota/" and a prefix -> rusd.PrefixQuota. It exists only
if there are prefix quotas.
"""
MEMBER_KEYS: Final = b"rusdMemberKeys"
"""rusd's own bucket, which etcd ignores: a member's ID in hex -> its public key. It exists only
while authentication is on.
"""
SETTINGS: Final = b"rusdSettings"
"""rusd's own bucket, which etcd ignores: "setting/" and a name -> rusd.Setting. It exists only if
the cluster stores settings.
"""
SEAL: Final = b"rusdSeal"
"""rusd's own bucket, which etcd ignores: its own name -> the CAs and the records, encrypted to the
recovery key (`rusd.pki.recovery_key`). It exists only if the cluster has such a key.
"""

CONSISTENT_INDEX: Final = b"consistent_index"
TERM: Final = b"term"
CONF_STATE: Final = b"confState"
SCHEDULED_COMPACTION: Final = b"scheduledCompactRev"
"""The `meta` key of the compacted revision. Reads below that revision fail."""
FINISHED_COMPACTION: Final = b"finishedCompactRev"
"""The `meta` key of the revision up to which compacted records are physically deleted."""
STORAGE_VERSION: Final = b"storageVersion"
SAVED_AT: Final = b"rusdSavedAt"
"""rusd's own `meta` key, which etcd ignores: the Unix time at which a member sent the snapshot."""
AUTH_ENABLED: Final = b"authEnabled"
AUTH_REVISION: Final = b"authRevision"
CLUSTER_VERSION: Final = b"clusterVersion"

SCHEMA_VERSION: Final = "3.6.0"
"""The `storageVersion` that rusd writes into exported snapshots. It is that of etcd 3.6, which 3.7
did not change.

etcd rejects data of a later version than its own. 3.6 and 3.7 accept this one, and earlier versions
do not check. It must stay below the cluster version: see `BackupReader.is_from_rusd`.
"""

REVISION: Final = Struct(">QcQ")
"""The encoding of a revision: main revision, an underscore, sub-revision."""
SEPARATOR: Final = b"_"
TOMBSTONE: Final = b"t"
"""The byte that etcd appends to a revision in the `key` bucket to mark the record as a deletion."""


MAX_SUB_REVISION: Final = 2**32 - 1
"""The highest sub-revision that rusd supports."""
_SUB_REVISION_HIGH_BYTES: Final = range(9, 13)
"""The offsets of the sub-revision's four high bytes in etcd's 17-byte revision. They are zero
unless the sub-revision exceeds `MAX_SUB_REVISION`.
"""


class BucketRevision(NamedTuple):
    """A decoded key of the `key` bucket."""

    main: int
    sub: int


class SchemaError(Exception):
    """The file's content violates etcd's schema. The message names the bucket and the key."""


def pack_revision(main: int, sub: int = 0) -> bytes:
    """Returns etcd's 17-byte encoding of a revision."""
    return REVISION.pack(main, SEPARATOR, sub)


def unpack_revision(key: bytes) -> BucketRevision:
    """Decodes a key of the `key` bucket. Raises SchemaError if it is not a valid revision."""
    size = len(key)
    if size == REVISION.size or (size == REVISION.size + 1 and key[-1:] == TOMBSTONE):
        main, separator, sub = REVISION.unpack_from(key)
        if separator == SEPARATOR and main < 1 << 63:
            return BucketRevision(main, sub)
    raise SchemaError(f"bucket key: {key[:32].hex()} is not a valid revision")


def split_revisions(keys: list[bytes]) -> tuple[list[bytes], list[bool]]:
    """Converts keys of the `key` bucket to rusd's 12-byte revisions and to tombstone flags.

    Raises SchemaError.
    """
    count = len(keys)
    size = REVISION.size
    joined = b"".join([key[:size] for key in keys])
    if (
        len(joined) != size * count
        or joined[8::size] != SEPARATOR * count
        or not joined[::size].isascii()
        or any(joined[byte::size].count(0) != count for byte in _SUB_REVISION_HIGH_BYTES)
        or not {key[size:] for key in keys} <= {b"", TOMBSTONE}
    ):
        for key in keys:
            main, sub = unpack_revision(key)
            if sub > MAX_SUB_REVISION:
                raise SchemaError(f"bucket key: revision {main} has too many changes")
        raise AssertionError("expected an invalid revision")
    return [key[:8] + key[13:size] for key in keys], [len(key) > size for key in keys]
