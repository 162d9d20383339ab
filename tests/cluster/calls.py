"""Unary gRPC calls with deadlines, for tests in which a member may not respond."""

from typing import TypeVar

import grpc
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.members import Cluster, Member, wait_for
from tests.methods import UNARY

SECONDS = 3.0
"""The default timeout of a request."""
AGREE_SECONDS = 60.0

M = TypeVar("M", bound=Message)


class Connection:
    """A gRPC channel to one member."""

    def __init__(self, member: Member) -> None:
        """Creates the channel, which connects on the first call."""
        self.member = member
        self.channel = member.channel()

    def ask(self, request: Message, answer: type[M], seconds: float = SECONDS) -> M:
        """Sends a request and returns its response. Raises grpc.RpcError."""
        response = UNARY[type(request)].on(self.channel)(request, timeout=seconds)
        assert isinstance(response, answer)
        return response

    def close(self) -> None:
        self.channel.close()


def ask(member: Member, request: Message, answer: type[M], seconds: float = SECONDS) -> M:
    """Sends one request to a member on a new channel. Raises grpc.RpcError."""
    connection = Connection(member)
    try:
        return connection.ask(request, answer, seconds)
    finally:
        connection.close()


def ask_until(cluster: Cluster, request: Message, answer: type[M], seconds: float) -> M:
    """Retries a request on the running members until one responds. Raises TimeoutError.

    Use it only for requests that may safely be executed more than once.
    """
    found: list[M] = []
    errors: list[str] = []

    def answered() -> bool:
        for member in cluster.running:
            try:
                found.append(ask(member, request, answer))
            except grpc.RpcError as error:
                errors.append(f"{member.name}: {error.code().name} {error.details()}")
            else:
                return True
        return False

    try:
        wait_for(answered, seconds, type(request).__name__)
    except TimeoutError as error:
        raise TimeoutError(f"{error}; {errors[-3:]}") from None
    return found[0]


def status(member: Member) -> rpc.StatusResponse:
    return ask(member, rpc.StatusRequest(), rpc.StatusResponse)


def turn_auth_on(member: Member) -> None:
    """Creates the user root, for certificate authentication, and enables auth."""
    with member.channel() as channel:
        for request in (
            rpc.AuthUserAddRequest(name="root", options={"no_password": True}),
            rpc.AuthUserGrantRoleRequest(user="root", role="root"),
            rpc.AuthEnableRequest(),
        ):
            UNARY[type(request)].on(channel)(request, timeout=10)


def await_agreement(cluster: Cluster) -> tuple[int, int]:
    """Waits until all members respond, and asserts that their HashKV at the latest revision agrees.

    Returns the revision and the hash.
    """
    revision = ask_until(
        cluster, rpc.RangeRequest(key=b"newest"), rpc.RangeResponse, AGREE_SECONDS
    ).header.revision
    hashes: dict[str, int] = {}

    def hashed() -> bool:
        for member in cluster.members:
            if member.name not in hashes:
                try:
                    answer = hash_kv(member, revision)
                except grpc.RpcError:  # the member is behind, or has just started
                    return False
                hashes[member.name] = answer.hash
        return True

    wait_for(hashed, AGREE_SECONDS, f"the hashes of all members at {revision}; there are {hashes}")
    assert len(set(hashes.values())) == 1, f"hashes at revision {revision} differ: {hashes}"
    return revision, hashes.popitem()[1]


def hash_kv(member: Member, revision: int = 0) -> rpc.HashKVResponse:
    """Returns a member's HashKV at a revision; 0 means the current one."""
    return ask(member, rpc.HashKVRequest(revision=revision), rpc.HashKVResponse, AGREE_SECONDS)
