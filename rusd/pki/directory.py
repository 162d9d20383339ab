"""The files of `--pki-dir`.

`authority.json` has the `State`, with the CAs' keys. `PkiDirectory.refresh` derives the PEM files
that the member's TLS flags name from it, so the next call completes an interrupted change, and
repairs a lost or corrupt file. With many records, the latest changes are in `recent.json`.

A renewal keeps the private key. It therefore replaces a single file, and no reader sees a
certificate with the wrong key. Only a rotation, a revocation or its loss replaces a key.
"""

import ipaddress
import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from google.protobuf import json_format

from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import LOCAL_HOSTS, decode_key, encode_key, generate_key
from rusd.pki.state import PkiError, Port
from rusd.runtime.files import exists, replace_owned_file, sync_directory
from rusd.tls.chain import CERTIFICATE_PARSE_ERRORS, subject_alt_names
from rusd.tls.pem import find_blocks

STATE_FILE: Final = "authority.json"
RECOVERY_KEY_FILE: Final = "recovery.key"
"""Where `rusd init` leaves the recovery key for the operator to take away. No member reads it."""
STANDBY_FILES: Final = ("standby-cacert", "standby-cert", "standby-key", "standby-password-file")
"""The flags whose files `rusd join` copies from the inviting member, under the flags' names."""
_RECENT_FILE: Final = "recent.json"
CERTIFICATE_FILES: Final = {
    "trusted-ca-file": "client-ca.crt",
    "cert-file": "server.crt",
    "key-file": "server.key",
    "peer-trusted-ca-file": "peer-ca.crt",
    "peer-cert-file": "peer.crt",
    "peer-key-file": "peer.key",
}
"""The names of a member's certificates and keys, by their flag."""
_RENEWAL_FRACTION: Final = 0.5
"""A certificate is renewed when no more than this part of its lifetime remains."""
_CRL_DAYS: Final = 3650
"""A revocation list lasts as long as its CA, because every change replaces it at once."""
_SHARED_BEGIN: Final = b"# The setting client-ca of `rusd config` begins here.\n"
_SHARED_END: Final = b"# The setting client-ca ends here.\n"
"""These lines tell the cluster's further CAs from those that an operator has appended to the file.
An editor may have changed their line breaks, so the pattern leaves those out.
"""
_SHARED_SECTION: Final = re.compile(
    re.escape(_SHARED_BEGIN.strip()) + b"(.*?)(?:" + re.escape(_SHARED_END.strip()) + rb"|\Z)",
    re.DOTALL,
)
_REPAIR: Final = "run `rusd invite` on another machine, and `rusd join` with that token on this one"


@dataclass(frozen=True, slots=True)
class SharedTrust:
    """The cluster's settings that decide the contents of a member's certificate files."""

    hosts: Sequence[str]
    """The further names in the member's certificates. They replace those that it had."""
    client_cas: bytes
    """The further CAs of the client port, in PEM format."""


