"""Voters share the passwords that bcrypt has accepted. The members have real TLS and real bcrypt
workers, and the tests count the hashes.
"""

import asyncio
import hmac
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, patch

import bcrypt
import pytest
from google.protobuf.empty_pb2 import Empty

from rusd.api import errors
from rusd.auth.password_hasher import LoginSource, VerifiedPassword
from rusd.maintenance import password_sharing
from rusd.membership.startup import StartupProcedure
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.identity import MemberIdentity
from rusd.node.proposer import ProposalLimits
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.peer_pb2 import SharedPasswords
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.pki.authority import CertificateAuthority
from rusd.raft.message import MessageKind
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from rusd.statemachine.entry import RequestKind
from rusd.tls.key_status import KeyStatus
from rusd.tls.listeners import setup_tls
from tests.support.extensions import load_config
from tests.support.inprocess_cluster import (
    MEMBER_IDS,
    BlockableDisk,
    ClusterMember,
    FaultyTransport,
    InProcessCluster,
    _NoElectionRandom,
    stop_member,
)
from tests.support.inprocess_member import CLUSTER_ID, WAIT_TIMEOUT_S, until
from tests.support.tls.certificates import CertificateDirectory
from tests.support.users import AuthUsers
from tests.unit.server.test_side_paths import Ports

pytestmark = pytest.mark.medium

USERS = ("ann", "bob", "eve")
"""Each user's password is its name."""


class RecordingTransport(FaultyTransport):
    async def call(self, member, method, body, timeout):
        if method == PeerMethod.SHARE_PASSWORDS:
            self.cluster.calls.append((self._member, member))
        return await super().call(member, method, body, timeout)


class SharingCluster(InProcessCluster):
    """Three members with peer listeners as in production. Of their jobs, only the sharer runs."""

    def __init__(self, directory, tls):
        super().__init__(ProposalLimits(request_timeout_s=WAIT_TIMEOUT_S), REAL_ENVIRONMENT)
        self.calls = []
        """The sender and the recipient of each attempt to share passwords."""
        self.hash_count = 0
        certs = CertificateDirectory(directory, CertificateAuthority.create("ca"))
        files = (
            f"--peer-cert-file={certs.path('server.crt')}",
            f"--peer-key-file={certs.path('server.key')}",
            f"--peer-trusted-ca-file={certs.path('ca.crt')}",
        )
        self._tls_flags = {
            "none": (),
            "unverified": ("--peer-auto-tls",),
            "any of the CA": files,
            "verified": (*files, "--peer-cert-allowed-hostname=localhost"),
        }[tls]
        if self._tls_flags:
            for row in self.member_rows.values():
                row.peerURLs[0] = row.peerURLs[0].replace("http:", "https:")

    async def start(self, id_, directory, level=MAX_FEATURE_LEVEL):
        local = self.member_rows[id_]
        others = tuple(row for row in self.member_rows.values() if row is not local)
        identity = None if directory.exists() else MemberIdentity(CLUSTER_ID, local, others)
        flags = (
            f"--initial-advertise-peer-urls={local.peerURLs[0]}",
            f"--listen-peer-urls={local.peerURLs[0]}",
            *self._tls_flags,
        )
        log = Logger("debug", outputs=[f"{directory}.log"])
        environment = replace(
            self.environment,
            has_tick_timer=False,
            random=_NoElectionRandom(),
            create_peer_transport=partial(RecordingTransport, self),
            max_feature_level=level,
        )
        dial = setup_tls(load_config([f"--data-dir={directory}-tls", *flags]), log).dialer
        with patch.object(StartupProcedure, "run", AsyncMock(return_value=identity)):
            self.members[id_] = member = await ClusterMember.open_at(
                directory, *flags, log=log, environment=environment, limits=self._limits, dial=dial
            )
        member.consensus.leadership.stop()
        member.disk = BlockableDisk(member.wal)
        ports = Ports(member)
        member.services = ports.services
        member.hasher = ports.services.password_hasher
        member.hasher._record_login = partial(self._count_hash, member.hasher._record_login)
        jobs = member.jobs._early
        (member.sharer,) = [job for job in jobs if isinstance(job, password_sharing.PasswordSharer)]
        member.sharer.start()
        await ports.listeners.listen_for_peers_and_metrics()
        return member

    def _count_hash(self, record_login, job, *, is_match):
        self.hash_count += 1
        record_login(job, is_match=is_match)

    async def connect(self):
        def is_connected(member):
            return all(member.peers.active_since(each) for each in set(MEMBER_IDS) - {member.id})

        await until(lambda: all(map(is_connected, self)), "all are connected")
        await self.reset()

    async def settle(self):
        """Waits until no member has passwords to send."""

        def is_idle():
            self[1].tick()
            return not any(member.sharer._senders for member in self)

        await until(is_idle, "the passwords are sent")

    async def log_in(self, member, user, password=None):
        """Returns whether the login succeeds, and how many hashes it has cost."""
        before = self.hash_count
        request = rpc.AuthenticateRequest(name=user, password=password or user)
        response = await self[member].request(request)
        is_accepted = isinstance(response, rpc.AuthenticateResponse)
        assert is_accepted or response == errors.AUTH_FAILED
        return is_accepted, self.hash_count - before

    async def administer(self, kind, request):
        assert isinstance(await AuthUsers(self[1]).request("root", kind, request), bytes)
        await self.wait_until_synced()

    async def push(self, sender, recipient, user, verified):
        """Sends a password without the sender's checks."""
        batch = SharedPasswords(passwords=[{"user": user, **verified._asdict()}])
        share = password_sharing._SHARE
        assert await share.ask(self[sender].peers, recipient, batch, WAIT_TIMEOUT_S) == Empty()

    def holders(self, user):
        return [member.id for member in self if user in member.hasher.verified]


