"""The CAs of a cluster, and the records of the certificates that they have issued.

Every member has a copy of this `State`. A change only adds a generation or a record, advances or
retires a generation, revokes, redeems or places a record, or replaces the recovery key, and none is
ever undone. So `merge` gives the same result in any order, and a member that was down catches up
from any other.
`rusd.pki.ledger` says who may make a change, and what a record is for.

A rotation adds a generation, which signs at once. Its CAs are cross-signed by the previous ones,
as in Docker Swarm, so a client or a member that knows only those still verifies its certificates.
The previous generation is retired once nothing depends on it.

A parameter `now` is the Unix time by the caller's clock. If it is optional, None means the
system's.
"""

import hashlib
import secrets
import time
from collections.abc import Sequence
from datetime import datetime
from itertools import pairwise
from typing import Final, Literal

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import NameOID

from rusd import RELEASE_DATE
from rusd.pb import pki_pb2 as pb
from rusd.pki.authority import CertificateAuthority, Credential, decode_key

Port = Literal["client", "peer"]
ROOT_USER: Final = "root"
MAX_NAME_BYTES: Final = 64
"""The longest common name (RFC 5280, appendix A)."""
CONSOLE_HOLDER_PREFIX: Final = "console of "
CLIENT_KINDS: Final = pb.Record.USER, pb.Record.FOREIGN
KUBERNETES_USER: Final = "kube-apiserver"
SHORT_SERIAL_DIGITS: Final = 12
"""How much of a serial number is shown, and must be given."""
PEER_COMMON_NAME: Final = "rusd peer"
DAY_S: Final = 86400
_CA_DAYS: Final = 3650
_CA_BEGINS_AT: Final = datetime.fromisoformat("2020-01-01T00:00Z").timestamp()
"""A CA is not dated by the clock, because one that is not yet valid would lock everybody out."""
_RELEASED_AT: Final = datetime.fromisoformat(f"{RELEASE_DATE}T00:00Z").timestamp()


class PkiError(Exception):
    """A request or a file is unusable. The message says why and what to do, and has no secret."""


def create_state(member_lifetime_s: int, now: float | None = None) -> pb.State:
    """Returns the state of a new cluster."""
    state = pb.State(member_lifetime_s=member_lifetime_s, requires_records=True)
    return with_new_generation(state, now)


def with_new_generation(state: pb.State, now: float | None = None) -> pb.State:
    """Returns `state` with new CAs, which begins a rotation if it had others."""
    suffix = secrets.token_hex(4)
    now = max(time.time() if now is None else now, _RELEASED_AT)
    days = (now - _CA_BEGINS_AT) / DAY_S + _CA_DAYS

    def create(port: Port) -> pb.Authority:
        new = CertificateAuthority.create(f"rusd {port} CA {suffix}", days, _CA_BEGINS_AT)
        cross = ""
        if state.generations:
            cross = encode(signer(state, port, _CA_BEGINS_AT).cross_sign(new, days))
        return pb.Authority(
            certificate=new.credential.certificate_pem.decode(),
            key=new.credential.key_pem.decode(),
            cross_certificate=cross,
        )

    number = state.generations[-1].number + 1 if state.generations else 1
    generation = pb.Generation(number=number, client=create("client"), peer=create("peer"))
    return merge(state, pb.State(generations=[generation]))


def is_from_init(pem: bytes) -> bool:
    """Returns whether a CA of `with_new_generation`, of any cluster, has issued the first
    certificate in a PEM file. It goes by the name, so it proves nothing.
    """
    try:
        issuer = common_name(x509.load_pem_x509_certificate(pem).issuer)
    except ValueError:
        return False
    return issuer.startswith(("rusd client CA ", "rusd peer CA "))


def with_previous_retired(state: pb.State) -> pb.State:
    """Returns `state` without the keys of all but its last generation, which ends a rotation."""
    retired = pb.State(generations=state.generations[:-1])
    for generation in retired.generations:
        generation.client.key = ""
        generation.peer.key = ""
    return merge(state, retired)


def with_records(state: pb.State, *records: pb.Record) -> pb.State:
    """Returns `state` with new records, or with changes to the records of the same serials."""
    return merge(state, pb.State(records=records))


