"""Connects a member to its `--pki-dir`."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import Final

from rusd.api.rpc import Rpc
from rusd.config import Config
from rusd.extensions.pki.keeper import StateKeeper, StateSync
from rusd.extensions.pki.service import PkiService
from rusd.extensions.pki.shared_trust import SharedTrustFollower
from rusd.maintenance.diagnostics import DoctorCheck, Finding, Severity
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.pki import state as pki
from rusd.pki.state import PkiError
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask
from rusd.server.extension import ClientApi, Extension, Node, ReplicatedState
from rusd.tls.chain import common_name
from rusd.tls.listeners import TlsEndpoints

_POLL_INTERVAL_S: Final = 1.0
_SYNC_INTERVAL_S: Final = 30.0
"""How often the state is compared with that of the other members if no member has connected. A
change is also sent at once by the member that makes it.
"""
_MAX_RENEWAL_INTERVAL_S: Final = 60.0
_CA_WARNING_S: Final = 365 * pki.DAY_S


class PkiExtension(Extension):
    """Renews the member's certificates, shares the CAs with its peers, and serves `rusdpki.Pki`."""

    def __init__(
        self, config: Config, log: Logger, environment: Environment = REAL_ENVIRONMENT
    ) -> None:
        super().__init__(config, log)
        self._keeper = StateKeeper(config, environment, log)
        self._environment = environment
        self._tls = TlsEndpoints()
        self._synced_with: dict[int, float | None] = {}
        self._synced_at = -inf
        self._has_caught_up = False
        self._poll_task = PeriodicTask(_POLL_INTERVAL_S, self._poll)
        # Renewal begins before the member is open, because it may wait for its peers for long.
        interval_s = min(_MAX_RENEWAL_INTERVAL_S, self._keeper.state.member_lifetime_s / 10)
        self._renewal_task = PeriodicTask(interval_s, self._renew)
        self._renewal_task.start()

    def attach(self, state: ReplicatedState, node: Node, _environment: Environment) -> None:
        self._membership = state.membership
        self._peers = node.peers
        self._follower = SharedTrustFollower(self._keeper, state, node)
        self._sync = StateSync(self._keeper, node.peers, state.membership, self._outdated_clients)
        self._service = PkiService(
            self.config, self._keeper, self._sync, state, node, self._outdated_clients, self.log
        )

    def serve(self, _api: ClientApi) -> Sequence[Rpc]:
        return self._service.rpcs()

    def observe_tls(self, tls: TlsEndpoints) -> None:
        self._tls = tls

    def start(self) -> None:
        self._poll_task.start()

    async def wait_until_ready(self) -> None:
        """Learns of the revocations and the CAs that the member has missed, before it serves."""
        self._synced_at = -inf
        self._has_caught_up = True
        await self._poll()

    def findings(self) -> Iterator[Finding]:
        state = self._keeper.state
        problems = []
        if self._keeper.error:
            problems.append((self._keeper.error, "Correct that; the member keeps trying"))
        ca = pki.decode(pki.trusted(state, "client")[-1].certificate)
        if len(pki.trusted(state, "client")) > 1:
            message = "a CA rotation is unfinished, so the previous CA is still trusted"
            problems.append((message, "Run `rusd cert rotate-ca`"))
        elif pki.expiry(ca) - self._environment.time() < _CA_WARNING_S:
            message = f"the cluster's CA expires on {ca.not_valid_after_utc:%Y-%m-%d}"
            problems.append((message, "Run `rusd cert rotate-ca`"))
        for message, remedy in problems:
            yield Finding(DoctorCheck.CERTIFICATES, Severity.WARNING, message, remedy)
        yield from self._follower.findings()

    def end_calls(self) -> None:
        self._service.stop()

    async def stop(self) -> None:
        self._poll_task.stop()

    def close(self) -> None:
        self._renewal_task.stop()
        self._keeper.close()

    async def _renew(self) -> None:
        # The keeper logs a failure, and `findings` reports it.
        with suppress(PkiError):
            await self._keeper.change()

    async def _poll(self) -> None:
        if self._has_caught_up:
            await self._follower.follow()
        membership = self._membership
        others = [each for each in membership.members.values() if membership.local_id != each.ID]
        # A member that has just connected may have missed a change, or may bring one.
        connections = {each.ID: self._peers.active_since(each.ID) for each in others}
        now = self._environment.now()
        if connections != self._synced_with or now - self._synced_at >= _SYNC_INTERVAL_S:
            self._synced_with = connections
            self._synced_at = now
            await self._sync.with_all()

    def _outdated_clients(self) -> list[str]:
        state = self._keeper.state
        previous = {pki.decode(each.certificate) for each in pki.trusted(state, "client")[:-1]}
        connections = self._tls.client_connections()
        return sorted({common_name(each.leaf) for each in connections if each.ca in previous})