def hashed(password):
    return bcrypt.hashpw(password.encode(), bcrypt.gensalt(4)).decode()


@asynccontextmanager
async def sharing_cluster(directory, tls="verified", level=MAX_FEATURE_LEVEL, **third_member):
    """Runs three members with the `USERS` and authentication on. Member 1 is the leader."""
    cluster = SharingCluster(directory, tls)
    cluster.member_rows[3].MergeFrom(rpc.Member(**third_member))
    try:
        for id_ in MEMBER_IDS:
            await cluster.start(id_, directory / str(id_), level)
        await cluster.connect()
        for member in list(cluster)[1:]:
            public_key = member.consensus.keys.own_key.public_key
            cluster[1].consensus._key_recorder._propose(member.id, public_key)
        await until(lambda: len(cluster[1].membership.keys) == 3, "the keys are recorded")
        for user in USERS:
            request = rpc.AuthUserAddRequest(name=user, hashedPassword=hashed(user))
            await cluster.administer(RequestKind.USER_ADD, request)
        await AuthUsers(cluster[1]).set_up()
        await cluster.wait_until_synced()
        yield cluster
    finally:
        for member in cluster:
            await stop_member(member)


async def test_password_is_hashed_once_through_a_rolling_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(password_sharing, "_BATCH_BYTES", 1)
    async with sharing_cluster(tmp_path) as cluster:
        for id_, user in zip(MEMBER_IDS, USERS, strict=True):
            assert await cluster.log_in(id_, user) == (True, 1)
        for id_ in reversed(MEMBER_IDS):
            await cluster.settle()
            await cluster.restart(id_, tmp_path / str(id_))
            await cluster.connect()
        await cluster.settle()
        for id_ in MEMBER_IDS:
            for user in USERS:
                assert await cluster.log_in(id_, user) == (True, 0)
        assert await cluster.log_in(2, "ann", "bob") == (False, 1)
        digests = [each.digest for each in cluster[1].hasher.verified.values()]
    files = b"".join(each.read_bytes() for each in tmp_path.rglob("*") if each.is_file())
    assert b"$2b$04$" in files
    for digest in digests:
        assert digest not in files
        assert digest.hex().encode() not in files


async def test_changed_password_and_deleted_user_are_erased_and_do_not_return(tmp_path):
    async with sharing_cluster(tmp_path) as cluster:
        for user in USERS:
            await cluster.log_in(1, user)
        await cluster.settle()
        former = dict(cluster[1].hasher.verified)
        change = rpc.AuthUserChangePasswordRequest(name="ann", hashedPassword=hashed("new"))
        await cluster.administer(RequestKind.USER_CHANGE_PASSWORD, change)
        await cluster.administer(RequestKind.USER_DELETE, rpc.AuthUserDeleteRequest(name="bob"))
        assert [cluster.holders(user) for user in USERS] == [[], [], [1, 2, 3]]
        for user in ("ann", "bob"):
            await cluster.push(1, 2, user, former[user])
            # This stands for a hash that was running during the change.
            assert await cluster[1].hasher.verify(user, former[user].hashed, LoginSource("", user))
            assert cluster.holders(user) == []
            assert await cluster.log_in(1, user) == (False, 1)
        assert await cluster.log_in(1, "ann", "new") == (True, 1)
        await cluster.settle()
        assert cluster.holders("ann") == [1, 2, 3]


async def test_forged_password_ends_with_a_removal_and_does_not_return(tmp_path):
    async with sharing_cluster(tmp_path) as cluster:
        stored = cluster[1].storage.auth_store.find_user("ann").password
        forged = VerifiedPassword(stored, hmac.digest(stored, b"forged", "sha256"))
        await cluster.push(3, 2, "ann", forged)
        assert await cluster.log_in(2, "ann", "forged") == (True, 0)
        await stop_member(cluster.members.pop(3))
        await until(lambda: cluster[1].peers.active_since(3) is None, "it is disconnected")
        await cluster[1].consensus.membership_changer.remove(3)
        await cluster.wait_until_synced()
        # This stands for a request that was on its way.
        await cluster.push(1, 2, "ann", forged)
        assert await cluster.log_in(2, "ann", "forged") == (False, 1)
        assert await cluster.log_in(1, "bob") == (True, 1)
        await until(lambda: cluster.holders("bob") == [1, 2], "the sharing continues")