class PkiDirectory:
    """One member's CAs and certificates. All methods block, and raise OSError and PkiError."""

    def __init__(self, path: Path, time: Callable[[], float] = time.time) -> None:
        """`time` returns the Unix time."""
        self.path = path
        self._time = time

    def server_flags(self) -> dict[str, str]:
        """Returns the flags with which a member uses these files."""
        files = {**CERTIFICATE_FILES, "client-crl-file": "client.crl", "peer-crl-file": "peer.crl"}
        return {
            "pki-dir": str(self.path),
            **{flag: str(self.path / name) for flag, name in files.items()},
            "client-cert-auth": "true",
            "peer-client-cert-auth": "true",
        }

    def root_credentials(self) -> tuple[str, str, str]:
        """Returns the CA file, certificate and key with which a client logs in as root."""
        path = self.path
        return str(path / "client-ca.crt"), str(path / "root.crt"), str(path / "root.key")

    def hosts(self) -> list[str]:
        """Returns the names and addresses in the member's certificate; none if it is lost."""
        return _hosts_of(self._read_leaf("server"))

    def own_keys(self) -> set[bytes]:
        """Returns the `Record.key` of each of the machine's certificates."""
        leaves = map(self._read_leaf, ("peer", "server", "root"))
        return {pki.key_digest(each) for each in leaves if each is not None}

    def own_files(self) -> list[Path]:
        """Returns the paths of the files that this class writes, with the CAs' keys last."""
        derived = (*CERTIFICATE_FILES.values(), "root.crt", "root.key", "client.crl", "peer.crl")
        names = (*derived, *STANDBY_FILES, RECOVERY_KEY_FILE, _RECENT_FILE, STATE_FILE)
        return [self.path / name for name in names]

    def shared_cas(self) -> bytes:
        """Returns the further client CAs that are meant for all members, in PEM format."""
        return b"".join(find_blocks(self._shared_section("client"), "CERTIFICATE"))

    def appended_cas(self, state: pb.State, port: Port) -> list[bytes]:
        """Returns the CAs that an operator has added to a port's file on this machine alone."""
        content = _SHARED_SECTION.sub(b"", self._read(f"{port}-ca.crt"))
        return _foreign_cas(content, state, port)

    def load(self) -> pb.State:
        """Returns the stored state."""
        path = self.path / STATE_FILE
        try:
            state = json_format.Parse(path.read_bytes(), pb.State(), ignore_unknown_fields=True)
            for port in ("client", "peer"):
                pki.signer(state, port, self._time())
            if exists(path := self.path / _RECENT_FILE):
                recent = pb.State()
                json_format.Parse(path.read_bytes(), recent, ignore_unknown_fields=True)
                state = pki.merge(state, recent)
        except FileNotFoundError:
            raise PkiError(f"{path} is missing: {_REPAIR}") from None
        except (json_format.ParseError, ValueError, IndexError):
            # The parser's message is left out, because it may quote a key.
            raise PkiError(f"{path} is corrupt: {_REPAIR}") from None
        return state

    def save(self, state: pb.State) -> None:
        """Stores `state`. Call `refresh` afterwards."""
        self._write(STATE_FILE, _to_json(state))
        if exists(self.path / _RECENT_FILE):
            (self.path / _RECENT_FILE).unlink()
            sync_directory(self.path)

    def save_recent(self, records: Sequence[pb.Record]) -> None:
        """Stores all records that have changed since `save`."""
        self._write(_RECENT_FILE, _to_json(pb.State(records=records)))

    def refresh(
        self, state: pb.State, member: str, hosts: Sequence[str], shared: SharedTrust | None = None
    ) -> pb.State:
        """Calls `derive_files` for the stored `state`. Returns it with the new records, stored."""
        if records := self.derive_files(state, member, hosts, shared):
            state = pki.with_records(state, *records)
            self.save(state)
        return state

    def derive_files(
        self, state: pb.State, member: str, hosts: Sequence[str], shared: SharedTrust | None = None
    ) -> list[pb.Record]:
        """Brings the PEM files up to date, and renews the certificates that are due. Returns the
        records that the machine's keys lack. `state` needs only the revoked and the machines' ones.

        The member's certificates are valid for `hosts`. Without `shared`, the files keep the
        further names and CAs that they had.
        """
        # New CAs are trusted before they are used.
        self._write_trusted(state, "client", None if shared is None else shared.client_cas)
        self._write_trusted(state, "peer", b"")
        self._write_crl(state, "client")
        self._write_crl(state, "peer")
        further = self.hosts() if shared is None else shared.hosts
        hosts = list(dict.fromkeys(map(canonical_host, (*hosts, *LOCAL_HOSTS, *further))))
        records = (
            self._renew(state, "peer", member, hosts),
            self._renew(state, "server", member, hosts),
            self._renew(state, "root", member),
        )
        return [each for each in records if each is not None]

    def _write_trusted(self, state: pb.State, port: Port, shared: bytes | None) -> None:
        """Writes a port's CA file, with the `shared` CAs or else those that it had. It keeps the
        CAs that the operator has appended.
        """
        name = f"{port}-ca.crt"
        if shared is None:
            shared = self._shared_section(port)
        further = _foreign_cas(shared, state, port)
        appended = [each for each in self.appended_cas(state, port) if each not in further]
        trusted = [each.certificate.encode() for each in pki.trusted(state, port)]
        section = (_SHARED_BEGIN, *further, _SHARED_END) if further else ()
        self._write(name, b"".join((*trusted, *section, *appended)))

    def _shared_section(self, port: Port) -> bytes:
        return b"".join(_SHARED_SECTION.findall(self._read(f"{port}-ca.crt")))

    def _write_crl(self, state: pb.State, port: Port) -> None:
        """Writes a port's revocation lists. It keeps the lists that the operator has appended."""
        name = f"{port}.crl"
        own = {pki.decode(each.certificate).subject for each in pki.authorities(state, port)}
        stored: dict[x509.Name, list[int]] = {}
        appended = []
        last_number = 0
        for block in find_blocks(self._read(name), "X509 CRL"):
            try:
                crl = x509.load_pem_x509_crl(block)
            except ValueError:
                raise PkiError(f"{self.path / name} has a corrupt list: remove it") from None
            if crl.issuer in own:
                # A list of 0.4.0 has no number. It does not count as stored, so it is replaced.
                with suppress(x509.ExtensionNotFound):
                    number = crl.extensions.get_extension_for_class(x509.CRLNumber).value
                    last_number = max(last_number, number.crl_number)
                    stored[crl.issuer] = [each.serial_number for each in crl]
            else:
                # Safety: dropping the list of an appended CA would undo its revocations.
                appended.append(block)
        signers = [pki.load(each, self._time()) for each in pki.trusted(state, port)]
        for signer, serials in zip(signers, pki.revoked_serials(state, port), strict=True):
            signer.revoked_serials = serials
        if stored != {x.credential.certificate.subject: x.revoked_serials for x in signers}:
            lists = [x.build_crl(days=_CRL_DAYS, previous_number=last_number) for x in signers]
            self._write(name, b"".join((*lists, *appended)))

    def _renew(
        self, state: pb.State, stem: str, member: str, hosts: Sequence[str] = ()
    ) -> pb.Record | None:
        """Keeps `stem`.crt and `stem`.key valid. Returns the key's record if `state` lacks it."""
        port: Port = "peer" if stem == "peer" else "client"
        name = pki.PEER_COMMON_NAME if stem == "peer" else pki.ROOT_USER
        leaf = self._read_leaf(stem)
        stored = None
        with suppress(ValueError):
            stored = decode_key(self._read(f"{stem}.key"))
        is_kept = stored is not None and (leaf is None or not _needs_new_key(leaf, state, port))
        key = stored if stored is not None and is_kept else generate_key()
        now = self._time()
        if (
            leaf is None
            or leaf.public_key() != key.public_key()
            or set(hosts) != set(_hosts_of(leaf))
            or _is_due(leaf, pki.decode(pki.trusted(state, port)[-1].certificate), state, now)
        ):
            leaf = pki.sign(
                state, port, key.public_key(), name, state.member_lifetime_s, hosts, now=now
            )
        chain = pki.server_chain(state, leaf) if stem == "server" else pki.chain(state, port, leaf)
        if is_kept:
            self._write(f"{stem}.crt", chain.encode())
        else:
            self._write_together({f"{stem}.key": encode_key(key), f"{stem}.crt": chain.encode()})
        record = pki.record_of(leaf, pb.Record.MACHINE, member)
        record.issuer = pki.issuer_names(state)[-1]
        record.file = stem
        return None if any(each.key == record.key for each in state.records) else record

    def _write_together(self, files: Mapping[str, bytes]) -> None:
        """Replaces several files with no fsync between them, so that hardly any reader gets a key
        with another's certificate.
        """
        for name, content in files.items():
            self._write(f"{name}.new.part", content)
        for name in files:
            (self.path / f"{name}.new.part").replace(self.path / name)
        sync_directory(self.path)

    def _read(self, name: str) -> bytes:
        try:
            return (self.path / name).read_bytes()
        except FileNotFoundError:
            return b""

    def _read_leaf(self, stem: str) -> x509.Certificate | None:
        """Returns the certificate in `stem`.crt; None if it is lost or corrupt."""
        try:
            return pki.decode(find_blocks(self._read(f"{stem}.crt"), "CERTIFICATE")[0].decode())
        except (IndexError, *CERTIFICATE_PARSE_ERRORS):
            return None

    def _write(self, name: str, content: bytes) -> None:
        replace_owned_file(self.path / name, content)


