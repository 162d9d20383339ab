"""Auth tokens are cluster-wide: every member accepts them immediately, and every member revokes
them.
"""

import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from threading import Event

import pytest

from rusd.auth.simple_tokens import secret_digest
from rusd.client import Client
from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.cluster.calls import enable_auth
from tests.support.compat.client import CompatClient, Metadata
from tests.support.members import Member, running_cluster, running_member, rusd_command, wait_for


def test_token_is_valid_on_every_member_until_the_password_changes(tmp_path: Path) -> None:
    """A member that has not applied the login yet waits for it."""
    with (
        running_cluster(rusd_command(), tmp_path, 3, ("--bcrypt-cost", "4")) as cluster,
        ExitStack() as channels,
    ):
        clients = [
            CompatClient(channels.enter_context(member.channel())) for member in cluster.members
        ]
        for name in ("root", "ann"):
            clients[0].add_user(name)
        assert clients[1].call("AuthEnable", rpc.AuthEnableRequest()).code == "OK"

        def token(number: int, user: str) -> Metadata:
            response, text = clients[number % 3].login(user, user)
            assert text, response
            return (("token", text),)

        def codes(metadata: Metadata) -> set[str]:
            request = rpc.AuthUserGetRequest(name="ann")
            return {client.call("UserGet", request, metadata).code for client in clients}

        for number in range(10):
            ann_token = token(number, "ann")
            assert codes(ann_token) == {"OK"}
        change = rpc.AuthUserChangePasswordRequest(name="ann", password="new")
        assert clients[2].call("UserChangePassword", change, token(0, "root")).code == "OK"
        wait_for(
            lambda: codes(ann_token) == {"UNAUTHENTICATED"}, 60, "all members reject the token"
        )


@pytest.mark.soak_except("4-4-UNAUTHENTICATED")
@pytest.mark.parametrize(
    ("ttl_s", "downtime_s", "code"), [(3600, 0, "OK"), (4, 4, "UNAUTHENTICATED")]
)
def test_restarted_member_accepts_a_missed_login_unless_it_may_have_expired(
    tmp_path: Path, ttl_s: int, downtime_s: int, code: str
) -> None:
    (tmp_path / "password").write_text("secret")
    flags = (
        "--bcrypt-cost=4",
        f"--root-password-file={tmp_path / 'password'}",
        f"--auth-token-ttl={ttl_s}",
    )
    with running_cluster(rusd_command(), tmp_path, 3, flags) as cluster:
        restarted = next(
            each for each in cluster.members if b"_is_leader 0" in each.get("/metrics")
        )
        other = next(each for each in cluster.members if each is not restarted)
        times = Path(restarted.data_dir, "member", "revision-times")
        wait_for(times.exists, 60, "the member records that it is current")
        replayed = _root_token(restarted)
        digest = secret_digest(dict(replayed)["token"].partition(".")[0])
        wal = min(restarted.data_dir.glob("member/wal/*.log"))
        wait_for(lambda: digest in wal.read_bytes(), 60, "the login is in the WAL")
        restarted.close()
        missed = _root_token(other)
        time.sleep(downtime_s)
        restarted.start()
        with restarted.channel() as channel:
            read = partial(CompatClient(channel).call, "Range", rpc.RangeRequest(key=b"k"))
            assert read(missed).code == code
            assert read(replayed).code == "UNAUTHENTICATED"


def _post(member: Member, path: str, token: str = "", **request: object) -> dict:
    """Calls the gateway as the console does."""
    headers = {"Grpc-Metadata-Console": "true", **({"Authorization": token} if token else {})}
    with closing(HTTPConnection(member.host, member.port, timeout=60)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(request), headers)
        return json.load(connection.getresponse())


def _is_accepted(member: Member, token: str) -> bool:
    message = _post(member, "auth/status", token).get("message")
    assert message in (None, "etcdserver: invalid auth token")
    return message is None


def _password_flags(directory: Path) -> tuple[str, ...]:
    (directory / "password").write_text("secret")
    return "--bcrypt-cost=4", f"--root-password-file={directory / 'password'}"


