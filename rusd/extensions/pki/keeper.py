"""Keeps a member's `--pki-dir` current: it renews the certificates, and merges the `State` with the
other members' copies.

The state travels only in a peer RPC, which no process but a member can call, and never through the
Raft log. A caller sends its digest. If the callee's differs, it responds with its state, and the
caller sends the merged state in a second call if the callee lacks something.
"""

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, TypeVar

from rusd.config import Config, ConfigError
from rusd.node.environment import Environment
from rusd.pb import pki_pb2 as pb
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.peers.typed_rpc import PeerRpc
from rusd.pki import state as pki
from rusd.pki.directory import PkiDirectory, SharedTrust
from rusd.pki.state import PkiError
from rusd.runtime.log import Logger
from rusd.statemachine.membership import Membership

_T = TypeVar("_T")
_SYNC: Final = PeerRpc(PeerMethod.PKI_SYNC, pb.SyncRequest, pb.SyncResponse)
_SYNC_TIMEOUT_S: Final = 2.0
_FAILED: Final = "failed to update the certificates"


class StateKeeper:
    """Owns the state and its files. It needs neither the member's data nor a quorum."""

    def __init__(self, config: Config, environment: Environment, log: Logger) -> None:
        """Loads the state, renews what has expired while the member was off, and repairs lost
        files. Raises ConfigError.
        """
        self.directory = PkiDirectory(Path(config.pki_dir), environment.time)
        self.time = environment.time
        self._thread = environment.create_executor(1, "pki")
        self._name = config.name
        urls = (*config.advertise_client_urls, *config.initial_advertise_peer_urls)
        self.own_hosts = [url.host for url in urls if not url.is_unix]
        self._log = log
        self._lock = asyncio.Lock()
        self.shared: SharedTrust | None = None
        """The cluster's settings, which the next `change` applies; None while they are unknown."""
        self.appended_cas: list[bytes] = []
        """The client CAs that only this machine's file names."""
        self.error = ""
        """Why the files do not match the state; empty if they do."""
        try:
            self.state = self.directory.load()
        except (OSError, PkiError) as error:
            raise ConfigError(f"--pki-dir: {error}") from None
        try:
            self._store(self.state)
        except (OSError, PkiError) as error:
            # The present certificates may be valid for months, so the member starts with them.
            self._report(error)

    async def change(self, change: Callable[[pb.State], pb.State] = lambda state: state) -> None:
        """Applies `change` to the state, stores the result durably, and refreshes the files.

        Changes run one at a time, and are completed even if the caller is cancelled. Raises
        PkiError, as `change` may.
        """
        if error := await asyncio.shield(self._change(change)):
            raise PkiError(error)

    async def run_blocking(self, work: Callable[[], _T]) -> _T:
        """Runs `work` on the thread that writes the files."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def close(self) -> None:
        """Lets the thread exit."""
        self._thread.shutdown(wait=False)

    async def _change(self, change: Callable[[pb.State], pb.State]) -> str:
        async with self._lock:
            try:
                changed = change(self.state)
            except PkiError as error:
                return str(error)
            try:
                await self.run_blocking(lambda: self._store(changed))
            except (OSError, PkiError) as error:
                self._report(error)
            else:
                self.error = ""
            return self.error

    def _store(self, state: pb.State) -> None:
        before = pki.issuer_names(self.state)
        state = pki.without_expired(state, self.time())
        self.directory.save(state)
        self.state = state
        self.state = self.directory.refresh(state, self._name, self.own_hosts, self.shared)
        self.appended_cas = self.directory.appended_cas(state, "client")
        if (issuers := pki.issuer_names(state)) != before:
            self._log.info("the cluster's CAs have changed", trusted=issuers, signing=issuers[-1])

    def _report(self, error: Exception) -> None:
        if self.error != f"{_FAILED}: {error}":
            self._log.error(f"{_FAILED}; retrying", error=error)
        self.error = f"{_FAILED}: {error}"


class StateSync:
    """Exchanges the state with the other members."""

    def __init__(
        self,
        keeper: StateKeeper,
        peers: PeerTransport,
        membership: Membership,
        outdated_clients: Callable[[], Iterable[str]],
    ) -> None:
        """`outdated_clients` returns this member's `SyncResponse.outdated_clients`."""
        self._keeper = keeper
        self._peers = peers
        self._membership = membership
        self._outdated_clients = outdated_clients
        _SYNC.serve(peers, self._serve)

    async def with_all(self) -> dict[int, pb.SyncResponse | None]:
        """Exchanges the state with each other member. Returns the responses by member ID, with None
        unless the member has confirmed that its files have everything that this one had.
        """
        membership = self._membership
        others = [each for each in membership.members if each != membership.local_id]
        responses = await asyncio.gather(*map(self._with_member, others))
        return dict(zip(others, responses, strict=True))

    async def _with_member(self, member: int) -> pb.SyncResponse | None:
        keeper = self._keeper
        request = pb.SyncRequest(digest=pki.digest(keeper.state))
        response = await _SYNC.ask(self._peers, member, request, _SYNC_TIMEOUT_S)
        if response is None or not response.HasField("state"):
            return response
        try:
            await self._merge(response.state)
        except PkiError:
            return None
        if keeper.state == response.state:
            return response
        request = pb.SyncRequest(digest=pki.digest(keeper.state), state=keeper.state)
        return await _SYNC.ask(self._peers, member, request, _SYNC_TIMEOUT_S)

    async def _merge(self, other: pb.State) -> None:
        await self._keeper.change(lambda state: pki.merge(state, other))

    async def _serve(self, _member: int, request: pb.SyncRequest) -> pb.SyncResponse:
        keeper = self._keeper
        try:
            if request.HasField("state"):
                await self._merge(request.state)
            else:
                # Safety: a response confirms that the files match the state, so it waits for a
                # change that is being written.
                await keeper.change()
        except PkiError as error:
            raise PeerCallError(str(error)) from None
        return pb.SyncResponse(
            state=None if pki.digest(keeper.state) == request.digest else keeper.state,
            outdated_clients=self._outdated_clients(),
        )
