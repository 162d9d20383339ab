"""Connects a member to its `--pki-dir`."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

from rusd.api.rpc import Rpc
from rusd.config import Config
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.extensions.pki.expiry import IssuedExpiry
from rusd.extensions.pki.foreign_records import copy_records
from rusd.extensions.pki.holders import HolderTracker
from rusd.extensions.pki.keeper import StateKeeper
from rusd.extensions.pki.key_custody import KeyCustody
from rusd.extensions.pki.service import PkiService
from rusd.extensions.pki.shared_trust import SharedTrustFollower
from rusd.extensions.pki.succession import NOTICE_INTERVAL_S, NoticeSender
from rusd.extensions.pki.sync import LedgerSync
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.state import PkiError
from rusd.runtime.log import Logger
from rusd.runtime.tasks import BackgroundTasks, PeriodicTask
from rusd.server.extension import ClientApi, Extension, Node, ReplicatedState
from rusd.tls.chain import common_name
from rusd.tls.listeners import TlsEndpoints

_POLL_INTERVAL_S: Final = 1.0
_SYNC_INTERVAL_S: Final = 30.0
"""How often the state is compared with that of the other members if no member has connected. A
change is also sent at once by the member that makes it.
"""
_MAX_RENEWAL_INTERVAL_S: Final = 60.0
_CLOSE_DELAY_S: Final = 0.5
"""A client that has ended its own access, as `rusd leave` does, still gets its response."""
_CA_WARNING_S: Final = 365 * pki.DAY_S
_RECORDS_LEVEL: Final = 4
"""From this feature level on, every machine records its keys."""


class PkiExtension(Extension):
    """Renews the member's certificates, shares the CAs with its peers, and serves `rusdpki.Pki`."""

    def __init__(
        self, config: Config, log: Logger, environment: Environment = REAL_ENVIRONMENT
    ) -> None:
        super().__init__(config, log)
        self._keeper = StateKeeper(config, environment, log)
        self.ledger = self._keeper.ledger
        self._environment = environment
        self._custody = KeyCustody(self._keeper)
        self._expiry = IssuedExpiry(
            self.ledger, environment.time, lambda: (x.leaf for x in self._tls.client_connections())
        )
        self._tasks = BackgroundTasks()
        self._tls = TlsEndpoints()
        self._synced_for: object = None
        self._synced_at = -inf
        self._has_caught_up = False
        self._notice_task = PeriodicTask(NOTICE_INTERVAL_S, self._send_notices, run_at_start=True)
        self._poll_task = PeriodicTask(_POLL_INTERVAL_S, self._poll, run_at_start=True)
        # Renewal begins before the member is open, because it may wait for its peers for long.
        interval_s = min(_MAX_RENEWAL_INTERVAL_S, self.ledger.cas.member_lifetime_s / 10)
        self._renewal_task = PeriodicTask(interval_s, self._renew)
        self._renewal_task.start()

    def observe_tls(self, tls: TlsEndpoints) -> None:
        self._tls = tls
        if tls.clients is not None:
            tls.clients.verifier.connections.key_rule = partial(self.ledger.status, port="client")
        if tls.dialer is not None:
            tls.dialer.verifier.connections.key_rule = partial(self.ledger.status, port="peer")
        if tls.expiry is not None:
            tls.expiry.issued = self._expiry.expiry_times
            tls.expiry.lifetime_s = self.ledger.cas.member_lifetime_s

    def attach(self, state: ReplicatedState, node: Node, environment: Environment) -> None:
        keeper = self._keeper
        self._state = state
        self._node = node
        keeper.on_trust_change = self._close_unadmitted
        node.replica.on_leader_change.append(self._poll_now)
        self._follower = SharedTrustFollower(keeper, state, node)
        sync = self._sync = LedgerSync(keeper, node, state.membership, self._outdated_clients)
        self._holders = HolderTracker(
            keeper,
            state,
            self.config.initial_advertise_peer_urls[0].text,
            lambda: sync.has_caught_up,
            self._commit_later,
        )
        ledger = self.ledger
        hooks = node.credentials
        hooks.seal = keeper.seal
        hooks.seal_version = lambda: ledger.version if ledger.cas.recovery_key.version else 0
        hooks.trust_id = self._custody.trust_id
        hooks.time_of_notice = self._custody.time_of_notice
        hooks.copy_records = partial(copy_records, ledger, sync)
        hooks.client_names = lambda: [common_name(x.leaf) for x in self._tls.client_connections()]
        call_peer = partial(environment.call_peer, dials_revoked=True)
        self._notices = NoticeSender(ledger, state.membership, call_peer)
        self._service = PkiService(
            self.config,
            keeper,
            sync,
            self._holders,
            state,
            node,
            self._has_foreign_ca,
            self._console_user,
            self.log,
        )

    def serve(self, _api: ClientApi) -> Sequence[Rpc]:
        return self._service.rpcs()

    def start(self) -> None:
        self._poll_task.start()
        self._notice_task.start()

    async def wait_until_ready(self) -> None:
        """Learns of the revocations and the CAs that the member has missed, before it serves."""
        self._synced_at = -inf
        self._has_caught_up = True
        await self._poll()

    def findings(self) -> Iterator[Finding]:
        state = self.ledger.cas
        if self._keeper.error:
            yield Problem.PKI_UPDATE_FAILS.found(self._keeper.error)
        ca = pki.decode(pki.trusted(state, "client")[-1].certificate)
        if len(pki.trusted(state, "client")) > 1:
            message = "a CA rotation is unfinished, so the previous CA is still trusted"
            yield Problem.ROTATION_UNFINISHED.found(message)
        elif pki.expiry(ca) - self._environment.time() < _CA_WARNING_S:
            message = f"the cluster's CA expires on {ca.not_valid_after_utc:%Y-%m-%d}"
            yield Problem.CA_EXPIRES.found(message)
        yield from self._custody.findings()
        yield from self._notices.findings()
        yield from self._follower.findings()
        yield from self._holders.findings()
        yield from self._expiry.findings()

    def end_calls(self) -> None:
        self._service.stop()

    async def stop(self) -> None:
        self._poll_task.stop()
        self._notice_task.stop()
        await asyncio.gather(*self._tasks)

    def close(self) -> None:
        self._renewal_task.stop()
        self._keeper.close()

    async def _commit(self, *, renews: bool = False) -> None:
        # The keeper logs a failure, and `findings` reports it.
        with suppress(PkiError):
            await self._keeper.commit(renews=renews)

    async def _renew(self) -> None:
        await self._commit(renews=True)

    async def _send_notices(self) -> None:
        if self.ledger.cas.successions:
            await self._notices.send()

    def _commit_later(self) -> None:
        self._tasks.start(self._commit())

    def _poll_now(self) -> None:
        """Polls as soon as there is a leader: a member that was cut off may have missed grants."""
        if self._node.replica.leader and self._poll_task.is_running:
            self._synced_for = None
            self._poll_task.start()

    async def _poll(self) -> None:
        if self._has_caught_up:
            await self._follower.follow()
        self._custody.follow()
        membership = self._state.membership
        peers = self._node.peers
        level = self._state.feature_level.number
        # A member that has just connected may have missed a change, or may bring one.
        members = [(x, peers.active_since(id_)) for id_, x in membership.members.items()]
        leader = self._node.replica.leader
        inputs = members, membership.resolution, leader, level, self.ledger.version
        now = self._environment.now()
        if inputs == self._synced_for and now - self._synced_at < _SYNC_INTERVAL_S:
            return
        self._synced_for = inputs
        self._synced_at = now
        is_current = await self._sync.confirm()
        responses = await self._sync.with_all(is_current=is_current)
        if is_current:
            self._holders.follow()
            if level >= _RECORDS_LEVEL and not self.ledger.cas.requires_records:
                cas = self.ledger.cas.generations
                self.ledger.merge(pb.State(generations=cas, requires_records=True))
        await self._commit()
        if leader and (not is_current or any(x and x.is_partial for x in responses.values())):
            self._synced_for = None

    def _close_unadmitted(self) -> None:
        self._node.peers.disconnect_untrusted()
        if self._tls.clients is not None:
            connections = self._tls.clients.verifier.connections
            asyncio.get_running_loop().call_later(_CLOSE_DELAY_S, connections.close_unadmitted)

    def _has_foreign_ca(self, remote: str) -> bool:
        connections = self._tls.client_connections()
        return any(x.remote == remote and not self.ledger.is_own(x.ca) for x in connections)

    def _console_user(self, remote: str) -> str:
        urls = *self.config.listen_client_urls, *self.config.listen_client_http_urls
        # Safety: a connection without a certificate could have the same address and port.
        if not all(each.is_secure for each in urls):
            return ""
        users = {
            pki.console_user(self.ledger.records.get(pki.serial_of(x.leaf), pb.Record()))
            for x in self._tls.client_connections()
            if x.remote == remote
        }
        return users.pop() if len(users) == 1 else ""

    def _outdated_clients(self) -> list[str]:
        trusted = pki.trusted(self.ledger.cas, "client")
        previous = {pki.decode(each.certificate) for each in trusted[:-1]}
        connections = self._tls.client_connections() if previous else ()
        return sorted({common_name(each.leaf) for each in connections if each.ca in previous})
