"""Client authentication: passwords, token renewal and TLS."""

import re
import shutil
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rusd.client import AuthError, Client, Permission, UnavailableError
from tests.conftest import StartMember
from tests.integration.client.conftest import FAST_FLAGS, LONG_TTL, WAIT_S, ClientFactory
from tests.integration.client.test_watch import wait_for_values
from tests.support.certificates import Certificates
from tests.support.members import Member, wait_for
from tests.support.proxy import FaultProxy


@pytest.fixture(scope="session")
def secure_member(
    command: tuple[str, ...], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Member]:
    """A member with mutual TLS and authentication enabled."""
    directory = tmp_path_factory.mktemp("secured")
    certificates = Certificates.generate(directory / "certificates")
    member = Member(command, directory, FAST_FLAGS, certificates=certificates)
    try:
        member.start()
        with Client(member.client_url, timeout=WAIT_S, **_tls_options(member)) as db:
            db.auth.add_user("root", "secret")
            db.auth.grant_role("root", "root")
            db.auth.enable()
        yield member
    finally:
        member.close()


def _tls_options(member: Member, name: str = "client") -> dict[str, str]:
    files = member.certificates
    assert files is not None
    return {"cacert": files["ca.crt"], "cert": files[f"{name}.crt"], "key": files[f"{name}.key"]}


@pytest.fixture
def root(connect: ClientFactory, secure_member: Member) -> Client:
    return connect(secure_member.client_url, **_tls_options(secure_member, "user-root"))


@pytest.fixture
def user(connect: ClientFactory, secure_member: Member, root: Client, namespace: str) -> Client:
    """A client whose user and role are named after the namespace, with access to its prefix
    "own/".
    """
    root.auth.add_role(namespace)
    root.auth.grant_permission(namespace, "READWRITE", f"{namespace}own/", prefix=True)
    root.auth.add_user(namespace, "password")
    root.auth.grant_role(namespace, namespace)
    return connect(
        secure_member.client_url, user=namespace, password="password", **_tls_options(secure_member)
    )


def test_users_roles_and_permissions(root: Client, user: Client, namespace: str) -> None:
    name = namespace
    key = namespace.encode()
    assert root.auth.status().enabled
    assert (name in root.auth.users(), name in root.auth.roles()) == (True, True)
    assert root.auth.user_roles(name) == [name]
    assert root.auth.role_permissions(name) == [
        Permission("READWRITE", key + b"own/", key + b"own0")
    ]
    with user.lock("own/lock", LONG_TTL):
        user.put("own/k", "v")
    with pytest.raises(AuthError, match="permission denied"):
        user.put("foreign", "v")
    with pytest.raises(AuthError, match="permission denied"):
        user.watch("foreign")
    root.auth.revoke_permission(name, f"{name}own/", prefix=True)
    with pytest.raises(AuthError):
        user.get("own/k")
    root.auth.revoke_role(name, name)
    root.auth.delete_role(name)
    root.auth.delete_user(name)
    with pytest.raises(AuthError, match="authentication failed"):
        user.get("own/k")


def test_calls_and_watches_authenticate_again(root: Client, user: Client, namespace: str) -> None:
    before = user.watch("own/k")
    root.auth.change_password(namespace, "password")  # invalidates the user's tokens
    after = user.watch("own/k")
    root.auth.change_password(namespace, "password")
    user.put("own/k", "v")
    assert wait_for_values(before, 1) == wait_for_values(after, 1) == [b"v"]
    assert [item.version for item in user.get_prefix("own/k")] == [1]


def test_token_is_used_as_given(
    connect: ClientFactory, secure_member: Member, root: Client
) -> None:
    token = root.auth.authenticate("root", "secret")
    assert (
        connect(secure_member.client_url, token=token, **_tls_options(secure_member)).get("k")
        is None
    )
    with pytest.raises(AuthError):
        connect(secure_member.client_url, token="invalid", **_tls_options(secure_member)).get("k")


def test_watch_fails_when_its_given_token_is_invalidated(
    connect: ClientFactory, secure_member: Member, root: Client, user: Client, namespace: str
) -> None:
    token = user.auth.authenticate(namespace, "password")
    db = connect(secure_member.client_url, token=token, **_tls_options(secure_member))
    assert db.watch("own/k").poll(0) == []
    root.auth.change_password(namespace, "another")
    with pytest.raises(AuthError):
        db.watch("own/k")


def test_maintenance_calls_of_etcd_3_5_authenticate_again(
    etcd_command: tuple[str, ...], start_member: StartMember
) -> None:
    """That service has its own texts for auth errors."""
    member = start_member(etcd_command, *FAST_FLAGS)
    with Client(member.endpoint, timeout=WAIT_S) as anonymous:
        for name in ("root", "ann"):
            anonymous.auth.add_user(name, "secret")
        anonymous.auth.grant_role("root", "root")
        with (
            Client(member.endpoint, user="root", password="secret", timeout=WAIT_S) as db,
            Client(member.endpoint, user="ann", password="secret", timeout=WAIT_S) as ann,
        ):
            db.get("k")  # needs no token yet
            anonymous.auth.enable()
            assert db.maintenance.hash_kv()
            db.auth.change_password("root", "secret")  # invalidates the token
            assert list(db.maintenance.snapshot())
            with pytest.raises(AuthError, match="permission denied"):
                ann.maintenance.defragment(member.endpoint)


