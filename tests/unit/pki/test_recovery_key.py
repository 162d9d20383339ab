"""The recovery key's place in the state, its seals and notices, and a standby's records."""

import pytest

from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import generate_key
from rusd.pki.ledger import Ledger
from rusd.pki.recovery_key import SecretKey, seal, time_of_notice, with_recovery_key
from rusd.tls.key_status import KeyStatus


def test_key_is_found_however_it_was_saved(tmp_path):
    key, other, file = SecretKey.generate(), SecretKey.generate(), tmp_path / "key"
    text = key.text
    for saved in (
        f"# A comment.\r\n{text}\r\n",
        f"# A comment. {text} ",
        f'password: "{text}"\nnotes: none',
        f"{text[:40]}\r\n  {text[40:]}\nnotes",
        text.lower(),
    ):
        for encoding in "utf-8", "utf-8-sig", "utf-16", "utf-16-be":
            file.write_bytes(saved.encode(encoding))
            assert SecretKey.read_all(file) == [key]
    file.write_text(f"{text}\n{other.text}\n")
    assert SecretKey.read_all(file) == [key, other]
    for saved, message in (text[:-1], "mistyped or truncated"), (text[16:], "has no key"):
        file.write_text(saved)
        with pytest.raises(pki.PkiError, match=message):
            SecretKey.read_all(file)


def test_old_state_never_brings_back_a_replaced_key():
    first, second = SecretKey.generate(), SecretKey.generate()
    without = pki.create_state(1000)
    old = with_recovery_key(without, first)
    new = with_recovery_key(old, second)
    for state in pki.merge(old, new), pki.merge(new, old), pki.merge(new, without):
        assert second.unseal(seal(pki.without_records(state))) == new
        assert first.unseal(seal(state)) is None


def test_only_the_recovery_key_signs_a_notice():
    key = SecretKey.generate()
    notice = key.sign_notice(1234)
    assert time_of_notice(key.public(), notice) == 1234
    assert not time_of_notice(key.public(), b"\1" + notice[1:])
    assert not time_of_notice(key.public(), notice[:-1])
    assert not time_of_notice(SecretKey.generate().public(), notice)
    assert not time_of_notice(pki.create_state(1000).recovery_key, notice)


def test_copied_record_admits_only_a_certificate_of_the_sources_ca():
    own, source = pki.create_state(1000), pki.create_state(1000)
    ledger = Ledger(own)
    issuers = pki.issuer_names(source)
    ledger.merge(pb.State(generations=own.generations, foreign_issuers=issuers))
    for state, expected in (source, KeyStatus.ADMITTED), (own, KeyStatus.UNRECORDED):
        leaf = pki.sign(state, "client", generate_key().public_key(), "root", 1000)
        ca = pki.decode(state.generations[0].client.certificate)
        assert ledger.status(leaf, ca, "client") is KeyStatus.UNRECORDED
        record = pki.record_of(leaf, pb.Record.FOREIGN)
        record.issuer = issuers[0]
        ledger.add(record)
        assert ledger.status(leaf, ca, "client") is expected
