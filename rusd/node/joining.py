"""Joins a cluster that runs: `--join` has client or peer URLs of some of its members. The process
is added through the client API, and gets a vote later (`rusd.upkeep.replacement`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import TYPE_CHECKING, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from rusd.config import Config
from rusd.config.url import Url, parse_url
from rusd.log import Logger
from rusd.node.bootstrap import Identity, place_in, refuse_bootstrapped
from rusd.node.errors import BootstrapError
from rusd.node.newcomer import Newcomer
from rusd.node.reconfiguration import JOINS
from rusd.pb import rpc_pb2 as rpc
from rusd.peers.errors import PeerCallError, PeerUnreachableError, RefusedError
from rusd.peers.protocol import Method
from rusd.wire.client import CallError, connected, trust
from rusd.wire.grpc import Code

_PATIENCE: Final = 10.0
_PATIENCE_OF_PEERS: Final = 2.0
_PAUSE: Final = 1.0
_AGAIN: Final = 30.0
"""Seconds after which the same reasons are logged again."""
_REFUSALS: Final = (Code.UNAUTHENTICATED, Code.PERMISSION_DENIED, Code.INVALID_ARGUMENT)
"""Codes of errors that another attempt does not mend."""
_RUSD_ONLY_METHOD: Final = "/rusd.Insight/RevisionAt"
"""A cheap read that every rusd release implements and etcd does not."""

if TYPE_CHECKING:
    from ssl import SSLContext

R = TypeVar("R", bound=Message)


class Joining:
    def __init__(
        self, config: Config, ask: Callable[..., Awaitable[bytes]], newcomer: Newcomer, log: Logger
    ) -> None:
        """`ask` is `rusd.peers.asking.ask`."""
        self._config, self._ask, self._newcomer, self._log = config, ask, newcomer, log
        self._own = [url.text for url in config.initial_advertise_peer_urls]

    async def identify(self) -> Identity:
        """Tries until the cluster has a place. Raises BootstrapError when it refuses one, or
        when it is not a rusd cluster.
        """
        logged: dict[str, str] = {}
        loop, again = asyncio.get_running_loop(), 0.0
        while True:
            reasons: dict[str, str] = {}
            for url in self._config.join:
                try:
                    identity = await self._try(url)
                    if identity is not None:
                        return identity
                except CallError as error:
                    reasons[str(url)] = error.status.message
                    if error.status.code in _REFUSALS:
                        raise BootstrapError(f"--join={url}: {error.status.message}") from None
                except (OSError, DecodeError) as error:
                    reasons[str(url)] = str(error) or "no answer in time"
            if reasons != logged or loop.time() > again:
                logged, again = reasons, loop.time() + _AGAIN
                self._log.warn("cannot join yet; trying again", answers=reasons)
            await asyncio.sleep(_PAUSE)

    async def _try(self, url: Url) -> Identity | None:
        running, clients = await self._members(url)
        place = place_in(running, self._own)
        if place is None:
            request = rpc.MemberAddRequest(peerURLs=self._own, isLearner=True)
            try:
                added = await self._call(clients, "MemberAdd", request, rpc.MemberAddResponse)
            except CallError as error:
                code, text = error.status
                if code != Code.UNAVAILABLE:
                    raise
                silent = await asyncio.gather(*map(self._silence, running.members))
                raise CallError(code, "; ".join(filter(None, (text, *silent)))) from None
            self._log.info(
                "added to the cluster as a learner; it gets a vote when it has caught up and the "
                "number of voters becomes odd"
            )
            running = rpc.MemberListResponse(header=added.header, members=added.members)
            return place_in(running, self._own)
        if not self._config.auto_rejoin:
            refuse_bootstrapped(place.member)
            return place
        # It was added before, and may have lost its data since.
        found = await self._newcomer.take_place(running, self._own)
        return None if found is None else place_in(found, self._own)

    async def _silence(self, member: rpc.Member) -> str:
        """What to do about a member that does not answer: with too many of those, none is added."""
        try:
            await self._ask(member.peerURLs, Method.MEMBERS, b"", _PATIENCE_OF_PEERS)
        except (PeerUnreachableError, TimeoutError):
            urls = ",".join(member.peerURLs)
            return f"{urls} does not answer: start it, or `etcdctl member remove {member.ID:x}`"
        except (PeerCallError, RefusedError):
            pass
        return ""

    async def _members(self, url: Url) -> tuple[rpc.MemberListResponse, Sequence[Url]]:
        """The cluster's members, and URLs that take clients' calls."""
        try:
            answer = await self._ask([url.text], Method.MEMBERS, b"", _PATIENCE_OF_PEERS)
        except (PeerCallError, PeerUnreachableError, RefusedError, TimeoutError):
            request = rpc.MemberListRequest(linearizable=True)
            try:
                return await self._call([url], "MemberList", request, rpc.MemberListResponse), [url]
            except (CallError, OSError):
                if await asyncio.to_thread(self._is_etcd_peer_url, url):
                    raise _not_rusd_error(url) from None
                raise
        running = rpc.MemberListResponse.FromString(answer)
        voters = [each for each in running.members if not each.isLearner]
        return running, [parse_url(text) for each in voters for text in each.clientURLs]

    async def _call(self, urls: Sequence[Url], method: str, request: Message, kind: type[R]) -> R:
        """Calls the first of the URLs that can be reached. Raises OSError and CallError."""
        failure: OSError = ConnectionError("no member has client URLs")
        for url in urls:
            try:
                answer = await asyncio.to_thread(self._call_one, url, method, request)
                return kind.FromString(answer)
            except OSError as error:
                failure = ConnectionError(f"{url}: {error.strerror or error}")
        raise failure

    def _call_one(self, url: Url, method: str, request: Message) -> bytes:
        """Blocks. Raises BootstrapError, without sending the request, if the server is not rusd."""
        path, message = f"/etcdserverpb.Cluster/{method}", request.SerializeToString()
        context = self._context() if url.is_secure else None
        with closing(connected(url.host, url.port, context, _PATIENCE)) as connection:
            # etcd would accept MemberAdd and keep a learner that can never start. The check uses
            # the request's own connection, because a load balancer may have both kinds behind it.
            try:
                connection.call(_RUSD_ONLY_METHOD, b"", _PATIENCE)
            except CallError as error:
                if error.status.code == Code.UNIMPLEMENTED:
                    raise _not_rusd_error(url) from None
                raise
            return connection.call(path, message, _PATIENCE, [(JOINS.decode(), "true")])

    def _is_etcd_peer_url(self, url: Url) -> bool:
        """Returns whether `url` serves etcd's HTTP peer API, which rusd does not have. Blocks."""
        config = self._config
        try:
            if url.is_secure:
                # Unverified, as with --peer-auto-tls: the response only selects an error message.
                context = trust("", config.peer_cert_file, config.peer_key_file, verify=False)
                context.set_alpn_protocols(["http/1.1"])
                connection: HTTPConnection = HTTPSConnection(
                    url.host, url.port, timeout=_PATIENCE_OF_PEERS, context=context
                )
            else:
                connection = HTTPConnection(url.host, url.port, timeout=_PATIENCE_OF_PEERS)
            with closing(connection):
                connection.request("GET", "/members")
                with connection.getresponse() as response:
                    return "X-Etcd-Cluster-ID" in response.headers
        except (OSError, HTTPException):
            return False

    def _context(self) -> "SSLContext":
        """This member's certificate and authorities, for its clients or else for other members."""
        config = self._config
        authority = config.trusted_ca_file or config.peer_trusted_ca_file
        if config.cert_file:
            return trust(authority, config.cert_file, config.key_file)
        return trust(authority, config.peer_cert_file, config.peer_key_file)


def _not_rusd_error(url: Url) -> BootstrapError:
    return BootstrapError(
        f"--join={url}: this server is etcd, or another program that is not rusd. rusd cannot join "
        "an etcd cluster, because their peer protocols differ. The cluster was not changed. To "
        "migrate from etcd, see docs/migrate.md"
    )
