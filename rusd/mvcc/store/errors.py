"""Errors raised by keyspace requests. `rusd.api.errors` maps each to a gRPC code and message."""


class BackendError(OSError):
    """Base class for failures of this member's database."""


class CorruptBackendError(BackendError):
    """The stored data was read, and is wrong. RocksDB's own message names the file."""


class BackendIOError(BackendError):
    """A system call failed, or the database is closed. That says nothing about the stored data."""


class KeyspaceError(Exception):
    """Base class for requests that the keyspace rejects without changing anything."""


class CompactedError(KeyspaceError):
    """The requested revision has been compacted."""


class FutureRevisionError(KeyspaceError):
    """The requested revision does not exist yet."""


class KeyNotFoundError(KeyspaceError):
    """A put sets `ignore_value` or `ignore_lease` for a key that does not exist."""


class LeaseNotFoundError(KeyspaceError):
    """A put names a lease that does not exist."""


class TooManyKeysError(KeyspaceError):
    """A transaction covers so many keys that it would block other writes for too long, or would
    need too much memory on every member.
    """


class PrefixQuotaExceededError(KeyspaceError):
    """A write would grow a prefix beyond its quota. The message names the prefix and the limit."""


class InvalidPrefixQuotaError(KeyspaceError):
    """A prefix quota cannot be set. The message says what to change."""


class PrefixQuotaNotFoundError(KeyspaceError):
    """No quota has the given prefix."""


class UnknownTimeError(KeyspaceError):
    """No revision is known for the requested point in time."""


class TooManyGroupsError(KeyspaceError):
    """A key usage report, which groups keys by prefix, would have too many prefixes at the
    requested depth.
    """


class ResponseTooLargeError(Exception):
    """The response to a read exceeds this member's limit (`ResponseBudget`)."""


class ResponseDroppedError(Exception):
    """A request was applied, but this member could not build its response. The message names the
    revision that it created.
    """
