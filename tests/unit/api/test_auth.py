"""The Auth service. Codes and messages are etcd's, as observed with etcdctl 3.5.30."""

import asyncio
import re
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import bcrypt
import pytest

from rusd.api import errors
from rusd.auth.errors import VerifyOnlyError
from rusd.auth.jwt_tokens import JwtTokens
from rusd.auth.password_hasher import LoginSource
from rusd.auth.simple_tokens import NoTokens, SimpleTokens, login_revision
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.node.proposer import ProposalLimits
from rusd.pb.auth_pb2 import Permission, UserAddOptions
from rusd.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthenticateRequest,
    AuthenticateResponse,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
)
from rusd.runtime.log import Logger
from rusd.wire.grpc import Code, Status
from rusd.wire.service import UnaryMethod
from tests.support.api.interceptor_harness import PUT, InterceptorHarness
from tests.support.inprocess_cluster import BlockableDisk, InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import RunningMember, running, unary_call, until
from tests.support.users import IdentifiedClient, accepts_token
from tests.unit.auth.test_password_hasher import suspended_worker

CHEAP_COST = 4
PREFIX = "/etcdserverpb.Auth/"
TOO_LONG_PASSWORD = "p" * 73


class AuthHarness:
    """The Auth service of a running member."""

    def __init__(self, member: RunningMember) -> None:
        self.member = member
        self.passwords = member.services.password_hasher
        self.authority = member.applier.auth_applier
        self.store = self.authority.store
        self.authority.activate_tokens(
            SimpleTokens(self.store, lambda: member.replica.applied_index, member.clock)
        )
        self.methods = {
            method.path.removeprefix(PREFIX): method
            for method in member.services.methods
            if method.path.startswith(PREFIX) and isinstance(method, UnaryMethod)
        }

    async def call(self, request: Any, user: str | None = None) -> Any:
        """Makes a call, as `user` if given, and returns the response or the error status."""
        caller = IdentifiedClient(None if user is None else self.store.identity(user))
        response = await self.member.request(request, caller)
        if not isinstance(response, Status):
            assert response.header.revision == self.member.keyspace.revision
            response.ClearField("header")
        return response

    async def call_all_ok(self, *requests: Any, user: str | None = None) -> None:
        for request in requests:
            response = await self.call(request, user)
            assert not isinstance(response, Status), (request, response)

    async def log_in(self, name: str, password: str) -> Any:
        return await self.call(AuthenticateRequest(name=name, password=password))


@asynccontextmanager
async def auth_service(directory: Path) -> AsyncIterator[AuthHarness]:
    log = Logger(outputs=(str(directory / "log"),))
    async with running(directory / "data", log=log) as member:
        yield AuthHarness(member)


CREATE_ROOT = (
    AuthUserAddRequest(name="root", password="root"),
    AuthRoleAddRequest(name="root"),
    AuthUserGrantRoleRequest(user="root", role="root"),
)
CREATE_ALICE = (
    AuthUserAddRequest(name="alice", password="secret"),
    AuthRoleAddRequest(name="r"),
    AuthRoleGrantPermissionRequest(name="r", perm=Permission(key=b"a", range_end=b"c")),
    AuthUserGrantRoleRequest(user="alice", role="r"),
)
ENABLE = AuthEnableRequest()


async def test_auth_hashes_passwords_and_ignores_client_supplied_hash(
    tmp_path: Path,
) -> None:
    """Etcd 3.5 accepts the client's hash if the password is empty, contrary to its
    documentation.
    """
    async with auth_service(tmp_path) as service:
        planted = bcrypt.hashpw(b"planted", bcrypt.gensalt(CHEAP_COST)).decode()
        await service.call_all_ok(
            *CREATE_ROOT,
            AuthUserAddRequest(name="alice", password="real", hashedPassword=planted),
            AuthUserAddRequest(
                name="bob", hashedPassword=planted, options=UserAddOptions(no_password=True)
            ),
            AuthUserAddRequest(name="carol", hashedPassword=planted),
            AuthUserAddRequest(name="dave", password="x"),
            AuthUserChangePasswordRequest(name="dave", hashedPassword=planted),
            AuthUserAddRequest(name="erin", password="secret"),
            AuthUserChangePasswordRequest(name="erin"),
            ENABLE,
        )
        bob = service.store.find_user("bob")
        assert bob is not None
        assert not bob.password
        for name in ("alice", "bob", "carol", "dave"):
            assert isinstance(await service.log_in(name, "planted"), Status)
        assert isinstance(await service.log_in("alice", "real"), AuthenticateResponse)
        assert isinstance(await service.log_in("carol", ""), AuthenticateResponse)
        for password in ("", "secret"):
            assert await service.log_in("erin", password) == errors.AUTH_FAILED, "it was emptied"
        too_long = Status(Code.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
        for request in (
            AuthUserAddRequest(password=TOO_LONG_PASSWORD),
            AuthUserAddRequest(name="root", password=TOO_LONG_PASSWORD),
            AuthUserChangePasswordRequest(name="nobody", password=TOO_LONG_PASSWORD),
        ):
            for user in (None, "root"):
                assert await service.call(request, user) == too_long, "the length is checked first"


async def test_unauthorized_password_change_does_not_run_bcrypt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, *CREATE_ALICE, ENABLE)
        hashed: list[str] = []

        async def hash_(password: str) -> bytes:
            hashed.append(password)
            return b"hash"

        monkeypatch.setattr(service.passwords, "hash", hash_)
        for user in (None, "alice"):
            for request in (
                AuthUserAddRequest(name="new", password="x"),
                AuthUserChangePasswordRequest(name="alice", password="x"),
            ):
                assert isinstance(await service.call(request, user), Status)
        assert not hashed


