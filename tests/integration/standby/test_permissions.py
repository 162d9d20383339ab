"""A standby's root credentials, and its fence, give no client more than the source allows."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial

import grpc
import pytest
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.overview_pb2 import AddReadReplicaRequest
from rusd.testing import NotReadyError
from tests.support.certificates import Certificates
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S
from tests.support.cluster.guards import rusd
from tests.support.members import Member, rusd_command, wait_for
from tests.support.methods import METHODS, UNARY_METHODS
from tests.support.proxy import FaultProxy
from tests.support.standby.harness import (
    FORWARD,
    Lab,
    block_snapshots,
    call,
    corrupt_alarms,
    enable_auth,
    grant,
    is_accepted,
    keys_at,
    log_in,
    promote,
    put,
    refusal,
    renew,
    wait_phase,
    wait_status,
)

_LOCAL_READ = rpc.RangeRequest(key=b"app/1", serializable=True)


def test_standby_without_users_yet_rejects_every_change(lab: Lab, etcd: Member) -> None:
    enable_auth(etcd)
    standby = lab.member(rusd_command(), f"--standby-of={etcd.client_url}", *lab.root_credentials())
    standby.data_dir.mkdir(parents=True)
    (standby.data_dir / "standby").touch()  # so that every download fails
    standby.launch()
    wait_phase(standby, pb.SEEDING)
    with closing(FaultProxy("127.0.0.1", etcd.port)) as attacker, ThreadPoolExecutor() as threads:
        requests = (
            pb.FollowRequest(remote={"endpoints": [attacker.endpoint]}),
            AddReadReplicaRequest(peerURLs=["http://127.0.0.1:1"]),
            rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True),
            rpc.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"),
        )
        for error in threads.map(partial(refusal, standby), requests):
            assert "is copying its source" in error
        assert not attacker.sent


def test_login_shows_at_once_that_the_source_has_enabled_auth(lab: Lab, etcd: Member) -> None:
    call(etcd, rpc.AuthUserAddRequest(name="root", password="root"))
    call(etcd, rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    standby = lab.standby(etcd, FORWARD, *lab.root_credentials())
    block_snapshots(standby)  # it has the passwords already
    put(standby, "k", "old")
    call(etcd, rpc.AuthEnableRequest())
    put(etcd, "k", "secret", user="root")
    assert not is_accepted(standby, rpc.RangeRequest(key=b"k"))
    assert not is_accepted(standby, rpc.PutRequest(key=b"k"))
    put(standby, "k", user="root")


def _exit_log(member: Member) -> str:
    with pytest.raises(NotReadyError):
        member.start()
    return member.log


def test_root_password_protects_a_standby_or_stops_it(lab: Lab, etcd: Member) -> None:
    credentials = lab.root_credentials()
    flags = (*credentials, credentials[1].replace("standby-password", "root-password"))
    refused = lab.member(rusd_command(), f"--standby-of={etcd.client_url}", *flags)
    assert "the root password cannot protect this standby" in _exit_log(refused)
    enable_auth(etcd)
    standby = lab.standby(etcd, *flags)
    assert is_accepted(standby, _LOCAL_READ, "app")
    call(etcd, rpc.AuthDisableRequest(), "root")
    wait_for(lambda: not standby._is_healthy(), CONVERGENCE_TIMEOUT_S, "the standby closes")
    requests = _LOCAL_READ, rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
    with ThreadPoolExecutor() as threads:
        for error in threads.map(partial(refusal, standby), requests):
            assert "the root password cannot protect this standby" in error


def test_certificate_of_the_standby_gives_its_clients_no_access(
    lab: Lab, etcd37_command: tuple[str, ...]
) -> None:
    files = Certificates.generate(
        lab.directory / "certificates", client="user-root", users=["root"]
    )
    etcd = lab.member(etcd37_command, certificates=files).start()
    flags = (f"--standby-of={etcd.client_url}", FORWARD, f"--standby-cacert={files['ca.crt']}")
    flags += (f"--standby-cert={files['user-root.crt']}", f"--standby-key={files['user-root.key']}")
    assert "would give any client the access" in _exit_log(lab.member(rusd_command(), *flags))

    call(etcd, rpc.AuthUserAddRequest(name="root", password="root"))
    call(etcd, rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    anonymous = replace(files, default_client="client")
    standby = lab.member(rusd_command(), *flags, certificates=anonymous).start()
    put(standby, "k", "old")
    call(etcd, rpc.AuthEnableRequest())
    assert not is_accepted(standby, rpc.PutRequest(key=b"k"))


def test_write_after_auth_enable_is_never_served_without_a_login(lab: Lab, etcd: Member) -> None:
    call(etcd, rpc.AuthUserAddRequest(name="root", password="root"))
    call(etcd, rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    standby = lab.standby(etcd, *lab.root_credentials())
    created = rpc.WatchRequest(create_request={"key": b"k"})
    with standby.channel() as channel:
        watch = METHODS["/etcdserverpb.Watch/Watch"].bind(channel)(
            iter([created]), CONVERGENCE_TIMEOUT_S
        )
        assert next(watch).created
        put(etcd, "k", "public")
        assert next(watch).events
        call(etcd, rpc.AuthEnableRequest())
        revision = put(etcd, "k", "secret", user="root")
        with pytest.raises(grpc.RpcError, match="log in again"):
            next(watch)
    assert call(standby, rpc.RangeRequest(key=b"k"), "root").header.revision == revision


def test_new_user_can_log_in_at_once(lab: Lab, etcd: Member) -> None:
    enable_auth(etcd)
    standby = lab.standby(etcd, *lab.root_credentials())
    call(etcd, rpc.AuthUserAddRequest(name="new", password="new"), "root")
    assert log_in(standby, "new")
    assert "authentication failed" in refusal(standby, rpc.AuthenticateRequest(name="absent"))
    # The standby cannot copy this password, because it is the one that it logs in with.
    call(etcd, rpc.AuthUserChangePasswordRequest(name="root", password="new"), "root")
    login = rpc.AuthenticateRequest(name="root", password="new")
    assert "login failed: etcdserver: request timed out" in refusal(standby, login)


def test_new_user_needs_no_snapshot_while_auth_is_disabled(lab: Lab, etcd: Member) -> None:
    standby = lab.standby(etcd)
    block_snapshots(standby)
    call(etcd, rpc.AuthUserAddRequest(name="app", password="app"))
    wait_status(standby, lambda status: status.state.outdated_passwords_revision)
    assert is_accepted(standby, _LOCAL_READ)


def test_standby_without_credentials_closes_when_auth_is_enabled(lab: Lab, etcd: Member) -> None:
    standby = lab.standby(etcd)
    enable_auth(etcd)
    # Only the poll's error has no job name. The watch may fail up to a poll interval earlier.
    wait_status(standby, lambda status: re.match("cannot use .*--standby-user", status.problem))
    assert "changed users or roles" in refusal(standby, _LOCAL_READ)
    call(etcd, rpc.AuthDisableRequest(), "root")
    wait_for(partial(is_accepted, standby, _LOCAL_READ), CONVERGENCE_TIMEOUT_S, "a read")


def test_standby_of_a_standby_copies_changed_users(lab: Lab, etcd: Member) -> None:
    enable_auth(etcd)
    first = lab.standby(etcd, *lab.root_credentials())
    promote(first, "root")
    second, third = (lab.standby(first, *lab.root_credentials()) for _ in range(2))
    promote(second, "root")
    call(second, rpc.AuthUserChangePasswordRequest(name="app", password="new"), "root")
    reads = partial(is_accepted, third, _LOCAL_READ, "app", "new")
    wait_for(reads, CONVERGENCE_TIMEOUT_S, "the new password")


@pytest.mark.soak
def test_change_of_users_under_the_fence_of_etcd35_is_not_copied(
    lab: Lab, etcd_command: tuple[str, ...]
) -> None:
    etcd = lab.member(etcd_command).start()
    enable_auth(etcd)
    with closing(FaultProxy("127.0.0.1", etcd.port)) as link, ThreadPoolExecutor() as threads:
        flags = (f"--standby-of=http://{link.endpoint}", *lab.root_credentials())
        standby = lab.member(rusd_command(), *flags).start()
        assert "any client" in str(call(standby, pb.PromoteRequest(dry_run=True), "root").warnings)
        auth_revision = call(etcd, rpc.AuthStatusRequest(), "root").authRevision
        link.fail_at(b"Maintenance/Alarm", link.hold_responses)
        promotion = threads.submit(
            is_accepted, standby, pb.PromoteRequest(timeout_ms=60_000), "root"
        )
        wait_for(lambda: bool(corrupt_alarms(etcd, "root")), CONVERGENCE_TIMEOUT_S, "the fence")
        # etcd 3.5.30 accepts this without a login, and 3.5.36 does not. The standby cannot tell.
        call(etcd, rpc.AuthUserGrantRoleRequest(user="app", role="root"), "root")
        link.restore()
        assert not promotion.result()
        assert "any client change them" in wait_phase(standby, pb.STOPPED, "root").problem
        assert call(standby, pb.StatusRequest(), "root").auth_revision == auth_revision
        wait_for(lambda: not corrupt_alarms(etcd, "root"), CONVERGENCE_TIMEOUT_S, "the disarming")

        call(etcd, rpc.AuthUserRevokeRoleRequest(name="app", role="root"), "root")
        call(standby, pb.FollowRequest(remote={"endpoints": [etcd.client_url]}), "root")
    put(etcd, "k", user="root")
    # A token from before the standby has seen the changed users is rejected once it does.
    reads = partial(is_accepted, standby, rpc.RangeRequest(key=b"k"), "root")
    wait_for(reads, CONVERGENCE_TIMEOUT_S, "a linearizable read")
    promote(standby, "root")
    assert keys_at(standby, user="root")


@pytest.mark.soak_except("rusd")
def test_calls_do_not_wait_for_the_snapshot_after_a_change_of_users(
    lab: Lab, source: Member
) -> None:
    lease = grant(source)
    enable_auth(source)
    standby = lab.standby(source, FORWARD, *lab.root_credentials())
    unblock = block_snapshots(standby)
    token = log_in(standby, "app")
    with standby.channel() as channel:
        write = partial(
            UNARY_METHODS[rpc.PutRequest].bind(channel),
            rpc.PutRequest(key=b"app/1"),
            timeout=CONVERGENCE_TIMEOUT_S,
            metadata=token,
        )
        call(source, rpc.AuthUserAddRequest(name="other", password="other"), "root")
        put(standby, "app/1", user="app")
        keep_alive = METHODS["/etcdserverpb.Lease/LeaseKeepAlive"].bind(channel)
        requests = iter([rpc.LeaseKeepAliveRequest(ID=lease)])
        assert next(keep_alive(requests, timeout=CONVERGENCE_TIMEOUT_S, metadata=token)).TTL == 600
        assert renew(standby, lease, "app") == 600
        assert "permission denied" in refusal(standby, _LOCAL_READ, "other")

        call(source, rpc.AuthUserChangePasswordRequest(name="app", password="new"), "root")
        assert "authentication failed" in refusal(standby, _LOCAL_READ, "app")
        put(standby, "waits for the permissions", user="root")
        assert is_accepted(standby, _LOCAL_READ, "app", "new")
        assert "were not copied" in str(
            call(standby, pb.PromoteRequest(force=True, dry_run=True), "root")
        )

        unblock()
        wait_status(standby, lambda status: not status.state.outdated_passwords_revision, "root")
        with pytest.raises(grpc.RpcError, match="invalid auth token"):
            write()
    source.kill()
    assert is_accepted(standby, _LOCAL_READ, "app", "new")


def _error_with_token(member: Member, token: list[tuple[str, str]], request: Message) -> str:
    with member.channel() as channel:
        method = UNARY_METHODS[type(request)].bind(channel)
        try:
            method(request, timeout=CONVERGENCE_TIMEOUT_S, metadata=token)
        except grpc.RpcError as error:
            return str(error.details())
    return ""


@pytest.mark.soak_except("rusd")
def test_token_from_before_a_password_change_forwards_nothing(lab: Lab, source: Member) -> None:
    lease = grant(source)
    enable_auth(source)
    call(source, rpc.AuthUserGrantRoleRequest(user="app", role="root"), "root")
    standby = lab.standby(source, FORWARD, *lab.root_credentials())
    unblock = block_snapshots(standby)
    unaffected = log_in(standby, "root")
    write = rpc.PutRequest(key=b"app/1")
    password = "app"
    for request in (
        write,
        rpc.DeleteRangeRequest(key=b"app/1"),
        rpc.TxnRequest(success=[{"request_put": write}]),
        rpc.CompactionRequest(revision=2, physical=True),
        rpc.LeaseGrantRequest(TTL=60),
        rpc.LeaseRevokeRequest(ID=lease),
        rpc.RangeRequest(key=b"app/1"),
    ):
        token = log_in(standby, "app", password)
        assert not _error_with_token(standby, token, write)
        password += "x"
        call(source, rpc.AuthUserChangePasswordRequest(name="app", password=password), "root")
        # The first call arrives before the standby knows of the change.
        for each in (request, request, _LOCAL_READ):
            assert "invalid auth token" in _error_with_token(standby, token, each), each
    unblock()
    wait_status(standby, lambda status: not status.state.outdated_passwords_revision, "root")
    assert not _error_with_token(standby, unaffected, write)


def test_root_login_without_the_source_is_not_trusted_once_it_returns(
    lab: Lab, etcd: Member
) -> None:
    enable_auth(etcd)
    call(etcd, rpc.AuthUserGrantRoleRequest(user="app", role="root"), "root")
    standby = lab.standby(etcd, FORWARD, *lab.root_credentials())
    block_snapshots(standby)
    call(etcd, rpc.AuthUserChangePasswordRequest(name="app", password="new"), "root")
    put(standby, "waits for the permissions", user="root")
    etcd.kill()
    token = log_in(standby, "app")
    assert not _error_with_token(standby, token, _LOCAL_READ)
    etcd.start()
    wait_status(standby, lambda status: status.endpoint, "root")
    assert "invalid auth token" in _error_with_token(standby, token, rpc.PutRequest(key=b"k"))


def test_only_root_logs_in_with_outdated_passwords_and_no_source(lab: Lab, etcd: Member) -> None:
    enable_auth(etcd)
    standby = lab.standby(etcd, *lab.root_credentials())
    token = log_in(standby, "app")
    block_snapshots(standby)
    call(etcd, rpc.AuthUserChangePasswordRequest(name="app", password="new"), "root")
    wait_status(standby, lambda status: status.state.outdated_passwords_revision, "root")
    etcd.kill()
    wait_status(standby, lambda status: not status.endpoint, "root")
    assert "invalid auth token" in _error_with_token(standby, token, _LOCAL_READ)
    assert not is_accepted(standby, rpc.AuthenticateRequest(name="app", password="app"))
    assert not is_accepted(standby, _LOCAL_READ, "root", "wrong")
    call(standby, pb.PromoteRequest(force=True), "root")


def test_forced_promotion_logs_in_just_after_the_source_froze(lab: Lab, etcd: Member) -> None:
    enable_auth(etcd)
    standby = lab.standby(etcd, *lab.root_credentials())
    wait_status(standby, lambda status: status.endpoint, "root")
    etcd.pause()
    flags = ("--force", "--yes", "--user=root:root", f"--endpoints={standby.endpoint}")
    promoted = rusd("standby", "promote", *flags)
    assert "This cluster is the primary" in promoted.stdout, promoted.stderr


@pytest.mark.soak
def test_promotion_copies_the_passwords_that_the_leader_has_not(lab: Lab, etcd: Member) -> None:
    standby = lab.cluster(
        rusd_command(), f"--standby-of={etcd.client_url}", *lab.root_credentials()
    )
    leader = standby.leader()
    follower = next(each for each in standby.members if each is not leader)
    enable_auth(etcd)
    reads = partial(is_accepted, leader, _LOCAL_READ, "app")
    wait_for(reads, CONVERGENCE_TIMEOUT_S, "the users")
    block_snapshots(leader)
    call(etcd, rpc.AuthUserChangePasswordRequest(name="app", password="new"), "root")
    assert "File exists" in refusal(leader, pb.PromoteRequest(), "root")
    assert not corrupt_alarms(etcd, "root")
    promote(follower, "root")
    etcd.kill()
    assert is_accepted(follower, _LOCAL_READ, "app", "new")


def test_standby_does_not_enable_auth_without_roots_password(lab: Lab, etcd: Member) -> None:
    standby = lab.standby(etcd, *lab.root_credentials())
    block_snapshots(standby)
    enable_auth(etcd)
    assert not is_accepted(standby, rpc.RangeRequest(key=b"k"))
    etcd.kill()
    call(standby, pb.PromoteRequest(force=True))