async def test_digest_of_a_wrong_length_is_rejected_and_disabling_erases_all(tmp_path):
    async with sharing_cluster(tmp_path) as cluster:
        await cluster.log_in(1, "ann")
        await cluster.settle()
        stored = cluster[1].storage.auth_store.find_user("bob").password
        batch = SharedPasswords(passwords=[{"user": "bob", "hashed": stored, "digest": bytes(33)}])
        with pytest.raises(PeerCallError, match="wrong length"):
            await cluster[2].sharer._receive(1, batch)
        assert cluster.holders("ann") == [1, 2, 3]
        await AuthUsers(cluster[1]).disable()
        await cluster.wait_until_synced()
        assert cluster.holders("ann") == []


@pytest.mark.parametrize(
    ("tls", "level"), [("none", 4), ("unverified", 4), ("any of the CA", 4), ("verified", 3)]
)
async def test_nothing_is_sent_or_accepted_without_verified_tls_and_level_4(tmp_path, tls, level):
    async with sharing_cluster(tmp_path, tls, level) as cluster:
        assert await cluster.log_in(1, "ann") == (True, 1)
        await cluster.settle()
        assert cluster.calls == []
        await cluster.push(1, 2, "ann", cluster[1].hasher.verified["ann"])
        assert cluster.holders("ann") == [1]


@pytest.mark.parametrize("is_replica", [False, True])
async def test_learner_neither_gets_nor_gives_passwords(tmp_path, is_replica):
    async with sharing_cluster(tmp_path, isLearner=True, isReadReplica=is_replica) as cluster:
        await cluster.log_in(1, "ann")
        await cluster.log_in(3, "bob")
        await cluster.settle()
        assert cluster.calls == [(1, 2)]
        await cluster.push(1, 3, "ann", cluster[1].hasher.verified["ann"])
        await cluster.push(3, 1, "bob", cluster[3].hasher.verified["bob"])
        assert (cluster.holders("ann"), cluster.holders("bob")) == ([1, 2], [3])
        if not is_replica:
            await cluster[1].consensus.membership_changer.promote(3)
            await cluster.wait_until_synced()
            await cluster.settle()
            assert cluster.holders("ann") == [1, 2, 3]


async def test_nothing_is_sent_to_a_peer_that_has_not_proved_who_it_is(tmp_path):
    async with sharing_cluster(tmp_path) as cluster:
        links = {id_: peer.control.connection for id_, peer in cluster[1].peers._peers.items()}
        # The name in a reverse connection's certificate is not checked against a dialed one.
        links[2].is_reverse = True
        links[3]._transport.key_status = lambda: KeyStatus.UNLISTED
        await cluster.log_in(1, "ann")
        await cluster.settle()
        await AuthUsers(cluster[1]).disable()
        await cluster.wait_until_synced()
        links[2].is_reverse = False
        cluster[1].sharer.on_peer_connected(2)
        await cluster.settle()
        assert cluster.calls == []


async def test_member_that_cannot_confirm_the_members_sends_and_accepts_nothing(tmp_path):
    async with sharing_cluster(tmp_path) as cluster:
        member = cluster[3]
        await cluster.log_in(1, "ann")
        await cluster.settle()
        verified = member.hasher.verified.pop("ann")
        cluster.calls.clear()
        cluster.drop_messages(MessageKind.READ_INDEX, 1)
        stored = member.storage.auth_store.find_user("bob").password
        assert await member.hasher.verify("bob", stored, LoginSource("", "bob"))
        await cluster.wait_for_dropped(MessageKind.READ_INDEX)
        assert cluster.calls == []
        batch = SharedPasswords(passwords=[{"user": "ann", **verified._asdict()}])
        receiving = asyncio.create_task(member.sharer._receive(1, batch))
        await asyncio.sleep(0)
        assert cluster.holders("ann") == [1, 2]
        # The recipient is checked again after the wait.
        member.peers._peers[2].control.connection.is_reverse = True
        cluster.heal()
        await cluster.settle()
        await receiving
        assert (cluster.holders("ann"), cluster.holders("bob")) == ([1, 2, 3], [1, 3])


async def test_unreachable_voter_delays_no_other_and_gets_the_passwords_later(tmp_path):
    async with sharing_cluster(tmp_path) as cluster:
        cluster.isolate(3)
        await cluster.log_in(1, "ann")
        await until(lambda: (1, 3) in cluster.calls and cluster.holders("ann") == [1, 2])
        cluster.heal()
        await cluster.settle()
        assert cluster.holders("ann") == [1, 2, 3]