async def test_failed_logins_return_etcd_errors_and_are_logged(tmp_path: Path) -> None:
    async with auth_service(tmp_path) as service:
        assert await service.log_in("root", "root") == errors.AUTH_NOT_ENABLED
        await service.call_all_ok(
            *CREATE_ROOT,
            AuthUserAddRequest(name="np", options=UserAddOptions(no_password=True)),
            ENABLE,
        )
        for name, password in (("root", "toor"), ("root", ""), ("nobody", "root"), ("", "")):
            assert await service.log_in(name, password) == errors.AUTH_FAILED
        no_password = Status(
            Code.UNKNOWN,
            "auth: authentication failed, password was given for no password user",
        )
        for password in ("", "x"):
            assert await service.log_in("np", password) == no_password
    log = (tmp_path / "log").read_text()
    assert log.count("invalid authentication was requested") == 6
    assert "toor" not in log
    assert (
        re.findall(r'"user": ?"(.*?)"', log)[-6:] == ["root"] * 2 + ["(unknown)"] * 2 + ["np"] * 2
    )


@pytest.mark.medium
@pytest.mark.parametrize("signs", [False, True])
async def test_login_fails_if_user_is_deleted_during_password_check(
    signs: bool, tmp_path: Path
) -> None:
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, *CREATE_ALICE, ENABLE)
        if signs:
            service.authority.activate_tokens(FakeSigningTokens("key"))
        with suspended_worker(service.passwords):
            login = asyncio.ensure_future(service.log_in("alice", "secret"))
            while not service.passwords._futures:
                await asyncio.sleep(0.001)
            await service.call_all_ok(AuthUserDeleteRequest(name="alice"), user="root")
        assert await login == errors.AUTH_FAILED


