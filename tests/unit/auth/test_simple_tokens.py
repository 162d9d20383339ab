"""Issuing, resolving, expiring and revoking simple tokens."""

import tracemalloc

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rusd.auth import simple_tokens
from rusd.auth.errors import AuthFailedError, InvalidAuthTokenError
from rusd.auth.simple_tokens import (
    SimpleTokens,
    TokenAheadError,
    TokenRecord,
    login_age_s,
    login_revision,
    new_secret,
    secret_digest,
)
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.runtime.memory_plan import plan_memory
from tests.support.users import accepts_token

TOKEN_TTL_S = 300.0


class TokenHarness:
    """A simple token provider whose clock and applied index the test controls."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.applied = 10
        self.store = AuthStore()
        self.tokens = SimpleTokens(self.store, lambda: self.applied, lambda: self.now, TOKEN_TTL_S)

    def log_in(self, user: str, index: int = 7) -> str:
        secret = new_secret()
        self.tokens.add(TokenRecord(user, secret_digest(secret), b"?" * 32), index)
        return f"{secret}.{index}"

    def accepts(self, token: str) -> bool:
        return accepts_token(self.tokens, token)


def test_token_resolves_at_current_auth_revision() -> None:
    member = TokenHarness()
    token = member.log_in("alice")
    assert member.tokens.resolve(token) == AuthIdentity("alice", 1)
    member.store.revision = 5
    assert member.tokens.resolve(token) == AuthIdentity("alice", 5)


def test_token_secret_has_etcd_format() -> None:
    secret = new_secret()
    assert len(secret) == 16
    assert secret.isascii()
    assert secret.isalpha()
    assert secret != new_secret()


def test_token_secret_has_every_letter_at_every_position():
    columns = zip(*(new_secret() for _ in range(3000)), strict=True)
    assert [len(set(column)) for column in columns] == [52] * 16


def test_token_is_valid_only_with_its_own_index() -> None:
    member = TokenHarness()
    secret = member.log_in("alice").partition(".")[0]
    for index in ("8", "07", "7 ", "+7", "", "7.7", "\u0667", "-7", "7" * 30):
        assert not member.accepts(f"{secret}.{index}")
    assert member.accepts(f"{secret}.7")


def test_token_ttl_restarts_on_use() -> None:
    member = TokenHarness()
    token = member.log_in("alice")
    other = member.log_in("bob")
    member.now += TOKEN_TTL_S - 1
    assert member.accepts(token)
    member.now += TOKEN_TTL_S - 1
    assert member.accepts(token)
    assert not member.accepts(other)
    member.now += TOKEN_TTL_S
    assert not member.accepts(token)
    assert not member.accepts(token)


def test_token_with_unapplied_index_raises_token_ahead() -> None:
    member = TokenHarness()
    token = f"{new_secret()}.11"
    with pytest.raises(TokenAheadError) as ahead:
        member.tokens.resolve(token)
    assert ahead.value.index == 11
    member.applied = 11
    assert not member.accepts(token)


def test_logout_ends_only_the_earlier_console_tokens_of_its_user() -> None:
    member = TokenHarness()
    member.applied = 9

    def log_in(user, index, *, is_for_console):
        secret = new_secret(7, is_for_console=is_for_console)
        member.tokens.add(TokenRecord(user, secret_digest(secret), b""), index)
        return f"{secret}.{index}"

    ended = log_in("a", 1, is_for_console=True)
    kept = [log_in("a", 2, is_for_console=False), log_in("b", 3, is_for_console=True)]
    member.tokens.log_out("a", 4)
    kept.append(log_in("a", 5, is_for_console=True))
    assert not accepts_token(member.tokens, ended)
    assert not accepts_token(member.tokens, ended.removeprefix("console-"))
    assert all(accepts_token(member.tokens, each) and login_revision(each) == 7 for each in kept)


@pytest.mark.parametrize(("downtime_s", "is_valid"), [(49, True), (51, False)])
def test_saved_token_keeps_its_expiry(downtime_s, is_valid) -> None:
    before, after = TokenHarness(), TokenHarness()
    before.applied = after.applied = 1
    before.tokens.add(TokenRecord("a", secret_digest("secret"), b""), 1)
    before.now += TOKEN_TTL_S - 100
    after.tokens.load(before.tokens.save(), downtime_s)
    after.now += 50
    assert accepts_token(after.tokens, "secret.1") is is_valid


def test_revoke_user_affects_only_that_users_tokens() -> None:
    member = TokenHarness()
    first = member.log_in("a")
    second = member.log_in("a", 8)
    other = member.log_in("b")
    member.tokens.revoke_user("a")
    assert [member.accepts(token) for token in (first, second, other)] == [False, False, True]
    member.tokens.clear()
    assert not member.accepts(other)


def test_least_recently_used_token_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simple_tokens, "_TOKEN_BYTES", plan_memory().min_share_bytes // 3)
    member = TokenHarness()
    used = member.log_in("a")
    unused = member.log_in("a")
    assert member.accepts(used)
    newer = [member.log_in(user) for user in ("b", "c")]
    assert [member.accepts(token) for token in (used, unused, *newer)] == [True, False, True, True]


def test_flood_of_logins_evicts_only_its_own_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simple_tokens, "_TOKEN_BYTES", plan_memory().min_share_bytes // 10)
    member = TokenHarness()
    others = [member.log_in(user) for user in "aaab"]
    flood = [member.log_in("flood") for _ in range(50)]
    others.append(member.log_in("c"))
    assert all(map(member.accepts, others))
    assert [token for token in flood if member.accepts(token)] == flood[-5:]


def test_tokens_stay_within_their_estimated_memory() -> None:
    member = TokenHarness()
    tracemalloc.start()
    try:
        for index in range(3000):
            record = TokenRecord.decode(secret_digest(str(index)) * 2 + b"application")
            member.tokens.add(record, index)
        size_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size_bytes < 3000 * simple_tokens._TOKEN_BYTES


def test_login_purges_expired_tokens() -> None:
    member = TokenHarness()
    for _ in range(5):
        member.log_in("a")
    member.now += TOKEN_TTL_S
    member.log_in("b")
    assert len(member.tokens._tokens) == 1
    assert list(member.tokens._keys_by_user) == ["b"]


def test_token_secret_is_never_stored() -> None:
    member = TokenHarness()
    token = member.log_in("alice")
    secret = token.partition(".")[0]
    login = TokenRecord("alice", secret_digest(secret), b"?" * 32)
    assert secret.encode() not in login.encode()
    assert secret not in repr(vars(member.tokens))
    assert all(secret[at : at + 4].encode() not in login.encode() for at in range(13))


@given(st.text(), st.binary(min_size=32, max_size=32), st.binary(min_size=32, max_size=32))
def test_token_record_round_trips(user: str, letters: bytes, checked: bytes) -> None:
    login = TokenRecord(user, letters, checked)
    assert TokenRecord.decode(login.encode()) == login
    timed = login._replace(time=1_800_000_000.5)
    assert TokenRecord.decode(timed.encode()) == timed


@pytest.mark.parametrize(
    ("time", "current_until", "age_s"),
    [
        pytest.param(4600, 4000, 400, id="missed"),
        pytest.param(1000, 4999, 1, id="from a slow clock"),
        pytest.param(9000, 4000, 0, id="from a fast clock"),
        pytest.param(0, 4000, 0, id="without a time"),
    ],
)
def test_login_is_no_older_than_the_members_lag(time, current_until, age_s) -> None:
    assert login_age_s(TokenRecord("a", b"", b"", time), 5000, current_until) == age_s


@example("\ud800.7")
@given(st.one_of(st.text(), st.from_regex(r"[a-zA-Z]{16}\.[0-9]{1,25}", fullmatch=True)))
def test_malformed_token_is_rejected(token: str) -> None:
    member = TokenHarness()
    with pytest.raises((InvalidAuthTokenError, TokenAheadError)):
        member.tokens.resolve(token)


@pytest.mark.parametrize("revision", [0, 1, 123])
def test_token_secret_carries_the_auth_revision_of_the_login(revision: int) -> None:
    assert login_revision(f"{new_secret(revision)}.7") == revision


def test_token_record_encoding_is_stable() -> None:
    assert TokenRecord("a", b"s" * 32, b"p" * 32).encode() == b"s" * 32 + b"p" * 32 + b"a"
    assert TokenRecord("a", b"", b"", 2.0).encode() == bytes(64) + b"a\xff\x40" + bytes(7)


def test_simple_tokens_cannot_be_signed() -> None:
    with pytest.raises(AuthFailedError):
        TokenHarness().tokens.sign(AuthIdentity("alice", 1))