def merge(one: pb.State, other: pb.State) -> pb.State:
    """Returns the state that has the changes of both, without the records of retired CAs."""
    generations: dict[str, pb.Generation] = {}
    for generation in (*one.generations, *other.generations):
        known = generations.setdefault(generation.client.certificate, generation)
        # Safety: a retired generation wins, or a member with an old copy would revive its CAs.
        kept = known if generation.client.key else generation
        generations[generation.client.certificate] = pb.Generation(
            number=kept.number,
            client=kept.client,
            peer=kept.peer,
            phase=max(known.phase, generation.phase),
        )
    ordered = sorted(generations.values(), key=lambda x: (x.number, x.phase, x.client.certificate))
    merged = pb.State(
        generations=ordered,
        member_lifetime_s=max(one.member_lifetime_s, other.member_lifetime_s),
        requires_records=one.requires_records or other.requires_records,
        foreign_issuers=sorted({*one.foreign_issuers, *other.foreign_issuers}),
    )
    # Safety: the later key wins, or an old copy would bring back one that was replaced.
    key = max(one.recovery_key, other.recovery_key, key=_recovery_key_order)
    if key.version:
        merged.recovery_key.CopyFrom(key)
    records: dict[str, pb.Record] = {}
    for record in (*one.records, *other.records):
        records[record.serial] = merge_record(records.get(record.serial, pb.Record()), record)
    issuers = [*issuer_names(merged), *merged.foreign_issuers]
    successions = {each.notice: each for each in (*one.successions, *other.successions)}
    merged.successions.extend(x for _, x in sorted(successions.items()) if x.issuer in issuers)
    merged.records.extend(each for _, each in sorted(records.items()) if each.issuer in issuers)
    return merged


def _recovery_key_order(key: pb.RecoveryKey) -> tuple[int, str, bool, bytes]:
    return key.version, key.recipient, not key.left_with, key.left_with


def merge_record(known: pb.Record, other: pb.Record) -> pb.Record:
    """Returns `known` with the fields that only `other` has, and with the later place."""
    merged = pb.Record()
    # Safety: merging skips unset fields, so a revocation and a redemption are never undone.
    merged.MergeFrom(other)
    merged.MergeFrom(known)
    if merged.HasField("place"):
        places = known.place, other.place
        merged.place.CopyFrom(max(places, key=lambda x: (x.version, x.member_id, x.peer_url)))
    return merged


def without_records(state: pb.State) -> pb.State:
    """Returns a copy of all but the records."""
    return pb.State(
        generations=state.generations,
        member_lifetime_s=state.member_lifetime_s,
        requires_records=state.requires_records,
        recovery_key=state.recovery_key if state.recovery_key.version else None,
        successions=state.successions,
        foreign_issuers=state.foreign_issuers,
    )


def for_previous_version(state: pb.State) -> pb.State:
    """Returns what version 0.4.0 understands. Its merges would repeat unknown fields."""
    known = pb.State(generations=state.generations, member_lifetime_s=state.member_lifetime_s)
    known.records.extend(each for each in state.records if each.file in ("", "root"))
    for generation in known.generations:
        generation.ClearField("phase")
    for record in known.records:
        for name in ("key", "file", "place", "auth_revision", "removed_member_id"):
            record.ClearField(name)
    return known


def has_previous_version_ca(state: pb.State) -> bool:
    """Returns whether version 0.4.0, which dated its CAs by the clock, has made a trusted one."""
    oldest = decode(trusted(state, "client")[0].certificate)
    return oldest.not_valid_before_utc.timestamp() > _CA_BEGINS_AT


def is_same_cluster(one: pb.State, other: pb.State) -> bool:
    """Returns whether two states have the same origin."""
    return one.generations[0].client.certificate == other.generations[0].client.certificate


def digest(state: pb.State) -> bytes:
    """Returns a value that is equal for equal states."""
    return hashlib.sha256(state.SerializeToString(deterministic=True)).digest()


def authorities(state: pb.State, port: Port) -> list[pb.Authority]:
    """Returns all CAs that a port has ever had, oldest first."""
    return [each.client if port == "client" else each.peer for each in state.generations]


def trusted(state: pb.State, port: Port) -> list[pb.Authority]:
    """Returns the CAs that a port trusts, oldest first. The last one signs."""
    return [each for each in authorities(state, port) if each.key]


def issuer_names(state: pb.State) -> list[str]:
    """Returns the common names of the trusted client CAs, oldest first."""
    return [common_name(decode(each.certificate).subject) for each in trusted(state, "client")]


def load(authority: pb.Authority, now: float | None = None) -> CertificateAuthority:
    """Returns a trusted CA, ready to sign. Raises ValueError."""
    key = decode_key(authority.key.encode())
    return CertificateAuthority(Credential(decode(authority.certificate), key), now=now)


def signer(state: pb.State, port: Port, now: float | None = None) -> CertificateAuthority:
    """Returns the CA that signs a port's new certificates."""
    return load(trusted(state, port)[-1], now)