@pytest.mark.medium
@pytest.mark.parametrize("signs", [False, True])
@pytest.mark.parametrize(
    "changes",
    [
        [AuthUserChangePasswordRequest(name="alice", password="other")],
        [AuthUserChangePasswordRequest(name="alice")],
        [AuthUserDeleteRequest(name="alice")],
        [AuthUserDeleteRequest(name="alice"), AuthUserAddRequest(name="alice", password="other")],
    ],
)
async def test_remembered_password_is_rejected_after_a_change(
    signs: bool, changes: list[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One login has found its password in the cache just before the change, and one comes later."""
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, *CREATE_ALICE, ENABLE)
        if signs:
            service.authority.activate_tokens(FakeSigningTokens("key"))
        assert isinstance(await service.log_in("alice", "secret"), AuthenticateResponse)
        assert await service.log_in("root", "secret") == errors.AUTH_FAILED
        verify = service.passwords.verify

        async def verify_and_change(*arguments: Any, **options: Any) -> bool:
            patch.undo()
            assert await verify(*arguments, **options)
            await service.call_all_ok(*changes, user="root")
            return True

        with monkeypatch.context() as patch:
            patch.setattr(service.passwords, "verify", verify_and_change)
            assert await service.log_in("alice", "secret") == errors.AUTH_FAILED
        assert await service.log_in("alice", "secret") == errors.AUTH_FAILED


async def test_login_flood_waits_without_blocking_others(tmp_path: Path) -> None:
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, ENABLE)
        with suspended_worker(service.passwords):
            guesser = IdentifiedClient(None)
            guesser.remote = "10.0.0.1:4711"
            guess = AuthenticateRequest(name="root", password="guessed")
            login = service.methods["Authenticate"].handle
            login([unary_call(guesser, tag, guess) for tag in range(200)])
            await until(lambda: len(service.passwords._futures) == 200, "all wait")
            others = [
                asyncio.ensure_future(work)
                for work in (
                    service.log_in("root", "root"),
                    service.call(AuthUserAddRequest(name="x", password="x"), "root"),
                )
            ]
            # Requests that need no bcrypt are not delayed.
            await service.call_all_ok(AuthRoleAddRequest(name="x"), user="root")
        for response in await asyncio.gather(*others):
            assert not isinstance(response, Status)


async def test_setting_same_password_keeps_tokens_valid(tmp_path: Path) -> None:
    """Configuration management does this on every run; logins, watches and leases must
    survive it.
    """
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, *CREATE_ALICE, ENABLE)
        token = (await service.log_in("alice", "secret")).token
        assert login_revision(token) == 0, "only a standby's tokens have one"
        invalid: list[str] = []
        service.store.on_user_invalidated.append(invalid.append)
        again = AuthUserChangePasswordRequest(name="alice", password="secret")
        await service.call_all_ok(again, user="root")
        assert service.authority.tokens.resolve(token).user == "alice"
        assert await service.call(again, "alice") == errors.PERMISSION_DENIED
        another = AuthUserChangePasswordRequest(name="alice", password="other")
        await service.call_all_ok(another, user="root")
        assert not accepts_token(service.authority.tokens, token)
        assert invalid == ["alice"]


async def test_login_without_leader_fails_with_retryable_error(tmp_path: Path) -> None:
    """Go's client cancels its watches if a login fails with one of etcd's own messages."""
    async with inprocess_cluster(tmp_path, ProposalLimits(request_timeout_s=0.2)) as cluster:
        member = await cluster.depose(1)
        response = await member.request(AuthenticateRequest(name="root", password="root"))
        assert response.code == Code.UNAVAILABLE
        assert response.message.startswith("login failed: etcdserver: ")


class FakeSigningTokens(NoTokens):
    """A fake token provider that signs with a string key, or is verify-only if the key is empty."""

    def __init__(self, key: str) -> None:
        self._key = key

    def sign(self, identity: AuthIdentity) -> str:
        if not self._key:
            raise VerifyOnlyError
        return f"{self._key}:{identity.user}:{identity.revision}"


async def test_signed_token_login_writes_no_log_entry(tmp_path: Path) -> None:
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, *CREATE_ALICE, ENABLE)
        before = service.member.raw_node.last_index
        service.authority.activate_tokens(FakeSigningTokens("key"))
        assert (await service.log_in("alice", "secret")).token == "key:alice:8"
        assert await service.log_in("alice", "wrong") == errors.AUTH_FAILED
        service.authority.activate_tokens(FakeSigningTokens(""))
        assert await service.log_in("alice", "secret") == Status(
            Code.UNKNOWN, "auth: token signing attempted with verify-only key"
        )
        service.authority.activate_tokens(NoTokens())
        assert await service.log_in("alice", "secret") == errors.AUTH_FAILED
        assert service.member.raw_node.last_index == before


async def test_login_overtakes_another_users_flood_of_signatures(tmp_path: Path) -> None:
    signed: list[str] = []
    may_sign = threading.Event()

    class SlowTokens(NoTokens):
        def sign(self, identity: AuthIdentity) -> str:
            signed.append(identity.user)
            assert may_sign.wait(60)
            return "token"

    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, *CREATE_ALICE, ENABLE)
        service.authority.activate_tokens(SlowTokens())
        passwords = service.passwords
        logins = [asyncio.ensure_future(service.log_in("alice", "secret")) for _ in range(50)]
        try:
            await until(lambda: signed and not passwords._futures, "the flood is checked")
            logins.append(asyncio.ensure_future(service.log_in("root", "root")))
            await until(lambda: len(passwords.verified) == 2, "root's login is checked")
            await until(lambda: not passwords._futures, "root's login waits for its signature")
        finally:
            may_sign.set()
        await asyncio.gather(*logins)
        assert signed.index("root") < 10


@pytest.mark.medium
async def test_lagging_member_sees_acknowledged_users(cluster: InProcessCluster) -> None:
    leader, follower, _ = map(AuthHarness, cluster)
    await leader.call_all_ok(*CREATE_ROOT, ENABLE)
    await cluster.wait_until_synced()
    cluster[2].stall_apply()
    promotion = AuthUserGrantRoleRequest(user="alice", role="root")
    await leader.call_all_ok(*CREATE_ALICE, promotion, user="root")
    alice = IdentifiedClient(leader.store.identity("alice"))
    calls = asyncio.gather(
        follower.log_in("alice", "secret"),
        cluster[2].request(AuthUserAddRequest(name="bob", password="x"), alice),
    )
    await cluster[3].read()
    cluster[2].resume_apply()
    assert not any(isinstance(response, Status) for response in await calls)


@pytest.mark.medium
async def test_login_reports_shutdown_as_retryable_and_a_bug_as_internal(tmp_path: Path) -> None:
    class BrokenTokens(NoTokens):
        def sign(self, _identity: AuthIdentity) -> str:
            raise ZeroDivisionError

    bugs: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: bugs.append(context))
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, ENABLE)
        service.authority.activate_tokens(BrokenTokens())
        assert await service.log_in("root", "root") == errors.INTERNAL
        await until(lambda: bugs, "the bug is reported")
        service = AuthHarness(service.member)  # with simple tokens again
        disk = BlockableDisk(service.member.wal)
        disk.block()
        login = asyncio.create_task(service.log_in("root", "root"))
        await until(disk.waiting.is_set, "the login is being written")
        service.member.proposer.fail_all()
        disk.unblock()
        stopped = Status(Code.UNAVAILABLE, "login failed: etcdserver: server stopped")
        assert await login == stopped


async def test_waiting_login_takes_none_of_the_budget_and_keeps_only_what_bcrypt_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, ENABLE)
        memory = service.member.services.watch.memory
        seen: list[tuple[int, int]] = []

        async def verify(password: str, *_: object, **__: bool) -> bool:
            seen.append((len(password), memory.reserved_bytes))
            return False

        monkeypatch.setattr(service.passwords, "verify", verify)
        assert await service.log_in("root", "p" * 4000) == errors.AUTH_FAILED
        assert (seen, memory.reserved_bytes) == ([(72, 0)], 0)


async def test_flood_of_logins_gets_a_share_of_the_memory_and_admits_other_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashing = asyncio.Event()

    async def verify(*_: object, **__: bool) -> bool:
        await hashing.wait()
        return False

    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, ENABLE)
        monkeypatch.setattr(service.passwords, "verify", verify)
        service.member.services.watch.memory.resize(16 * 10 * (6 << 10))  # a share of ten logins

        async def log_in(port: int, password: str = "") -> object:
            client = IdentifiedClient(None)
            client.remote = f"10.0.0.1:{port}"
            request = AuthenticateRequest(name="root", password=password)
            return await service.member.request(request, client)

        for _ in range(2):  # finished logins free their share
            hashing.clear()
            flood = [asyncio.create_task(log_in(1)) for _ in range(12)]
            honest = asyncio.create_task(log_in(2))
            assert await asyncio.create_task(log_in(3, "p" * 5000)) == errors.TOO_MANY_LOGINS
            hashing.set()
            expected = [errors.AUTH_FAILED] * 10 + [errors.TOO_MANY_LOGINS] * 2
            assert await asyncio.gather(*flood) == expected
            assert await honest == errors.AUTH_FAILED


@pytest.mark.medium
async def test_logins_of_unknown_users_share_one_queue_per_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources: list[LoginSource] = []

    async def verify(_password: str, _hashed: bytes | None, source: LoginSource, **_: bool) -> bool:
        sources.append(source)
        return False

    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, ENABLE)
        monkeypatch.setattr(service.passwords, "verify", verify)
        for name in "root", "guessed":
            client = IdentifiedClient(None)
            client.remote = "10.0.0.1:4711"
            await service.member.request(AuthenticateRequest(name=name), client)
        assert sources == [("10.0.0.1", "root"), ("10.0.0.1", "")]


@pytest.mark.medium
async def test_administrators_jwt_ends_with_a_change_of_its_password(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("k" * 64)
    tokens = JwtTokens({"sign-method": "HS256", "priv-key": str(tmp_path / "key")})
    async with auth_service(tmp_path) as service:
        await service.call_all_ok(*CREATE_ROOT, ENABLE)
        service.authority.activate_tokens(tokens)
        calls = InterceptorHarness(service.member)

        async def log_in(password: str) -> dict[bytes, bytes]:
            return {b"token": (await service.log_in("root", password)).token.encode()}

        old = await log_in("root")
        same = AuthUserChangePasswordRequest(name="root", password="root")
        await service.call_all_ok(*CREATE_ALICE, same, user="root")
        assert await calls.call(PUT, b"", old) == [b"root"], "other changes do not end it"
        changed = AuthUserChangePasswordRequest(name="root", password="new")
        await service.call_all_ok(changed, user="root")
        new = await log_in("new")
        assert await calls.call(PUT, b"", old, new) == [errors.INVALID_AUTH_TOKEN, b"root"]

        restarted = AuthStore()
        restarted.replace(True, service.store.revision, *service.store.contents())
        logins = (tokens.resolve(each[b"token"].decode()) for each in (old, new))
        assert [restarted.is_replaced_admin_login(each) for each in logins] == [True, False]