def canonical_host(host: str) -> str:
    """Returns a name or an IP address as a certificate shows it."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return host


def _hosts_of(leaf: x509.Certificate | None) -> list[str]:
    return [host for kind in subject_alt_names(leaf) for host in kind] if leaf else []


def _foreign_cas(content: bytes, state: pb.State, port: Port) -> list[bytes]:
    """Returns the certificates of a PEM file that are not the cluster's own CAs.

    Safety: an own CA that counted as a further one would stay trusted after a rotation.
    """
    own = {each.certificate.encode() for each in pki.authorities(state, port)}
    return [each for each in find_blocks(content, "CERTIFICATE") if each not in own]


def _to_json(state: pb.State) -> bytes:
    return f"{json_format.MessageToJson(state, preserving_proto_field_name=True)}\n".encode()


def _needs_new_key(leaf: x509.Certificate, state: pb.State, port: Port) -> bool:
    """Returns whether a key was revoked, or is older than a rotation. It may have leaked."""
    key = pki.key_digest(leaf)
    serial = pki.serial_of(leaf)
    records = [each for each in state.records if each.key == key or each.serial == serial]
    issuers = [pki.decode(each.certificate).subject for each in pki.trusted(state, port)]
    if leaf.issuer not in issuers or any(each.is_revoked for each in records):
        return True
    # A member that is down knows only the old peer key, and needs it to learn of the rotation.
    is_due = port == "client" or state.generations[-1].phase == pb.Generation.LAST_KEYS
    return is_due and any(each.issuer != pki.issuer_names(state)[-1] for each in records)


def _is_due(leaf: x509.Certificate, ca: x509.Certificate, state: pb.State, now: float) -> bool:
    is_old = pki.expiry(leaf) - now <= _RENEWAL_FRACTION * state.member_lifetime_s
    return (
        leaf.issuer != ca.subject
        # The clock was ahead when the certificate was issued.
        or now < leaf.not_valid_before_utc.timestamp()
        or (is_old and pki.expiry(leaf) < pki.expiry(ca) - 1)
    )
