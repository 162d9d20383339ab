"""Unary gRPC calls with deadlines, for tests in which a member may not respond."""

from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.support.members import Cluster, Member, wait_for
from tests.support.methods import UNARY_METHODS

REQUEST_TIMEOUT_S = 30.0
"""The timeout of a request that must succeed."""
ATTEMPT_TIMEOUT_S = 3.0
"""The timeout of a request that may get no response."""
CONVERGENCE_TIMEOUT_S = 60.0

M = TypeVar("M", bound=Message)


class MemberChannel:
    """A gRPC channel to one member."""

    def __init__(self, member: Member) -> None:
        """Creates the channel, which connects on the first call."""
        self.member = member
        self.channel = member.channel()

    def call(
        self, request: Message, response_type: type[M], seconds: float = REQUEST_TIMEOUT_S
    ) -> M:
        """Sends a request and returns its response. Raises grpc.RpcError."""
        response = UNARY_METHODS[type(request)].bind(self.channel)(request, timeout=seconds)
        assert isinstance(response, response_type)
        return response

    def close(self) -> None:
        self.channel.close()


def call_member(
    member: Member, request: Message, response_type: type[M], seconds: float = REQUEST_TIMEOUT_S
) -> M:
    """Sends one request to a member on a new channel. Raises grpc.RpcError."""
    connection = MemberChannel(member)
    try:
        return connection.call(request, response_type, seconds)
    finally:
        connection.close()


def call_any_member(
    cluster: Cluster, request: Message, response_type: type[M], seconds: float
) -> M:
    """Retries a request on the running members until one responds. Raises TimeoutError.

    Use it only for requests that may safely be executed more than once.
    """
    found: list[M] = []
    errors: list[str] = []

    def has_response() -> bool:
        for member in cluster.running:
            try:
                found.append(call_member(member, request, response_type, ATTEMPT_TIMEOUT_S))
            except grpc.RpcError as error:
                errors.append(f"{member.name}: {error.code().name} {error.details()}")
            else:
                return True
        return False

    try:
        wait_for(has_response, seconds, type(request).__name__)
    except TimeoutError as error:
        raise TimeoutError(f"{error}; {errors[-3:]}") from None
    return found[0]


def prefix_range(prefix: bytes) -> dict[str, Any]:
    """Returns the fields `key` and `range_end` that select a prefix."""
    return {"key": prefix, "range_end": prefix[:-1] + bytes([prefix[-1] + 1])}


def status(member: Member) -> rpc.StatusResponse:
    return call_member(member, rpc.StatusRequest(), rpc.StatusResponse)


def wait_promoted(member: Member) -> None:
    """Waits until a member has applied its own promotion. Until then it rejects most requests."""
    wait_for(lambda: not status(member).isLearner, CONVERGENCE_TIMEOUT_S, "the promotion")


def enable_auth(member: Member) -> None:
    """Creates the user root, for certificate authentication, and enables auth."""
    with member.channel() as channel:
        for request in (
            rpc.AuthUserAddRequest(name="root", options={"no_password": True}),
            rpc.AuthUserGrantRoleRequest(user="root", role="root"),
            rpc.AuthEnableRequest(),
        ):
            UNARY_METHODS[type(request)].bind(channel)(request, timeout=10)


def wait_hashes_agree(cluster: Cluster) -> tuple[int, int]:
    """Waits until all members respond, and asserts that their HashKV at the latest revision agrees.

    Returns the revision and the hash.
    """
    revision = call_any_member(
        cluster, rpc.RangeRequest(key=b"newest"), rpc.RangeResponse, CONVERGENCE_TIMEOUT_S
    ).header.revision
    hashes: dict[str, int] = {}

    def all_hashed() -> bool:
        for member in cluster.members:
            if member.name not in hashes:
                try:
                    response = hash_kv(member, revision)
                except grpc.RpcError:  # the member is behind, or has just started
                    return False
                hashes[member.name] = response.hash
        return True

    wait_for(
        all_hashed,
        CONVERGENCE_TIMEOUT_S,
        f"the hashes of all members at {revision}; there are {hashes}",
    )
    assert len(set(hashes.values())) == 1, f"hashes at revision {revision} differ: {hashes}"
    return revision, hashes.popitem()[1]


def hash_kv(member: Member, revision: int = 0) -> rpc.HashKVResponse:
    """Returns a member's HashKV at a revision; 0 means the current one."""
    return call_member(
        member, rpc.HashKVRequest(revision=revision), rpc.HashKVResponse, CONVERGENCE_TIMEOUT_S
    )
