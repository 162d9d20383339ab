"""Copies of the CAs' state converge, and a directory's files follow its state."""

import ssl
import time
from functools import reduce
from itertools import permutations
from pathlib import Path

import pytest
from cryptography import x509

from rusd.cli.setup.machine import Machine, context_name
from rusd.client import contexts
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import CertificateAuthority, generate_key
from rusd.pki.directory import PkiDirectory
from rusd.pki.state import PkiError

YEAR_S = 365 * pki.DAY_S


def new_record(state: pb.State) -> pb.Record:
    leaf = pki.sign(state, "client", generate_key().public_key(), "alice", YEAR_S)
    return pki.record_of(leaf, pb.Record.USER)


def set_up(path: Path, state: pb.State) -> PkiDirectory:
    path.mkdir(exist_ok=True)
    directory = PkiDirectory(path)
    directory.save(state)
    directory.refresh(state, "m1", ["10.0.0.11"])
    return directory


def contents(path: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in path.iterdir()}


def can_connect(client: Path, server: Path, port: str) -> bool:
    """Returns whether a mutual TLS handshake succeeds between two members' files."""
    stem = "peer" if port == "peer" else "server"
    ends = []
    for path, protocol in ((client, ssl.PROTOCOL_TLS_CLIENT), (server, ssl.PROTOCOL_TLS_SERVER)):
        context = ssl.SSLContext(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(path / f"{port}-ca.crt")
        context.load_cert_chain(path / f"{stem}.crt", path / f"{stem}.key")
        ends.append(context)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialer = ends[0].wrap_bio(down, up, server_hostname="10.0.0.11")
    acceptor = ends[1].wrap_bio(up, down, server_side=True)
    for end in (dialer, acceptor) * 3:
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLError:
            return False
    return True


def test_merge_keeps_every_change_in_any_order() -> None:
    start = pki.create_state(YEAR_S)
    rotating = pki.with_new_generation(start)
    record = new_record(rotating)
    issued = pki.with_records(rotating, record)
    copies = (
        start,
        pki.with_records(issued, pb.Record(serial=record.serial, is_revoked=True)),
        pki.with_records(issued, pb.Record(serial=record.serial, redeemed_by="m2")),
        pki.with_previous_retired(issued),
    )
    results = [reduce(pki.merge, order) for order in permutations(copies)]
    assert len({pki.digest(each) for each in results}) == 1
    assert pki.issuer_names(results[0]) == pki.issuer_names(rotating)[1:]
    (merged,) = results[0].records
    assert (merged.is_revoked, merged.redeemed_by) == (True, "m2")


def test_concurrent_rotations_agree_on_one_signer() -> None:
    start = pki.create_state(YEAR_S)
    one, other = pki.with_new_generation(start), pki.with_new_generation(start)
    ends = [pki.with_previous_retired(pki.merge(*pair)) for pair in ((one, other), (other, one))]
    assert len(pki.issuer_names(pki.merge(*ends))) == 1


def test_records_survive_a_clock_that_is_ahead(tmp_path: Path) -> None:
    state = pki.create_state(YEAR_S)
    revoked, unrevoked = new_record(state), new_record(state)
    revoked.is_revoked = True
    set_up(tmp_path, pki.with_records(state, revoked, unrevoked))
    ahead = PkiDirectory(tmp_path, lambda: time.time() + 900 * pki.DAY_S)
    records = ahead.refresh(ahead.load(), "m1", []).records
    assert revoked in records
    assert unrevoked in records


@pytest.mark.medium
@pytest.mark.parametrize("port", ["client", "peer"])
def test_member_that_missed_a_rotation_connects_until_its_ca_is_retired(
    tmp_path: Path, port: str
) -> None:
    state = pki.create_state(YEAR_S)
    stale = set_up(tmp_path / "stale", state).path
    current = set_up(tmp_path / "current", state).path
    state = pki.with_new_generation(state)
    set_up(current, state)
    assert can_connect(stale, current, port)
    assert can_connect(current, stale, port)
    set_up(current, pki.with_previous_retired(state))
    assert not can_connect(stale, current, port)
    assert can_connect(current, current, port)


@pytest.mark.parametrize(
    ("days", "is_renewed"), [(180, False), (185, True), (900, True), (-2, True)]
)
def test_certificates_are_renewed_with_their_keys_and_names(
    tmp_path: Path, days: int, is_renewed: bool
) -> None:
    directory = set_up(tmp_path, pki.create_state(YEAR_S))
    before = contents(tmp_path)
    later = PkiDirectory(tmp_path, lambda: time.time() + days * pki.DAY_S)
    later.refresh(directory.load(), "m1", [])
    after = contents(tmp_path)
    changed = {name for name in after if after[name] != before[name]}
    renewed = {"server.crt", "peer.crt", "root.crt"}
    assert changed == (renewed if is_renewed else set())
    names = pki.decode(after["server.crt"].decode()).extensions
    assert "10.0.0.11" in str(names.get_extension_for_class(x509.SubjectAlternativeName))


def test_revoked_root_certificate_is_replaced_with_another_key(tmp_path: Path) -> None:
    directory = set_up(tmp_path, pki.create_state(YEAR_S))
    key = (tmp_path / "root.key").read_bytes()
    state = directory.load()
    (record,) = [each for each in state.records if each.file == "root"]
    set_up(tmp_path, pki.with_records(state, pb.Record(serial=record.serial, is_revoked=True)))
    assert (tmp_path / "root.key").read_bytes() != key
    crl = x509.load_pem_x509_crl((tmp_path / "client.crl").read_bytes())
    assert [each.serial_number for each in crl] == [int(record.serial, 16)]


def test_rotation_keeps_a_ca_that_the_operator_has_appended(tmp_path: Path) -> None:
    state = pki.create_state(YEAR_S)
    set_up(tmp_path, state)
    own = CertificateAuthority.create("company").credential.certificate_pem
    with (tmp_path / "client-ca.crt").open("ab") as file:
        file.write(own.replace(b"\n", b"\r\n"))
    state = pki.with_previous_retired(pki.with_new_generation(state))
    set_up(tmp_path, state)
    signing = state.generations[-1].client.certificate.encode()
    assert (tmp_path / "client-ca.crt").read_bytes() == signing + own


def test_revocation_list_that_the_operator_has_appended_is_kept(tmp_path: Path) -> None:
    state = pki.create_state(YEAR_S)
    set_up(tmp_path, state)
    company = CertificateAuthority.create("company")
    company.revoke(company.issue("alice"))
    own = company.build_crl()
    path = tmp_path / "client.crl"
    path.write_bytes(appended := path.read_bytes() + own)
    set_up(tmp_path, state)
    assert path.read_bytes() == appended
    set_up(tmp_path, pki.with_previous_retired(pki.with_new_generation(state)))
    assert path.read_bytes().endswith(own)
    assert path.read_bytes().count(b"BEGIN") == 2


def test_machine_replaces_an_imported_context_but_not_another_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    state = pki.create_state(YEAR_S)
    name = context_name(state)

    def key_after_join(directory: str) -> str:
        machine = Machine.locate(tmp_path / directory)
        machine.pki.path.parent.mkdir()
        set_up(machine.pki.path, state)
        machine.write_context(state, ["https://10.0.0.11:2379"])
        return contexts.load_context(name).key

    assert key_after_join("m1") == key_after_join("m2") == str(tmp_path / "m1/pki/root.key")
    # No member renews the copy of a certificate in an imported context.
    exported = contexts.export_context(contexts.load_context(name))
    contexts.import_context(contexts.parse_context(exported.encode(), "the export"))
    assert key_after_join("m3") == str(tmp_path / "m3/pki/root.key")


def test_error_for_a_corrupt_state_has_no_key(tmp_path: Path) -> None:
    directory = set_up(tmp_path, pki.create_state(YEAR_S))
    file = tmp_path / "authority.json"
    file.write_text(file.read_text().replace('"key"', '"number"').replace('"peer"', '"client"'))
    with pytest.raises(PkiError, match=r"is corrupt: run `rusd invite` .* on this one$"):
        directory.load()
