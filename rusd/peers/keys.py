"""Decides whether a peer is a member, from all its evidence.

The problem. Without certificates, any process that connects or responds at an address counts as a
peer, and could bypass authentication.

The model. Each member has an Ed25519 key, like an SSH host key, and the membership records its
public half. Peers always prove their keys. While keys are *required*, a peer is admitted only

* with the key that is recorded for its member ID; or
* for a listed member without a recorded key, with the key that was *pinned* when this member dialed
  its registered peer URL; or
* with a key that a known member has *endorsed*, directly or through later members; or
* with a certificate that only members can have (`rusd.tls.peer_identity`). In a cluster from
  `rusd init`, its key must also be recorded (`rusd.pki.ledger`).

The root password proves less: its holder is believed, and may replace a lost member.

Example. m3 is down while m1 adds m4, and m4 adds m5. Then m1, m2 and m4 are removed. When m3
returns, m5 presents its key with two endorsements: m4's of m5, and m1's of m4. m3 still has m1's
key, so it admits m5.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from hashlib import sha256
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from rusd.pb.peer_pb2 import Endorsement, MemberKey, Proof, TrustedKeys

PRIVATE_KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 16
_MAX_ENDORSEMENTS: Final = 32
"""How many generations of members an endorsement chain spans. It must fit into a handshake."""


class Statement(StrEnum):
    """What a signature is for. It is signed too, so that no signature serves another purpose."""

    DIALER = "rusd dialer"
    ACCEPTOR = "rusd acceptor"
    ENDORSEMENT = "rusd endorsement"
    RESPONSE = "rusd response"
    REJOIN = "rusd rejoin"


class Privilege(Enum):
    """What a peer wants to do."""

    REPLICATE = auto()
    """To act as the member that its key names: to vote, and to send or get the log."""
    REPORT = auto()
    """To be believed about its history, which can stop this member or quarantine its data."""
    REJOIN = auto()
    """To get a new member ID, and with it all data."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """What is known about a peer. The caller has verified each part."""

    key: MemberKey | None = None
    has_certificate: bool = False
    """Whether the peer port's TLS settings have accepted its certificate."""
    is_unadmitted: bool = False
    """Whether that certificate is from the CA of `rusd init`, but its key is not admitted."""
    knows_password: bool = False
    """Whether it has proved an administrator's password."""
    dialed_urls: frozenset[str] = frozenset()
    """The peer URLs at which it has responded to a call."""
    replaces: int = 0
    """The ID of the lost member at whose peer URLs it asks to rejoin."""
    is_invited: bool = False
    """Whether `rusd conflict resolve` has invited the process at its peer URLs to rejoin."""


