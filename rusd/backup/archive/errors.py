"""The archive's errors. Their texts are for operators."""


class ArchiveError(Exception):
    """An archive cannot be written or read as requested."""


class ArchiveKeyError(ArchiveError):
    """The key file is unusable, or lacks the key that an object needs."""


class InvalidObjectError(ArchiveError):
    """An object is corrupt, forged, or stored under another object's name."""


class GapError(ArchiveError):
    """Changes that a restore needs are missing from the archive, or are invalid."""


class TargetError(ArchiveError):
    """The archive does not contain the requested timeline, revision, log index or time."""


class ConflictError(ArchiveError):
    """Another process has written to the timeline."""


class ListingLimitError(ArchiveError):
    """The store has too many objects with the archive's names."""
