"""What a member with `--pki-dir` knows about the key in a verified certificate."""

from enum import Enum


class KeyStatus(Enum):
    """The result of `rusd.pki.ledger.Ledger.status`. Each value is the reason for a rejection."""

    ADMITTED = ""
    UNLISTED = "the certificate's machine is no longer a member of the cluster"
    REVOKED = "the certificate was revoked, or its machine or its user was removed"
    UNRECORDED = "the cluster has no record of the certificate's key"