class KeyRing:
    """This process's private key, and what it knows of the members' keys."""

    def __init__(
        self,
        private_key: bytes,
        random_bytes: Callable[[int], bytes],
        *,
        certificates_identify_members: Callable[[], bool] = bool,
    ) -> None:
        """`random_bytes` must be unpredictable. `certificates_identify_members` returns whether
        only members can have a certificate that the peer port accepts.
        """
        self.private_key = private_key
        self._signer = Ed25519PrivateKey.from_private_bytes(private_key)
        self._random_bytes = random_bytes
        self.certificates_identify_members = certificates_identify_members
        self.own_key = MemberKey(public_key=self._signer.public_key().public_bytes_raw())
        """The key that this process presents, with its member ID and its endorsements."""
        self.trusted = TrustedKeys()
        self._recorded: dict[int, bytes] = {}
        self._pinned: dict[int, bytes] = {}
        self.proven: dict[int, bytes] = {}
        """By member ID, the public key in the last handshake that this member dialed and both sides
        accepted.
        """

    @property
    def is_required(self) -> bool:
        """Whether only members are admitted."""
        return self.trusted.is_required

    def update(self, local_id: int, trusted: TrustedKeys) -> None:
        """Sets this process's member ID, and the keys that its membership records."""
        self.trusted = trusted
        # A joining member's first snapshot can predate the record of a key that it was given.
        known = self._pinned | self._recorded
        self._recorded = {key.member_id: key.public_key for key in trusted.keys}
        keyless = {member.member_id for member in trusted.keyless}
        self._pinned = {id_: key for id_, key in known.items() if id_ in keyless}
        own = MemberKey(member_id=local_id, public_key=self.own_key.public_key)
        if self._recorded.get(local_id) == own.public_key:
            own = next(key for key in trusted.keys if key.member_id == local_id)
        self._recorded.setdefault(local_id, own.public_key)
        self.own_key = own

    def new_nonce(self) -> bytes:
        """Returns random bytes for a peer to sign, so that its proof cannot be a replay."""
        return self._random_bytes(_NONCE_BYTES)

    def prove(self, statement: Statement, *parts: bytes) -> Proof:
        """Returns this process's key, and its signature of `parts`."""
        return Proof(key=self.own_key, signature=self._signer.sign(_digest(statement, parts)))

    def endorse(self, member: int, public_key: bytes) -> MemberKey:
        """Returns the record of a member's key, endorsed by this member."""
        key = MemberKey(member_id=member, public_key=public_key)
        own = self.own_key
        if member != own.member_id:
            signature = self._signer.sign(_endorsed_digest(key))
            key.endorsements.add(
                member_id=own.member_id, public_key=own.public_key, signature=signature
            )
            key.endorsements.extend(own.endorsements[: _MAX_ENDORSEMENTS - 1])
        return key

    def pin(self, key: MemberKey, url: str) -> None:
        """Records that the process at `url` has proved `key`. If `url` is registered for that
        member, and the member has no recorded key, the key is trusted until one is recorded.
        """
        if any(
            each.member_id == key.member_id and url in each.peer_urls
            for each in self.trusted.keyless
        ):
            self._pinned[key.member_id] = key.public_key

    def grants(self, privilege: Privilege, evidence: Evidence) -> bool:
        """Returns whether a peer with this `evidence` has `privilege`."""
        key = evidence.key
        # Safety: a former machine has the CAs' keys and the password's hash, and may listen at a
        # new member's address. Only what the log records tells a member from it.
        if evidence.is_unadmitted:
            return (
                privilege is Privilege.REPLICATE and key is not None and self._is_current(key, {})
            )
        if not self.is_required:
            return True
        # Safety: an application can have a certificate from a CA that peers and clients share.
        if evidence.has_certificate and self.certificates_identify_members():
            return True
        if privilege is Privilege.REPLICATE:
            return key is not None and self._is_current(key, self._pinned)
        if evidence.knows_password:
            return True
        if privilege is Privilege.REPORT:
            urls = evidence.dialed_urls
            is_first_use = any(urls.issubset(each.peer_urls) for each in self.trusted.keyless)
            return (bool(urls) and is_first_use) or (key is not None and self._recognizes(key))
        return key is not None and (
            self._recorded.get(evidence.replaces or -1) == key.public_key
            or (evidence.is_invited and self._recognizes(key))
        )

    def _is_current(self, key: MemberKey, pinned: dict[int, bytes]) -> bool:
        """Returns whether `key` is that of the current member that it names."""
        recorded = self._recorded.get(key.member_id)
        # Safety: a recorded key is the only one for its member. No pin or endorsement replaces it.
        if recorded is not None:
            return key.public_key == recorded and key.member_id not in self.trusted.removed
        return self._is_endorsed(key, pinned | self._recorded, self.trusted.removed)

    def awaits_pin(self, member: int) -> bool:
        """Returns whether `member` has no recorded key, and has not been dialed at its URL yet."""
        is_keyless = any(each.member_id == member for each in self.trusted.keyless)
        return is_keyless and member not in self._pinned

    def _recognizes(self, key: MemberKey) -> bool:
        """Returns whether the holder of `key` may be believed about a conflict.

        That includes the members that `--force-new-cluster` or a restore has left behind, which may
        still be serving.
        """
        if key.public_key in self._recorded.values():
            return True
        forgotten = set(self.trusted.removed).difference(self._recorded)
        return self._is_endorsed(key, self._recorded, forgotten)

    def trusts_address(self, urls: Iterable[str]) -> bool:
        """Returns whether a process that responds at one of `urls` is believed without a key."""
        dialed = frozenset(urls)
        evidence = Evidence(has_certificate=is_secure(dialed), dialed_urls=dialed)
        return self.grants(Privilege.REPORT, evidence)

    @staticmethod
    def _is_endorsed(key: MemberKey, known: dict[int, bytes], removed: Iterable[int]) -> bool:
        """Returns whether `key` is in `known`, or its endorsements lead to a key that is."""
        chain: list[MemberKey | Endorsement] = [key, *key.endorsements[:_MAX_ENDORSEMENTS]]
        for length, link in enumerate(chain):
            # Safety: a removed member still has its key, and could endorse anybody. The keys that
            # it endorsed as a member were recorded before its removal, and need no chain here.
            if link.member_id in removed:
                return False
            if link.member_id in known:
                # Safety: a key that was replaced keeps its endorsement, which must no longer count.
                # The trusted end comes first, so that a forged chain costs one verification.
                return known[link.member_id] == link.public_key and all(
                    _is_signed(each.public_key, each.signature, _endorsed_digest(chain[at]))
                    for at, each in reversed(list(enumerate(key.endorsements[:length])))
                )
        return False


def is_secure(urls: Iterable[str]) -> bool:
    """Returns whether a connection to any of these peer URLs uses TLS."""
    return all(url.startswith(("https:", "unixs:")) for url in urls)


def is_valid(proof: Proof, statement: Statement, *parts: bytes) -> bool:
    """Returns whether `proof` is what `KeyRing.prove` returns to the holder of its key."""
    return _is_signed(proof.key.public_key, proof.signature, _digest(statement, parts))


def _digest(statement: Statement, parts: Iterable[bytes]) -> bytes:
    return b"".join(sha256(part).digest() for part in (statement.encode(), *parts))


def _endorsed_digest(key: MemberKey | Endorsement) -> bytes:
    return _digest(Statement.ENDORSEMENT, (key.member_id.to_bytes(8), key.public_key))


def _is_signed(public_key: bytes, signature: bytes, digest: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, digest)
    except (InvalidSignature, ValueError):
        return False
    return True
