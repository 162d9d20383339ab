"""The client API calls (MemberList, MemberAdd) with which a process that is started with `--join`
adds itself to a running cluster.

A member is added through the client API, because that checks permissions. Any host can reach a peer
port without TLS.
"""

import asyncio
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from rusd.client.errors import StatusError
from rusd.client.options import Options
from rusd.config import Config
from rusd.config.url import Url, parse_url
from rusd.membership.credentials import add_joining_key, join_login
from rusd.membership.login import AUTH_ERROR_CODES, NotRusdError, log_in_to_rusd
from rusd.membership.probe import (
    PROBE_TIMEOUT_S,
    PeerUrls,
    ProbeOutcome,
    ProbeResult,
    result_from_member_list,
    sorted_peer_urls,
)
from rusd.membership.reconfiguration import ADD_READ_REPLICA_METHOD, JOIN_METADATA_KEY
from rusd.membership.rules.actions import Join, Refuse, Wait
from rusd.membership.rules.slots import identity_from_member_list
from rusd.node.environment import Environment
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.overview_pb2 import AddReadReplicaRequest
from rusd.tls.trust import http_connection

if TYPE_CHECKING:
    from concurrent.futures import Executor

    from rusd.client.connection import SingleConnection

T = TypeVar("T")

_CALL_TIMEOUT_S: Final = 10.0
_MEMBER_LIST_METHOD: Final = "/etcdserverpb.Cluster/MemberList"
_MEMBER_ADD_METHOD: Final = "/etcdserverpb.Cluster/MemberAdd"


class _JoinRejectedError(Exception):
    """The server named by `--join` is not rusd, or has rejected this process's credentials. A retry
    will not help.
    """


