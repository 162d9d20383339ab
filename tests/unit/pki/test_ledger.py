"""A member admits only recorded keys, and its ledger changes only as far as it may."""

import time
from pathlib import Path

import pytest
from cryptography import x509

from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import CertificateAuthority, generate_key
from rusd.pki.directory import PkiDirectory
from rusd.pki.ledger import BUCKETS, Ledger
from rusd.tls.key_status import KeyStatus

YEAR_S = 365 * pki.DAY_S


@pytest.fixture
def ledger() -> Ledger:
    return Ledger(pki.create_state(YEAR_S))


def status(ledger: Ledger, leaf: x509.Certificate, port: pki.Port = "client") -> KeyStatus:
    return ledger.status(leaf, pki.decode(pki.trusted(ledger.cas, port)[0].certificate), port)


def issue(ledger: Ledger, user: str = "alice") -> x509.Certificate:
    leaf = pki.sign(ledger.cas, "client", generate_key().public_key(), user, YEAR_S)
    ledger.add(pki.record_of(leaf, pb.Record.USER))
    return leaf


def derive(ledger: Ledger, path: Path, days: int = 0) -> dict[str, x509.Certificate]:
    directory = PkiDirectory(path, lambda: time.time() + days * pki.DAY_S)
    ledger.add(*directory.derive_files(ledger.state(), "m1", []))
    return {x: pki.decode((path / f"{x}.crt").read_text()) for x in ("root", "server", "peer")}


def test_users_key_is_admitted_only_as_it_was_issued(ledger: Ledger) -> None:
    leaf = issue(ledger)
    assert status(ledger, leaf) is KeyStatus.ADMITTED
    for port, key, name, lifetime_s in (
        ("client", generate_key().public_key(), "alice", 60),
        ("client", leaf.public_key(), "root", 60),
        ("client", leaf.public_key(), "alice", 2 * YEAR_S),
        ("peer", leaf.public_key(), "alice", 60),
    ):
        forged = pki.sign(ledger.cas, port, key, name, lifetime_s, serial=leaf.serial_number)
        assert status(ledger, forged, port) is KeyStatus.UNRECORDED


def test_operators_own_ca_needs_no_record(ledger: Ledger) -> None:
    company = CertificateAuthority.create("company")
    leaf = company.issue("alice").certificate
    assert ledger.status(leaf, company.credential.certificate, "client") is KeyStatus.ADMITTED


def test_machines_record_covers_its_renewals_until_it_ends(ledger: Ledger, tmp_path: Path) -> None:
    first = derive(ledger, tmp_path)
    renewed = derive(ledger, tmp_path, days=900)
    assert renewed["root"] != first["root"]
    assert len(ledger.records) == 3
    assert status(ledger, renewed["root"]) is KeyStatus.ADMITTED
    assert status(ledger, renewed["peer"], "peer") is KeyStatus.ADMITTED
    assert status(ledger, renewed["root"], "peer") is KeyStatus.UNRECORDED
    ledger.unlisted = frozenset(ledger.records)
    assert status(ledger, renewed["root"]) is KeyStatus.UNLISTED
    ledger.revoke(list(ledger.records))
    assert status(ledger, renewed["root"]) is KeyStatus.REVOKED


def test_rotation_replaces_the_peer_key_last(ledger: Ledger, tmp_path: Path) -> None:
    def replaced() -> set[str]:
        leaves = derive(ledger, tmp_path).items()
        return {name for name, each in leaves if each.public_key() != first[name].public_key()}

    first = derive(ledger, tmp_path)
    rotating = pki.with_new_generation(ledger.cas)
    ledger.merge(rotating)
    assert replaced() == {"root", "server"}
    rotating.generations[-1].phase = pb.Generation.LAST_KEYS
    ledger.merge(rotating)
    assert replaced() == {"root", "server", "peer"}
    ledger.merge(pki.with_previous_retired(rotating))
    assert status(ledger, first["server"]) is KeyStatus.UNRECORDED
    assert len(ledger.records) == 3


def test_only_revocations_are_adopted_without_a_quorum(ledger: Ledger) -> None:
    known = issue(ledger)
    other = Ledger(ledger.state())
    other.revoke([pki.serial_of(known)])
    new = issue(other, "root")
    other.merge(pki.with_new_generation(other.cas))
    ledger.merge(other.state(), may_grant=False)
    assert status(ledger, known) is KeyStatus.REVOKED
    assert status(ledger, new) is KeyStatus.UNRECORDED
    assert len(ledger.cas.generations) == 1

    pairs = enumerate(zip(ledger.digests(), other.digests(), strict=True))
    differing = [at for at, (ours, theirs) in pairs if ours != theirs]
    assert differing[1:] == [BUCKETS]
    ledger.merge(other.state(other.in_buckets(differing)))
    assert ledger.digests() == other.digests()
    assert status(ledger, new) is KeyStatus.ADMITTED


def test_previous_versions_certificates_outlast_the_upgrade(ledger: Ledger) -> None:
    client = issue(ledger)
    upgraded = Ledger(pki.for_previous_version(ledger.state()))
    unrecorded = issue(ledger, "root")
    assert status(upgraded, unrecorded) is KeyStatus.ADMITTED
    upgraded.merge(ledger.cas)
    assert status(upgraded, unrecorded) is KeyStatus.UNRECORDED
    assert status(upgraded, client) is KeyStatus.ADMITTED


def test_abandoned_rotation_loses_against_a_shared_one() -> None:
    start = pki.create_state(YEAR_S)
    rivals = pki.with_new_generation(start), pki.with_new_generation(start)
    shared, abandoned = sorted(rivals, key=lambda each: each.generations[-1].client.certificate)
    shared.generations[-1].phase = pb.Generation.SHARED
    assert pki.merge(abandoned, shared).generations[-1] == shared.generations[-1]


@pytest.mark.parametrize("error_s", [-20 * YEAR_S, 8 * 3600, YEAR_S])
def test_cas_from_a_wrong_clock_are_valid(error_s: int) -> None:
    now = time.time()
    state = pki.with_new_generation(pki.create_state(YEAR_S, now + error_s), now + error_s)
    new = state.generations[-1].peer
    for each in map(pki.decode, (new.certificate, new.cross_certificate)):
        assert each.not_valid_before_utc.timestamp() < now < pki.expiry(each)


def test_recent_records_are_loaded_with_the_others(ledger: Ledger, tmp_path: Path) -> None:
    directory = PkiDirectory(tmp_path)
    serial = pki.serial_of(issue(ledger))
    directory.save(ledger.state())
    ledger.revoke([serial])
    issue(ledger)
    directory.save_recent(list(ledger.records.values()))
    assert directory.load() == ledger.state()
