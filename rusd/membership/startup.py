"""Runs the startup decision: probes the peers and decides, until the member can open. It changes
nothing in the data directory.

Meanwhile the process listens at its peer URLs. There other processes learn its state, an existing
cluster can contact it, and the cluster fetches the token that proves who requests a rejoin.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from rusd.config import Config
from rusd.config.machine import JOIN_URLS_FILE, MACHINE_FILE
from rusd.config.url import LookupFailedError, look_up_hosts
from rusd.config.validate import check_bootstrap
from rusd.membership import decision
from rusd.membership.credentials import sign_response
from rusd.membership.join import JoinClient
from rusd.membership.local import USABLE, WITHOUT_DATA, DataDirState, LocalState, RestartError
from rusd.membership.password_exchange import PasswordExchange
from rusd.membership.probe import (
    MAX_PROBE_TARGETS,
    HistoryComparison,
    PeerUrls,
    ProbeOutcome,
    ProbeResult,
    probe,
    sorted_peer_urls,
)
from rusd.membership.rejoin_client import RejoinClient
from rusd.membership.rules import any_data
from rusd.membership.rules.actions import (
    AddMember,
    Bootstrap,
    CheckBootstrap,
    Join,
    Reclassify,
    Refuse,
    Reinspect,
    Rejoin,
    Resume,
    Retire,
    StartupAction,
    Wait,
)
from rusd.membership.rules.facts import Facts, initial_peers, own_peer_urls
from rusd.membership.rules.slots import find_member_by_peer_urls
from rusd.membership.rules.without_data import find_invitation
from rusd.node.environment import Environment
from rusd.node.errors import BootstrapError, RetiredError
from rusd.node.identity import MemberIdentity, bootstrap_identity
from rusd.pb import membership_pb2 as pb
from rusd.pb.peer_pb2 import TrustedKeys
from rusd.peers.errors import PeerCallError
from rusd.peers.handshake import decode_position, encode_position
from rusd.peers.keys import KeyRing
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.raft.history import History
from rusd.runtime.log import NULL_LOGGER, Logger
from rusd.statemachine.epochs import EMPTY_CLUSTER_EPOCH
from rusd.statemachine.revision_bump import clock_problem
from rusd.storage.datadir import PENDING_RESTORE_DIR, MemberFile

_TOKEN_BYTES: Final = 16
_FAST_POLL_INTERVAL_S: Final = 0.1
_FAST_POLL_DURATION_S: Final = 10.0
"""Seconds after startup during which peers are probed every `_FAST_POLL_INTERVAL_S` instead of
every `_SLOW_POLL_INTERVAL_S`, because members often start together.
"""
_SLOW_POLL_INTERVAL_S: Final = 1.0
_LOG_REPEAT_S: Final = 30.0
_EMPTY_POSITION: Final = History([EMPTY_CLUSTER_EPOCH]).position(EMPTY_CLUSTER_EPOCH.index)
_PHASE_BY_DISK_STATE: Final = {DataDirState.EMPTY: pb.EMPTY, DataDirState.RESTORED: pb.RESTORED}
_FinalAction = Resume | Bootstrap | Join | Refuse | Retire | Reinspect


async def _noop_hook(_: object) -> None:
    pass


@dataclass(frozen=True, slots=True)
class StartupHooks:
    """Callbacks through which the startup procedure opens the process's listeners while it waits
    for peers. By default they do nothing, which suits the simulator.
    """

    listen: Callable[[PeerTransport], Awaitable[None]] = _noop_hook
    """Opens the listeners of `--listen-peer-urls` for the given transport. Raises OSError."""
    on_wait: Callable[[Wait], Awaitable[None]] = _noop_hook
    """Called with the reason each time that startup decides to keep waiting for its peers."""


class StartupProcedure:
    """Determines how a process starts: resume, bootstrap, join or rejoin. The caller holds the data
    directory's lock.
    """

    def __init__(
        self,
        local: LocalState,
        config: Config,
        environment: Environment,
        hooks: StartupHooks,
        log: Logger,
        keys: KeyRing,
        bootstrap_checks: Sequence[Callable[[], Awaitable[str]]] = (),
    ) -> None:
        """`local` describes the data directory. `config` must already contain the initial cluster
        found by DNS or a discovery service, if one is used. `environment` must dial peers with this
        member's TLS settings. `keys` has the private key with which the member is to run. Each
        of `bootstrap_checks` may return a reason to wait instead of bootstrapping a new cluster.
        """
        self.local = local
        """The facts about the data directory, which the peers' replies may revise."""
        self._bootstrap_checks = bootstrap_checks
        self._config = config
        self._environment = environment
        self._hooks = hooks
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._rejoin_token = b""
        self._join_client = JoinClient(config, environment, keys.own_key.public_key)
        self._keys = keys
        keys.update(local.summary.member_id, TrustedKeys.FromString(local.summary.trusted_keys))
        self._passwords = PasswordExchange(config, environment, keys)
        self._rejoin_client = RejoinClient(config, environment, keys, self._passwords)
        self._probe_targets: dict[PeerUrls, None] = {}
        """The peer URLs to probe, as an ordered set. An unreachable peer stays in it, because it
        may hold the only copy of the cluster's data.
        """
        self._contacts: set[PeerUrls] = set()
        self._registered_urls: dict[PeerUrls, PeerUrls] = {}
        """For each peer that has ever listed this process, the URLs under which it did. They may
        have a host name where the flags have its address.
        """
        self._last_logged_wait: tuple[object, float] = None, 0.0

    async def run(self) -> MemberIdentity | None:
        """Probes the peers until it is clear how this process starts. Returns the identity with
        which to bootstrap or join as a new member, or None to open the existing data.

        Raises BootstrapError, RetiredError, ConfigError, OSError and RestartError.
        """
        local = self.local
        config = self._config
        if local.data_state in WITHOUT_DATA:
            if not config.join and local.machine is None:
                await self._wait_for_own_names()
                check_bootstrap(config)
                self._add_targets(initial_peers(config))
        elif local.data_state is DataDirState.ACTIVE:
            self._add_targets(local.other_voters)
        else:
            self._add_targets(local.summary.peers)
        if not self._probe_targets:
            # Most starts can be decided without probing any peer. They return here, which avoids
            # opening the peer port once for the startup and again for the member.
            action, _ = await self._decide(None, 0.0)
            if isinstance(action, _FinalAction):
                return self._conclude(action, ())
            if isinstance(action, Reclassify):
                self.local = action.local
        self._rejoin_token = self._environment.random.randbytes(_TOKEN_BYTES)
        async with self._listen_for_peers():
            return await self._decide_until_done()

    async def _wait_for_own_names(self) -> None:
        """Waits until DNS resolves the host names in this member's peer URLs, which
        `check_bootstrap` needs to compare `--initial-advertise-peer-urls` with `--initial-cluster`.
        An orchestrator may publish the names only after it has started the process. The wait ends
        after `NAME_TIMEOUT_S`, and is skipped unless `--initial-cluster-state` is "new".
        """
        advertised = {url.text for url in self._config.initial_advertise_peer_urls}
        differing = sorted(advertised.symmetric_difference(self._own_urls))
        deadline = self._loop.time() + any_data.NAME_TIMEOUT_S
        while self._config.initial_cluster_state == "new" and self._loop.time() < deadline:
            failures = [str(each) for each in await look_up_hosts(differing) if each.error]
            if not failures:
                return
            self._log.warn("failed to resolve this member's peer URL; retrying", errors=failures)
            await asyncio.sleep(_SLOW_POLL_INTERVAL_S)

    async def _decide_until_done(self) -> MemberIdentity | None:
        started = self._loop.time()
        mounts = self._directory_inodes()
        while True:
            elapsed = self._loop.time() - started
            replies: Sequence[ProbeResult] = await self._probe_all()
            if self._has_unprobed_targets(replies):
                continue
            action, replies = await self._decide(replies, elapsed)
            if self._directory_inodes() != mounts:
                action = Reinspect("data was mounted, replaced or restored; inspecting it again")
            if isinstance(action, _FinalAction):
                return self._conclude(action, replies)
            if isinstance(action, Reclassify):
                self.local = action.local
            elif isinstance(action, Wait):
                self._log_wait(action, replies)
                await self._hooks.on_wait(action)
                is_early = elapsed < _FAST_POLL_DURATION_S and not self._seeks_cluster
                await asyncio.sleep(_FAST_POLL_INTERVAL_S if is_early else _SLOW_POLL_INTERVAL_S)

    @property
    def _seeks_cluster(self) -> bool:
        """Whether this process looks for a running cluster, which need not list it."""
        return bool(self._config.join) or self.local.machine is not None

    def _has_unprobed_targets(self, replies: Sequence[ProbeResult]) -> bool:
        """Returns whether a new peer has contacted this process since the probes began."""
        return not self._probe_targets.keys() <= {reply.urls for reply in replies}

    async def _decide(
        self, probed: Sequence[ProbeResult] | None, elapsed_s: float
    ) -> tuple[StartupAction, Sequence[ProbeResult]]:
        """Asks the table, and makes the calls that it demands. Returns the first other action, and
        the replies with those calls' responses. `probed` is None before the first probes.
        """
        environment = self._environment
        replies = probed or ()
        objection = None
        try:
            while True:
                facts = Facts(
                    self.local,
                    self._config,
                    replies,
                    elapsed_s,
                    clock_problem(
                        environment.time(), environment.release_time, self.local.saved_at
                    ),
                    frozenset(self._contacts),
                    has_probed=probed is not None and not self._has_unprobed_targets(replies),
                    bootstrap_objection=objection,
                )
                match action := decision.decide_startup_action(facts):
                    case Rejoin(target):
                        replies = await self._rejoin(replies, target)
                    case CheckBootstrap():
                        objection = await self._find_bootstrap_objection()
                    case AddMember(via):
                        return await self._add_member(via, replies), replies
                    case _:
                        return action, replies
        except LookupFailedError as error:
            return Wait(str(error)), replies

    async def _find_bootstrap_objection(self) -> str:
        for check in self._bootstrap_checks:
            if reason := await check():
                return reason
        return ""

    def _conclude(
        self, action: "_FinalAction", replies: Sequence[ProbeResult]
    ) -> MemberIdentity | None:
        """Returns the result of `run`, or raises its error."""
        match action:
            case Resume():
                return None
            case Bootstrap(identity):
                return identity
            case Join(identity):
                return _with_member_keys(identity, replies)
            case Refuse(reason):
                raise BootstrapError(reason)
            case Retire(reason):
                raise RetiredError(reason)
            case Reinspect(reason):
                self._log.warn(reason)
                raise RestartError

    def _directory_inodes(self) -> list[tuple[int, int] | None]:
        """Returns device and inode of the paths that a mount, a restore or an operator's
        confirmation changes.
        """
        found: list[tuple[int, int] | None] = []
        root = Path(self._config.data_dir)
        paths = [root, root / "member", root / PENDING_RESTORE_DIR, MemberFile.FORCED.path(root)]
        if self._config.wal_dir:
            paths.append(Path(self._config.wal_dir))
        if self._config.pki_dir:
            paths += (Path(self._config.pki_dir, each) for each in (MACHINE_FILE, JOIN_URLS_FILE))
        for path in paths:
            try:
                status = path.stat()
                found.append((status.st_dev, status.st_ino))
            except FileNotFoundError:
                found.append(None)
        return found

    # The methods below probe the peers.

    @property
    def _own_urls(self) -> PeerUrls:
        return own_peer_urls(self.local, self._config)

    def _add_targets(self, targets: Iterable[PeerUrls]) -> None:
        for urls in targets:
            if urls and urls != self._own_urls and len(self._probe_targets) < MAX_PROBE_TARGETS:
                self._probe_targets[urls] = None

    def _on_contact(self, urls: Iterable[str]) -> None:
        """Adds the peer URLs of a member that has contacted this starting process to the peers to
        probe. That member's cluster may expect this process to be one of its members.
        """
        contact = sorted_peer_urls(urls)
        if contact and len(self._contacts) < MAX_PROBE_TARGETS:
            self._contacts.add(contact)
        if self.local.data_state is not DataDirState.ACTIVE:
            self._add_targets([contact])

    async def _probe_all(self) -> list[ProbeResult]:
        """Probes the known peers and the URLs of `--join`, then any further members that those
        peers list. Returns all results.
        """
        if self.local.data_state not in USABLE:
            self._add_targets(self.local.machine_peers)
        replies = list(await asyncio.gather(*map(self._probe, self._probe_targets)))
        if self.local.data_state in (*WITHOUT_DATA, DataDirState.ACTIVE):
            replies += await asyncio.gather(*(self._probe_join(u.text) for u in self._config.join))
        for reply in replies:
            if (
                reply.is_running
                and (reply.listed_local_member is not None or self._seeks_cluster)
                and self._should_probe_members_of(reply)
            ):
                members = (
                    each for each in reply.state.members if each != reply.listed_local_member
                )
                self._add_targets(sorted_peer_urls(each.peerURLs) for each in members)
        probed = {reply.urls for reply in replies}
        replies += await asyncio.gather(
            *(self._probe(u) for u in self._probe_targets if u not in probed)
        )
        return replies

    def _should_probe_members_of(self, reply: ProbeResult) -> bool:
        """Returns whether to also probe the members that the peer in `reply` lists. They are
        skipped if the peer's Raft log diverges from the local one.
        """
        return (
            reply.comparison is not HistoryComparison.CONFLICTS or not self.local.summary.cluster_id
        )

    async def _probe(self, urls: PeerUrls) -> ProbeResult:
        summary = self.local.summary
        disk = self.local.data_state
        request = pb.ProbeRequest(
            position=encode_position(summary.position if summary.cluster_id else _EMPTY_POSITION),
            peer_urls=self._own_urls
            if summary.cluster_id and disk is not DataDirState.ACTIVE
            else (),
            verify=disk in (DataDirState.STALE, DataDirState.CORRUPT),
        )
        ask = self._environment.call_peer
        # A member with intact data probes only to check whether a voter is alive, or whether --join
        # names another cluster, whose keys it cannot know.
        keys = None if disk is DataDirState.ACTIVE else self._keys
        return await self._with_listed_local_member(
            await probe(
                ask,
                urls,
                request,
                summary.cluster_id,
                summary.compare,
                keys,
                self._passwords.knows_password,
            )
        )

    async def _probe_join(self, url: str) -> ProbeResult:
        """Probes a URL of `--join`, which is either a peer URL or a client URL."""
        reply = await self._probe((url,))
        if reply.outcome in (ProbeOutcome.UNREACHABLE, ProbeOutcome.TIMED_OUT):
            return await self._with_listed_local_member(await self._join_client.list_members(url))
        return reply

    async def _with_listed_local_member(self, reply: ProbeResult) -> ProbeResult:
        listed = [sorted_peer_urls(each.peerURLs) for each in reply.state.members]
        if listed and self._own_urls not in listed:
            await look_up_hosts(chain(self._own_urls, *listed))
        try:
            if entry := find_invitation(self.local, self._config, reply):
                self._registered_urls[reply.urls] = sorted_peer_urls(entry.peer_urls)
            slot = find_member_by_peer_urls(reply.state.members, self._own_urls)
        except LookupFailedError as error:
            slot = None
            reply = replace(reply, lookup_error=str(error))
        if slot is not None:
            self._registered_urls[reply.urls] = sorted_peer_urls(slot.peerURLs)
        return replace(
            reply,
            listed_local_member=slot,
            ever_listed_local_member=reply.urls in self._registered_urls,
        )

    # The methods below carry out the startup actions.

    async def _rejoin(
        self, replies: Sequence[ProbeResult], target: ProbeResult
    ) -> list[ProbeResult]:
        """Asks the running member `target` for a new member ID. Returns `replies` with the response
        recorded in the probe result of `target`.
        """
        request = pb.RejoinRequest(
            token=self._rejoin_token,
            peer_urls=self._registered_urls.get(target.urls, self._own_urls),
            incarnation=target.state.position.incarnation if self.local.summary.cluster_id else b"",
            is_read_replica=self._config.read_replica or self.local.summary.is_read_replica,
        )
        response = await self._rejoin_client.request(target.urls, request)
        return [
            replace(each, rejoin_response=response) if each is target else each for each in replies
        ]

    async def _add_member(
        self, via: ProbeResult, replies: Sequence[ProbeResult]
    ) -> Join | Wait | Refuse:
        action = await self._join_client.add_member(via, replies, self._own_urls)
        if isinstance(action, Join):
            self._log.info(
                "added to the cluster as a read replica"
                if action.identity.member.isReadReplica
                else "added to the cluster as a learner; it is promoted when it has caught up and "
                "the number of voters becomes odd"
            )
        return action

    def _log_wait(self, wait: Wait, replies: Sequence[ProbeResult]) -> None:
        """Logs why the process waits, when that changes and otherwise every `_LOG_REPEAT_S`."""
        reasons = {",".join(reply.urls): _describe_probe_result(reply) for reply in replies}
        last, at = self._last_logged_wait
        if (wait, reasons) != last or self._loop.time() > at + _LOG_REPEAT_S:
            self._last_logged_wait = (wait, reasons), self._loop.time()
            write = self._log.warn if reasons or wait.needs_attention else self._log.info
            write(wait.reason, reasons=reasons)

    # The methods below serve peers' requests while this process waits to start.

    @asynccontextmanager
    async def _listen_for_peers(self) -> AsyncIterator[None]:
        peers = self._environment.create_peer_transport(
            0,
            self._environment.random.getrandbits(63) or 1,
            lambda _: None,
            lambda _: None,
            NULL_LOGGER,
            peer_urls=self._own_urls,
            on_contact=self._on_contact,
        )

        async def serve_token(_member: int, _body: bytes) -> bytes:
            return self._rejoin_token

        peers.register_rpc_handler(PeerMethod.TOKEN, serve_token, public=True)
        if self.local.data_state is not DataDirState.ACTIVE or self.local.other_voters:
            peers.register_rpc_handler(PeerMethod.PROBE, self._serve_probe, public=True)
            self._passwords.serve(peers)
        try:
            await self._hooks.listen(peers)
            yield
        finally:
            await peers.stop()

    async def _serve_probe(self, _member: int, body: bytes) -> bytes:
        try:
            request = pb.ProbeRequest.FromString(body)
        except DecodeError:
            raise PeerCallError("the request is not a ProbeRequest") from None
        self._on_contact(request.peer_urls)
        disk = self.local.data_state
        summary = self.local.summary
        state = pb.ProcessState(
            # Report unusable (stale, corrupt, superseded or quarantined) data as RETIRED. If it
            # were reported as EMPTY, the peers could take this process for a new member, and
            # bootstrap an empty cluster with it.
            phase=_PHASE_BY_DISK_STATE.get(disk, pb.RETIRED),
            name=self._config.name,
        )
        config = self._config
        is_initial = config.initial_cluster_state == "new" and not self._seeks_cluster
        if disk is DataDirState.EMPTY and is_initial:
            identity = bootstrap_identity(config)
            state.members.extend((identity.member, *identity.other_members))
        if summary.cluster_id:
            state.cluster_id = summary.cluster_id
            state.member_id = summary.member_id
            state.position.CopyFrom(encode_position(summary.position))
            state.relation = summary.compare(decode_position(request.position))
            state.revision = summary.revision
            state.recovery_time_us = summary.recovery_time_us
            state.is_corrupt = disk is DataDirState.CORRUPT
        return sign_response(self._keys, body, state.SerializeToString())