def sign(
    state: pb.State,
    port: Port,
    key: ec.EllipticCurvePublicKey | rsa.RSAPublicKey,
    name: str,
    lifetime_s: float,
    hosts: Sequence[str] = (),
    serial: int = 0,
    now: float | None = None,
) -> x509.Certificate:
    """Issues a certificate that expires no later than its CA. Only one with `hosts` is valid for a
    server, so that no client can pose as a member. Raises PkiError.
    """
    now = time.time() if now is None else now
    authority = signer(state, port, now)
    remaining_s = expiry(authority.credential.certificate) - now
    if remaining_s <= 0:
        raise PkiError("the cluster's CA has expired, by this machine's clock")
    days = min(lifetime_s, remaining_s) / DAY_S
    return authority.sign(key, name, hosts, days=days, server=bool(hosts), serial=serial)


def chain(state: pb.State, port: Port, leaf: x509.Certificate) -> str:
    """Returns a certificate of the signing CA as its owner must present it, in PEM format."""
    *previous, last = trusted(state, port)
    return encode(leaf) + (_cross_certificate(previous[-1], last) if previous else "")


def _cross_certificate(previous: pb.Authority, last: pb.Authority) -> str:
    """Returns the cross certificate of a rotation in progress, which 0.4.0 may have begun."""
    cross = decode(last.cross_certificate)
    is_signer = cross.issuer == decode(previous.certificate).subject
    return encode(load(previous).with_key_identifier(cross) if is_signer else cross)


def server_chain(state: pb.State, leaf: x509.Certificate) -> str:
    """Like `chain`, for the client port's own certificate.

    It has the key of each trusted CA, which a joining machine looks for (`rusd.pki.token`). It
    keeps the cross certificate after a rotation, because no member can tell which CAs a client
    trusts, and some clients read their CA file only at startup.
    """
    issuers = trusted(state, "client")
    oldest = issuers[0].cross_certificate or issuers[0].certificate
    later = [_cross_certificate(*pair) for pair in pairwise(issuers)]
    return encode(leaf) + "".join(reversed(later)) + oldest


def console_user(record: pb.Record) -> str:
    """Returns the user whose certificate is from `rusd cert console`, or ""."""
    is_for_console = record.holder == CONSOLE_HOLDER_PREFIX + record.user
    return record.user if is_for_console and record.kind == pb.Record.USER else ""


def belongs_to(record: pb.Record, user: str) -> bool:
    """Returns whether a certificate is a user's. A machine's may have the same name."""
    return record.kind in CLIENT_KINDS and record.user == user


def record_of(certificate: x509.Certificate, kind: pb.Record.Kind, holder: str = "") -> pb.Record:
    """Returns the record of a certificate."""
    return pb.Record(
        serial=serial_of(certificate),
        kind=kind,
        user=common_name(certificate.subject),
        issuer=common_name(certificate.issuer),
        expires_at=expiry(certificate),
        holder=holder,
        key=key_digest(certificate),
    )


def revoked_serials(state: pb.State, port: Port) -> list[list[int]]:
    """Returns the serial numbers that each trusted CA of a port has revoked, oldest CA first.

    A MEMBER record also stands for that member's peer certificate, which has the same number.
    """
    revoked = [
        each
        for each in state.records
        if each.is_revoked and (port == "client" or each.kind == pb.Record.MEMBER)
    ]
    return [[int(x.serial, 16) for x in revoked if x.issuer == ca] for ca in issuer_names(state)]


def has_expired(record: pb.Record, now: float) -> bool:
    """Returns whether a record has expired. That of a machine's key outlasts its certificates."""
    return record.expires_at <= now and not record.file


def is_valid(record: pb.Record, now: float) -> bool:
    """Returns whether a certificate is neither revoked nor expired."""
    return not record.is_revoked and not has_expired(record, now)


def serial_of(certificate: x509.Certificate) -> str:
    """Returns a certificate's `Record.serial`."""
    return f"{certificate.serial_number:040x}"


def key_digest(certificate: x509.Certificate) -> bytes:
    """Returns the digest by which a record or a token names a key. A CA and its cross certificate
    have the same.
    """
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).digest()


def expiry(certificate: x509.Certificate) -> int:
    """Returns the Unix time at which a certificate expires."""
    return int(certificate.not_valid_after_utc.timestamp())


def common_name(name: x509.Name) -> str:
    """Returns the common name in a subject or an issuer, or ""."""
    values = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(values[-1].value) if values else ""


def encode(certificate: x509.Certificate) -> str:
    """Returns a certificate in PEM format."""
    return certificate.public_bytes(Encoding.PEM).decode()


def decode(pem: str) -> x509.Certificate:
    """Returns the first certificate of a PEM text. Raises ValueError."""
    return x509.load_pem_x509_certificate(pem.encode())


def decode_all(pem: str) -> list[x509.Certificate]:
    """Returns the certificates of a PEM text. Raises ValueError."""
    return x509.load_pem_x509_certificates(pem.encode())