def test_password_is_ignored_while_auth_is_disabled(connect: ClientFactory, member: Member) -> None:
    assert connect(member.endpoint, user="anybody", password="anything").get("k") is None


def assert_rejects(db: Client, reason: str) -> None:
    """Asserts that requests fail, and retries until one gets far enough to report `reason`."""

    def has_reason() -> bool:
        with pytest.raises(UnavailableError) as raised:
            db.get("k", timeout=0.2)
        return bool(re.search(reason, str(raised.value)))

    wait_for(has_reason, WAIT_S, "the reason")


def test_server_certificate_is_verified_unless_that_is_skipped(
    connect: ClientFactory, secure_member: Member, tmp_path: Path
) -> None:
    files = {
        **_tls_options(secure_member, "user-root"),
        "cacert": Certificates.generate(tmp_path)["ca.crt"],
    }
    assert_rejects(connect(secure_member.client_url, **files), "(?i)ssl|tls|handshake|certificate")
    assert (
        connect(secure_member.client_url, insecure_skip_tls_verify=True, **files).get("k") is None
    )


def test_empty_ca_file_does_not_mean_the_default_roots(
    connect: ClientFactory, secure_member: Member, tmp_path: Path
) -> None:
    (tmp_path / "empty").touch()
    files = {**_tls_options(secure_member, "user-root"), "cacert": tmp_path / "empty"}
    assert_rejects(connect(secure_member.client_url, **files), "has no certificate")


def test_password_in_an_endpoint_is_rejected_without_being_repeated() -> None:
    for endpoints in ("https://root:se,cret@a:1", ["https://root:se/cret@a:1"]):
        with pytest.raises(ValueError, match=r"a password: https://\*\*\*@a:1$"):
            Client(endpoints)


def test_token_with_a_newline_is_rejected_before_any_call() -> None:
    with pytest.raises(ValueError, match="trailing newline"):
        Client("localhost:1", token="abc\n")


def test_environment_variables_apply_only_without_explicit_endpoints(
    secure_member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = {
        "endpoints": secure_member.endpoint,
        "user": "root:secret",
        "command_timeout": "1m",
    }
    for name, value in {**variables, **_tls_options(secure_member)}.items():
        monkeypatch.setenv(f"ETCDCTL_{name.upper()}", value)
    with Client() as db:
        assert db.auth.status().enabled
        assert "secret" not in repr(db._core._transport.options)
    with Client("elsewhere:2379") as db:
        assert db._core._transport.options.password == ""


@pytest.mark.usefixtures("user")
def test_cache_survives_a_password_rotation(
    connect: ClientFactory, secure_member: Member, root: Client, namespace: str
) -> None:
    # The function lags behind the server.
    passwords = iter(["password"] * 3)
    with closing(FaultProxy(secure_member.host, secure_member.port)) as proxy:
        options = {"user": namespace, "password": lambda: next(passwords, "rotated")}
        cache = connect(proxy.endpoint, **options, **_tls_options(secure_member)).cache("own/")
        proxy.kill()
        root.auth.change_password(namespace, "rotated")
        proxy.restore()
        assert cache.wait_for_change(root.put("own/k", "v").revision - 1, WAIT_S / 2)


@pytest.mark.usefixtures("user")
@pytest.mark.parametrize("ending", ["", "\n", "\r\n"])
def test_password_file_may_end_with_a_newline(
    connect: ClientFactory, secure_member: Member, namespace: str, tmp_path: Path, ending: str
) -> None:
    (path := tmp_path / "password").write_text(f"password{ending}")
    options = {"user": namespace, "password": path.read_text, **_tls_options(secure_member)}
    assert connect(secure_member.client_url, **options).get("own/k") is None


def test_ttl_put_avoids_a_lease_with_a_key_that_the_user_may_not_write(
    root: Client, user: Client
) -> None:
    user.put("own/k", "1", ttl=LONG_TTL)
    (item,) = user.get_prefix("own/k")
    root.put("foreign", "v", lease=item.lease)
    assert user.put("own/k", "2", ttl=LONG_TTL).revision


def test_rotated_certificates_are_used_without_a_new_client(
    connect: ClientFactory, secure_member: Member, tmp_path: Path
) -> None:
    old = Certificates.generate(tmp_path)
    files = {"cacert": old["ca.crt"], "cert": old["client.crt"], "key": old["client.key"]}
    db = connect(secure_member.client_url, **files)
    assert_rejects(db, "(?i)ssl|tls|handshake|certificate")
    for name, path in _tls_options(secure_member, "user-root").items():
        shutil.copy(path, files[name])
    assert db.put("k", "v").revision


def test_certificate_is_verified_for_the_name_and_not_its_address(
    connect: ClientFactory, secure_member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = socket.getaddrinfo(secure_member.host, secure_member.port, type=socket.SOCK_STREAM)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    files = _tls_options(secure_member, "user-root")
    assert connect("https://localhost", **files).get("k") is None
    assert_rejects(connect("https://other.test", **files), "not other.test")


def test_certificate_login_is_not_disturbed_by_changes_of_other_users(
    root: Client, namespace: str, background
) -> None:
    def change_roles() -> None:
        for _ in range(50):
            root.auth.add_role(namespace)
            root.auth.delete_role(namespace)

    changes = background.submit(change_roles)
    writes = 0
    while not (writes and changes.done()):
        root.put("k", "")
        writes += 1
    changes.result()
    assert root.get("k").version == writes