def _with_member_keys(identity: MemberIdentity, replies: Sequence[ProbeResult]) -> MemberIdentity:
    """Adds the keys that the cluster's peers report, so that the joining member takes its first
    snapshot only from a member. The peer that has granted its ID is preferred, then one with a
    leader.
    """

    def rank(reply: ProbeResult) -> tuple[bool, bool]:
        response = reply.rejoin_response
        return response is not None and response.code == pb.GRANTED, reply.state.has_leader

    reporting = [
        reply
        for reply in replies
        if reply.state.member_keys and reply.state.cluster_id == identity.cluster_id
    ]
    if not reporting:
        return identity
    return identity._replace(keys=tuple(max(reporting, key=rank).state.member_keys))


def _describe_probe_result(reply: ProbeResult) -> str:
    """Returns what a peer has replied, for the log."""
    if reply.rejoin_response is not None:
        return reply.rejoin_response.detail or pb.RejoinCode.Name(reply.rejoin_response.code)
    if reply.phase is None:
        return reply.error
    if reply.is_running and not reply.is_trusted:
        return "running, but has not proved that it is a member"
    if reply.is_running and reply.state.is_corrupt:
        return "running with corrupt data"
    return {
        pb.EMPTY: "has no data",
        pb.RESTORED: "was restored from a snapshot",
        pb.RETIRED: "has corrupt, stale or quarantined data",
    }.get(reply.state.phase, "running")
