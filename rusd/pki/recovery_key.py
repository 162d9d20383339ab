"""The recovery key, with which a backup brings back the CAs after the loss of all machines.

The problem. Clients trust the cluster's CA, so a cluster with other CAs locks them all out. But
anybody with the root role can take a snapshot, and must not get the CAs' keys with it.

The model. The recovery key is an age identity that only the operator keeps. The members have its
public half in their `State`, and put that state into each backup as a *seal*, encrypted with age.

1. A caller that sets the public half can get the CAs' keys, so setting it is a grant
   (`rusd.pki.ledger`). It is not in the Raft log, so no restore takes a replacement back.
2. No API shows the public half, and a seal does not reveal it. So only a machine can forge a seal.
3. `rusd init --from` opens a seal, revokes the lost machines' keys, and makes a new recovery key,
   because the backup cannot show whether its key was replaced later.
4. The lost machines may return, and clients would still trust them. They cannot tell the new
   machines from removed ones, which also have the CAs' keys. So the new machines keep sending them
   a *notice*, signed with a key that is derived from the recovery key, on which they retire.
5. `rusd init` leaves the key in a file. If that machine is removed before the file was moved away,
   the key has left with it, and the members accept no notice until it is replaced.
"""

import hmac
import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

import pyrage
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import write_file
from rusd.pki.state import PkiError

RECOVERY_KEY_PURPOSE: Final = "The recovery key of a rusd cluster, for `rusd init --from`."
WHERE_TO_KEEP: Final = (
    "Keep it in a password manager or a safe: neither on the cluster's machines, with which it "
    "would be lost, nor beside the backups, which it unlocks"
)
_SECRET_KEY: Final = re.compile(rb"AGE-SECRET-KEY-1(?:\s*[0-9A-Z]){1,58}")
"""A key anywhere in a text, which a password manager may have labeled, joined or wrapped."""
_MAX_FILE_BYTES: Final = 1 << 20
_NOTICE: Final = struct.Struct(">Q64s")
"""The time of a recovery in microseconds, and the signature of its decimal digits."""
_VERIFIER_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class SecretKey:
    """An age identity: a recovery key, or the key of an archive."""

    text: str = field(repr=False)

    @classmethod
    def generate(cls) -> Self:
        """Returns a new key."""
        return cls(str(pyrage.x25519.Identity.generate()))

    @classmethod
    def read_all(cls, path: Path) -> list[Self]:
        """Returns the keys in a file. Raises PkiError and OSError."""
        with path.open("rb") as file:
            # Without its zero bytes, a key in UTF-16, as PowerShell saves it, is ASCII.
            text = file.read(_MAX_FILE_BYTES).replace(b"\0", b"").upper()
        found = [b"".join(each.split()) for each in _SECRET_KEY.findall(text)]
        try:
            keys = [cls(str(pyrage.x25519.Identity.from_str(each.decode()))) for each in found]
        except pyrage.IdentityError:
            raise PkiError(f"{path} has a mistyped or truncated key") from None
        if not keys:
            raise PkiError(f"{path} has no key, which begins with AGE-SECRET-KEY-1")
        return keys

    def write(self, path: Path, purpose: str) -> None:
        """Writes a private file in the format of `age-keygen`. Raises OSError."""
        write_file(path, f"# {purpose}\n{self.text}\n".encode(), 0o600)

    def public(self, version: int = 0) -> pb.RecoveryKey:
        """Returns what the members keep of a recovery key."""
        return pb.RecoveryKey(
            version=version,
            recipient=str(pyrage.x25519.Identity.from_str(self.text).to_public()),
            verifier=self._signer().public_key().public_bytes_raw(),
        )

    def unseal(self, sealed: bytes) -> pb.State | None:
        """Returns the state in a result of `seal`; None if it is corrupt or for another key."""
        try:
            content = pyrage.decrypt(sealed, [pyrage.x25519.Identity.from_str(self.text)])
        except (pyrage.DecryptError, OSError):
            return None
        return pb.State.FromString(content)

    def sign_notice(self, time_us: int) -> bytes:
        """Returns the notice of a recovery at that Unix time."""
        return _NOTICE.pack(time_us, self._signer().sign(b"%d" % time_us))

    def _signer(self) -> Ed25519PrivateKey:
        seed = hmac.digest(self.text.encode(), b"rusd recovery notice v1", "sha256")
        return Ed25519PrivateKey.from_private_bytes(seed)


def check_public_key(key: pb.RecoveryKey) -> None:
    """Raises PkiError unless a key could be a result of `SecretKey.public`."""
    try:
        pyrage.x25519.Recipient.from_str(key.recipient)
    except pyrage.RecipientError:
        raise PkiError("the recovery key must be an X25519 recipient of age") from None
    if len(key.verifier) != _VERIFIER_BYTES:
        raise PkiError("the recovery key lacks its Ed25519 key")


def seal(state: pb.State) -> bytes:
    """Encrypts a state to its recovery key, which it must have."""
    recipient = pyrage.x25519.Recipient.from_str(state.recovery_key.recipient)
    return bytes(pyrage.encrypt(state.SerializeToString(), [recipient]))


def time_of_notice(key: pb.RecoveryKey, notice: bytes) -> int:
    """Returns the time in a result of `SecretKey.sign_notice`; 0 unless `key` has signed it."""
    try:
        time_us, signature = _NOTICE.unpack(notice)
        Ed25519PublicKey.from_public_bytes(key.verifier).verify(signature, b"%d" % time_us)
    except (InvalidSignature, ValueError, struct.error):
        return 0
    return int(time_us)


def with_recovery_key(state: pb.State, key: SecretKey) -> pb.State:
    """Returns `state` with another recovery key."""
    return pki.merge(state, pb.State(recovery_key=key.public(state.recovery_key.version + 1)))


def without_lost_machines(state: pb.State, notice: bytes, peer_urls: Sequence[str]) -> pb.State:
    """Returns the state of a cluster that succeeds that of `state`, with members at `peer_urls`."""
    # Safety: a lost machine may have been stolen, and a token would hand over the CAs' keys.
    ended = [x for x in state.records if x.kind not in pki.CLIENT_KINDS]
    succession = pb.Succession(
        notice=notice, peer_urls=peer_urls, issuer=pki.issuer_names(state)[-1]
    )
    revoked = [pb.Record(serial=each.serial, is_revoked=True) for each in ended]
    return pki.merge(state, pb.State(records=revoked, successions=[succession]))