class JoinClient:
    """Lists the members of the cluster to join, and adds this member to it."""

    def __init__(self, config: Config, environment: Environment, public_key: bytes) -> None:
        """`public_key` is the key with which the member is to run."""
        self._public_key = public_key
        self._config = config
        self._environment = environment

    async def list_members(self, client_url: str) -> ProbeResult:
        """Calls MemberList at the client URL `client_url`, and returns the members as a
        `ProbeResult`. A failed call is reported in the result's `outcome` and `error`.
        """
        url = parse_url(client_url)
        try:
            try:
                request = rpc.MemberListRequest(linearizable=True)
                body = await self._call(url, _MEMBER_LIST_METHOD, request)
                return result_from_member_list(
                    (client_url,), rpc.MemberListResponse.FromString(body)
                )
            except (StatusError, OSError, DecodeError) as error:
                is_open = not isinstance(error, ConnectionRefusedError)
                if is_open and await self._run_blocking(partial(self._is_etcd_peer_url, url)):
                    raise _not_rusd_error(url) from None
                return ProbeResult(
                    (client_url,), ProbeOutcome.UNREACHABLE, error=_describe_error(error)
                )
        except _JoinRejectedError as error:
            return ProbeResult((client_url,), ProbeOutcome.REJECTED, error=str(error))

    async def add_member(
        self, via: ProbeResult, replies: Sequence[ProbeResult], peer_urls: PeerUrls
    ) -> Join | Wait | Refuse:
        """Adds this process as a learner or a read replica, with `peer_urls`, to the cluster of the
        probed peer `via`.

        Returns the next startup action: `Join` on success, `Wait` if a retry may succeed, and
        otherwise `Refuse`.
        """
        given = {url.text for url in self._config.join}
        urls = [each.urls[0] for each in replies if each.outcome is ProbeOutcome.LISTED]
        urls = [url for url in urls if url in given]
        urls += [url for each in via.state.members if not each.isLearner for url in each.clientURLs]
        method, request = (
            (ADD_READ_REPLICA_METHOD, AddReadReplicaRequest(peerURLs=peer_urls))
            if self._config.read_replica
            else (_MEMBER_ADD_METHOD, rpc.MemberAddRequest(peerURLs=peer_urls, isLearner=True))
        )
        add_joining_key(request, self._public_key)
        reason = "no member has client URLs"
        for url in dict.fromkeys(urls):
            try:
                added = rpc.MemberAddResponse.FromString(
                    await self._call(parse_url(url), method, request)
                )
            except _JoinRejectedError as error:
                return Refuse(str(error))
            except (OSError, DecodeError, ValueError) as error:
                reason = f"{url}: {_describe_error(error)}"
                continue
            except StatusError as error:
                reason = "; ".join((error.details, *_unreachable_member_advice(via, replies)))
                break
            members = rpc.MemberListResponse(header=added.header, members=added.members)
            if (identity := identity_from_member_list(members, peer_urls)) is not None:
                return Join(identity)
        return Wait(f"cannot join yet: {reason}")

    @cached_property
    def _thread(self) -> "Executor":
        return self._environment.create_executor(1, "join")

    async def _run_blocking(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    async def _call(self, url: Url, method: str, request: Message) -> bytes:
        """Calls a gRPC method, by path. Raises OSError, StatusError and _JoinRejectedError."""
        try:
            return await self._run_blocking(partial(self._call_blocking, url, method, request))
        except NotRusdError:
            raise _not_rusd_error(url) from None
        except StatusError as error:
            if error.code not in AUTH_ERROR_CODES:
                raise
            raise _JoinRejectedError(
                f"--join={url}: {error.details}. With authentication, joining needs the "
                "root role: use --join-credentials-file, or ETCDCTL_USER and ETCDCTL_PASSWORD"
            ) from None

    def _call_blocking(self, url: Url, method: str, request: Message) -> bytes:
        """Connects to `url`, authenticates, calls a gRPC method, and returns the serialized
        response.

        Raises NotRusdError, without sending the request, if the server is not rusd.
        """
        message = request.SerializeToString()
        connection: SingleConnection = self._environment.connect_client(self._client_options(url))
        with closing(connection):
            token = log_in_to_rusd(connection, *join_login(self._config))
            metadata = (*token, (JOIN_METADATA_KEY.decode(), "true"))
            return connection.call(method, message, _CALL_TIMEOUT_S, metadata)

    def _is_etcd_peer_url(self, url: Url) -> bool:
        """Returns whether `url` serves etcd's HTTP peer API, which rusd does not have. Does
        blocking I/O.
        """
        from http.client import HTTPException

        config = self._config
        try:
            # The server's certificate is not verified, because it may be self-signed
            # (--peer-auto-tls). At worst, a forged response makes this process exit with an error
            # instead of retrying the join.
            connection = http_connection(
                url, PROBE_TIMEOUT_S, "", config.peer_cert_file, config.peer_key_file, verify=False
            )
            with closing(connection):
                connection.request("GET", "/members")
                with connection.getresponse() as response:
                    return "X-Etcd-Cluster-ID" in response.headers
        except (OSError, HTTPException):
            return False

    def _client_options(self, url: Url) -> Options:
        """Returns client options with this member's certificate and CAs: those of its client port,
        or else those of its peer port. ETCDCTL_CACERT names the CA of a client port that does not
        verify clients, and so has no --trusted-ca-file.
        """
        config = self._config
        host = f"[{url.host}]" if ":" in url.host else url.host
        return Options(
            endpoints=(f"{'https' if url.is_secure else 'http'}://{host}:{url.port}",),
            cacert=config.trusted_ca_file
            or os.environ.get("ETCDCTL_CACERT")
            or config.peer_trusted_ca_file,
            cert=config.cert_file or config.peer_cert_file,
            key=config.key_file if config.cert_file else config.peer_key_file,
            dial_timeout=_CALL_TIMEOUT_S,
        )


def _not_rusd_error(url: Url) -> _JoinRejectedError:
    return _JoinRejectedError(
        f"--join={url}: this server is etcd, or another program that is not rusd. rusd cannot join "
        "an etcd cluster, because their peer protocols differ. The cluster was not changed. To "
        "migrate from etcd, see docs/migration/with-snapshot.md"
    )


def _describe_error(error: Exception) -> str:
    return error.details if isinstance(error, StatusError) else str(error) or "timeout"


def _unreachable_member_advice(via: ProbeResult, replies: Sequence[ProbeResult]) -> Iterator[str]:
    """Yields a line of advice for each member that the peer `via` lists and that did not respond to
    its probe. Unreachable members can make MemberAdd fail.
    """
    silent = {reply.urls for reply in replies if reply.phase is None}
    for member in via.state.members:
        if sorted_peer_urls(member.peerURLs) in silent:
            urls = ",".join(member.peerURLs)
            yield f"{urls} does not respond: start it, or `rusd ctl member remove {member.ID:x}`"