def test_token_survives_a_restart_unless_it_has_ended_meanwhile(tmp_path: Path) -> None:
    with running_cluster(rusd_command(), tmp_path, 3, _password_flags(tmp_path)) as cluster:
        restarted, other, _ = cluster.members
        root = dict(_root_token(other))["token"]
        tokens = {}
        for name in ("kept", "left-before", "left", "changed", "deleted"):
            _post(other, "auth/user/add", root, name=name, password="p")
            tokens[name] = _post(restarted, "auth/authenticate", name=name, password="p")["token"]
        _post(restarted, "auth/logout", tokens["left-before"])
        restarted.stop()
        saved = (restarted.data_dir / "member" / "tokens").read_text()
        assert not any(each.partition(".")[0][-16:] in saved for each in (root, *tokens.values()))
        _post(other, "auth/logout", tokens["left"])
        _post(other, "auth/user/changepw", root, name="changed", password="q")
        _post(other, "auth/user/delete", root, name="deleted")
        _post(other, "auth/user/add", root, name="deleted", password="p")
        restarted.start()
        assert [name for name, each in tokens.items() if _is_accepted(restarted, each)] == ["kept"]

        restarted.stop()
        _post(other, "auth/disable", root)
        _post(other, "auth/enable")
        restarted.start()
        assert not _is_accepted(restarted, tokens["kept"])


def test_short_restart_of_a_member_that_was_behind_revives_no_expired_token(tmp_path: Path) -> None:
    ttl_s = 4
    flags = *_password_flags(tmp_path), f"--auth-token-ttl={ttl_s}"
    with running_cluster(rusd_command(), tmp_path, 3, flags) as cluster:
        restarted, other, _ = cluster.members
        _root_token(restarted)
        restarted.stop()
        missed = dict(_root_token(other))["token"]
        time.sleep(ttl_s)
        # This is the file of a member that was cut off meanwhile, and has only just stopped.
        path = restarted.data_dir / "member" / "tokens"
        position, _, *rest = json.loads(path.read_text())
        path.write_text(json.dumps([position, time.time(), *rest]))
        restarted.start()
        assert not _is_accepted(restarted, missed)


@pytest.mark.soak
def test_token_survives_a_rolling_restart_during_writes(tmp_path: Path) -> None:
    """A busy member stops with entries that it has received, but not yet written to its WAL."""
    with running_cluster(rusd_command(), tmp_path, 3, _password_flags(tmp_path)) as cluster:
        token = dict(_root_token(cluster.members[0]))["token"]

        def write(member: Member, is_stopped: Event) -> None:
            while not is_stopped.is_set():
                _post(member, "kv/put", token, key="aw==")

        for member in cluster.members:
            is_stopped = Event()
            others = [each for each in cluster.members if each is not member]
            with ThreadPoolExecutor() as pool, ExitStack() as stack:
                stack.callback(is_stopped.set)
                writers = [pool.submit(write, each, is_stopped) for each in others * 2]
                member.stop()
            assert not any(each.exception() for each in writers)
            member.start()
            assert _is_accepted(member, token)


def test_saved_tokens_count_only_for_the_data_and_the_time_of_the_stop(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path, _password_flags(tmp_path)) as member:
        path = member.data_dir / "member" / "tokens"

        def stop_with_token() -> str:
            token = _post(member, "auth/authenticate", name="root", password="secret")["token"]
            member.stop()
            return token

        token = stop_with_token()
        before_logout = path.read_text()
        member.start()
        assert _is_accepted(member, token)
        assert not path.exists()
        _post(member, "auth/logout", token)
        member.stop()
        path.write_text(before_logout)
        member.start()
        assert not _is_accepted(member, token)

        token = stop_with_token()
        position, stopped_at, *rest = json.loads(path.read_text())
        path.write_text(json.dumps([position, stopped_at + 3600, *rest]))
        member.start()
        assert not _is_accepted(member, token), "the clock is before the stop"

        token = stop_with_token()
        member.flags = (*member.flags, "--force-new-cluster")
        member.start()
        assert not _is_accepted(member, token)


def test_logout_ends_the_watch_of_a_console_but_not_an_application(tmp_path: Path) -> None:
    with (
        running_member(rusd_command(), tmp_path, _password_flags(tmp_path)) as member,
        ExitStack() as stack,
    ):
        application = dict(_root_token(member))["token"]
        console = _post(member, "auth/authenticate", name="root", password="secret")["token"]
        watches = []
        for token in (console, application):
            connection = HTTPConnection(member.host, member.port, timeout=60)
            request = '{"create_request": {"key": "aw=="}}'
            stack.callback(connection.close)
            connection.request("POST", "/v3/watch", request, {"Authorization": token})
            watches.append(connection.getresponse())
            assert b"created" in watches[-1].readline()
        _post(member, "auth/logout", console)
        _post(member, "kv/put", application, key="aw==")
        assert [b"events" in each.readline() for each in watches] == [False, True]


def _root_token(member: Member) -> Metadata:
    with member.channel() as channel:
        response, text = CompatClient(channel).login("root", "secret")
    assert text, response
    return (("token", text),)


def test_members_that_start_together_serve_only_with_the_root_password(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret")
    flags = ("--bcrypt-cost=4", f"--root-password-file={tmp_path / 'password'}")
    with running_cluster(rusd_command(), tmp_path, 3, flags) as cluster:
        for member in cluster.members:
            with member.channel() as channel:
                client = CompatClient(channel)
                read = rpc.RangeRequest(key=b"k", serializable=True)
                assert client.call("Range", read).code == "INVALID_ARGUMENT"
                wait_for(partial(_logs_in, client), 60, "root logs in")
            assert "is not the cluster's" not in member.log


def _logs_in(client: CompatClient) -> bool:
    return bool(client.login("root", "secret")[1])


@pytest.mark.soak
def test_root_password_takes_effect_on_a_promoted_standby(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret")
    with running_member(rusd_command(), tmp_path / "source") as source:
        flags = (f"--standby-of={source.client_url}",)
        with running_member(rusd_command(), tmp_path, flags) as standby:

            def read() -> str:
                with standby.channel() as channel:
                    return CompatClient(channel).call("Range", rpc.RangeRequest(key=b"k")).code

            wait_for(lambda: read() == "OK", 60, "the standby serves, as its source does")
            promote = ("standby", "promote", "--yes", f"--endpoints={standby.client_url}")
            subprocess.run((*rusd_command(), *promote), check=True, timeout=60)
            standby.stop()
            standby.flags = (*flags, f"--root-password-file={tmp_path / 'password'}")
            standby.start()
            assert read() == "INVALID_ARGUMENT"


@pytest.mark.soak
def test_member_without_its_disk_rejoins_only_with_the_current_root_password(
    tmp_path: Path,
) -> None:
    password_file = tmp_path / "password"
    password_file.write_text("first")
    flags = ("--bcrypt-cost=4", f"--root-password-file={password_file}")
    with running_cluster(rusd_command(), tmp_path, 3, flags) as cluster:
        first, _, lost = cluster.members
        with Client(first.client_url, user="root", password="first") as client:
            client.put("secret", "value")
            client.auth.change_password("root", "second")
        lost.kill()
        shutil.rmtree(lost.data_dir)
        lost.launch()
        wait_for(lambda: "rusd ctl member remove" in lost.log, 60, "it names the commands")
        lost.kill()
        assert "added a learner" not in cluster.log

        password_file.write_text("second")
        lost.start()
        wait_for(lambda: "added a learner" in cluster.log, 60, "it is replaced")
        with Client(lost.client_url, user="root", password="second") as client:
            assert client.get("secret") is not None


@pytest.mark.soak_except("False")
@pytest.mark.parametrize("is_named", [True, False])
def test_member_without_its_disk_rejoins_with_a_certificate_only_if_no_client_has_one_like_it(
    tmp_path: Path, is_named: bool
) -> None:
    certificates = Certificates.generate(tmp_path)
    flags = ("--peer-cert-allowed-cn=rusd peer",) if is_named else ()
    with running_cluster(rusd_command(), tmp_path, 3, flags, certificates) as cluster:
        first, _, lost = cluster.members
        enable_auth(first)
        lost.kill()
        shutil.rmtree(lost.data_dir)
        lost.launch()
        outcome = "added a learner" if is_named else "has lost its key"
        wait_for(lambda: outcome in cluster.log, 60, outcome)
        assert ("added a learner" in cluster.log) == is_named


def test_standby_member_without_its_disk_rejoins_with_its_login_on_the_source(
    tmp_path: Path,
) -> None:
    password_file = tmp_path / "password"
    password_file.write_text("secret")
    source_flags = ("--bcrypt-cost=4", f"--root-password-file={password_file}")
    with running_member(rusd_command(), tmp_path / "source", source_flags) as source:
        flags = (
            f"--standby-of={source.client_url}",
            "--standby-user=root",
            f"--standby-password-file={password_file}",
        )
        with running_cluster(rusd_command(), tmp_path, 3, flags) as standby:
            lost = standby.members[2]
            lost.kill()
            shutil.rmtree(lost.data_dir)
            lost.launch()
            wait_for(lambda: "added a learner" in standby.log, 60, "it is replaced")
