"""The Pki service, behind `rusd invite`, `rusd join` and `rusd cert`."""

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, TypeVar

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from google.protobuf.message import Message

from rusd.api import errors
from rusd.api.async_handlers import cancel_with_call
from rusd.api.batch import each_request
from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc
from rusd.config import Config
from rusd.extensions.pki.admission import Admission, RetryLaterError
from rusd.extensions.pki.keeper import StateKeeper, StateSync
from rusd.extensions.pki.shared_trust import setting_items
from rusd.maintenance.diagnostics import display_name
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.state import PkiError
from rusd.pki.token import INVITATION_PREFIX
from rusd.runtime.log import Logger
from rusd.runtime.shell import quote_word
from rusd.runtime.tasks import BackgroundTasks
from rusd.server.extension import Node, ReplicatedState
from rusd.wire.grpc import Code, Status
from rusd.wire.service import UnaryCall, UnaryClient

_Request = TypeVar("_Request", bound=Message)
_MAX_RECORDS: Final = 4000
"""With more, the state might not fit into one peer RPC."""
_MAX_NAME_BYTES: Final = 64
"""The longest common name (RFC 5280, appendix A)."""


class PkiService:
    """Implements `rusdpki.Pki`. `rusd.pki.token` describes the protocol of Join."""

    def __init__(
        self,
        config: Config,
        keeper: StateKeeper,
        sync: StateSync,
        state: ReplicatedState,
        node: Node,
        outdated_clients: Callable[[], Iterable[str]],
        log: Logger,
    ) -> None:
        self._url = config.advertise_client_urls[0].text
        self._keeper = keeper
        self._time = keeper.time
        self._admission = Admission(node.membership_changer, state.membership, node.peers)
        self._join_lock = asyncio.Lock()
        self._sync = sync
        self._state = state
        self._membership = state.membership
        self._auth_store = state.auth_store
        self._node = node
        self._outdated_clients = outdated_clients
        self._log = log
        self._tasks = BackgroundTasks()

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs. They have no HTTP routes."""
        return [
            self._rpc("Issue", pb.IssueRequest, self._issue),
            self._rpc("Join", pb.JoinRequest, self._join, Access.PER_REQUEST),
            self._rpc("List", pb.ListRequest, self._list, audit=Audit.DENIALS),
            self._rpc("Revoke", pb.RevokeRequest, self._revoke),
            self._rpc("Rotate", pb.RotateRequest, self._rotate),
        ]

    def stop(self) -> None:
        """Cancels the calls in progress."""
        for task in self._tasks:
            task.cancel()

    def _rpc(
        self,
        name: str,
        request_type: type[_Request],
        serve: Callable[[str, _Request], Awaitable[Message]],
        access: Access = Access.ROOT,
        audit: Audit = Audit.ALL,
    ) -> Rpc:
        """Declares an RPC. `serve` gets the common name of the caller's certificate."""

        async def respond(client: UnaryClient, tag: int, caller: str, request: _Request) -> None:
            try:
                body = (await serve(caller, request)).SerializeToString()
            except RetryLaterError as error:
                client.fail(tag, Status(Code.ABORTED, f"rusd: {error}"))
            except PkiError as error:
                client.fail(tag, Status(Code.FAILED_PRECONDITION, f"rusd: {error}"))
            except Exception as error:
                self._log.error("a call failed", method=name, error=error)
                client.fail(tag, Status(Code.INTERNAL, "internal error"))
            else:
                client.reply(tag, self._node.headers.encode(0, body))

        def handle(call: UnaryCall, request: _Request) -> None:
            client, tag, _, _ = call
            caller = client.common_name or ""
            # Safety: `auth disable` gives every client the keyspace, but must not give it the CAs.
            if access is Access.ROOT and not self._auth_store.enabled and caller != pki.ROOT_USER:
                client.fail(tag, errors.PERMISSION_DENIED)
                return
            cancel_with_call(self._tasks.start(respond(client, tag, caller, request)), client, tag)

        handler = each_request(request_type.FromString, handle)
        return Rpc(f"/rusdpki.Pki/{name}", handler, access, audit)

    async def _issue(self, _caller: str, request: pb.IssueRequest) -> pb.IssueResponse:
        key = _parse_public_key(request.public_key)
        name, holder = self._subject(request)
        hosts = request.hosts if request.kind == pb.Record.MEMBER else []
        await self._confirm_quorum()
        now = self._time()
        response = pb.IssueResponse(endpoints=self._endpoints())

        def issue(state: pb.State) -> pb.State:
            if len(state.records) >= _MAX_RECORDS:
                raise PkiError(
                    f"the CA has issued {_MAX_RECORDS} certificates that are valid or revoked, "
                    "which is the limit: `rusd cert rotate-ca` forgets the revoked ones"
                )
            try:
                leaf = pki.sign(state, "client", key, name, request.lifetime_s, hosts, now=now)
            except ValueError as error:
                raise PkiError(f"cannot issue this certificate: {error}") from None
            response.record.CopyFrom(pki.record_of(leaf, request.kind, holder))
            response.certificate = pki.chain(state, "client", leaf)
            # A client gets only the CA that signs, so it needs no second update after a rotation.
            response.ca = pki.trusted(state, "client")[-1].certificate
            if hosts:
                lifetime_s = request.lifetime_s
                # With one serial number, revoking the record revokes both certificates.
                serial = leaf.serial_number
                peer_name = pki.PEER_COMMON_NAME
                peer = pki.sign(state, "peer", key, peer_name, lifetime_s, hosts, serial, now)
                response.peer_certificate = pki.chain(state, "peer", peer)
                response.ca = "".join(each.certificate for each in pki.trusted(state, "client"))
                response.peer_ca = "".join(each.certificate for each in pki.trusted(state, "peer"))
            return pki.with_records(state, response.record)

        await self._keeper.change(issue)
        self._log.info("issued a certificate", user=name, serial=response.record.serial)
        await self._sync.with_all()
        return response

    def _subject(self, request: pb.IssueRequest) -> tuple[str, str]:
        """Returns the `user` and the `holder` of a new record. Raises PkiError."""
        name = request.name
        if not request.lifetime_s:
            raise PkiError("the lifetime must be at least a second")
        if request.kind == pb.Record.INVITATION:
            return INVITATION_PREFIX + secrets.token_hex(8), self._url
        # Safety: a certificate with the name of an invitation could redeem it.
        if not 0 < len(name.encode()) <= _MAX_NAME_BYTES or name.startswith(INVITATION_PREFIX):
            raise PkiError(
                f"a name must have 1 to {_MAX_NAME_BYTES} bytes, and not begin with "
                f'"{INVITATION_PREFIX}"'
            )
        if request.kind == pb.Record.USER:
            return name, ""
        if request.kind == pb.Record.MEMBER and request.hosts:
            return pki.ROOT_USER, name
        raise PkiError("only a user, an invitation, or a member with hosts gets a certificate")

    async def _join(self, caller: str, request: pb.JoinRequest) -> pb.JoinResponse:
        attempt = hashlib.sha256(request.attempt).hexdigest()

        def find_invitation(state: pb.State) -> pb.Record:
            record = next((x for x in state.records if x.user == caller), pb.Record())
            # Safety: only the inviting member redeems a token, or two members could each do so.
            if record.kind != pb.Record.INVITATION or record.holder != self._url:
                raise PkiError("this member knows no such token, or it has expired")
            # Safety: a token works once. Only the machine that has used it may repeat its call.
            if not pki.is_valid(record, self._time()) or record.redeemed_by not in ("", attempt):
                raise PkiError("the token has already been used, or has expired or been revoked")
            return record

        def redeem(state: pb.State) -> pb.State:
            serial = find_invitation(state).serial
            return pki.with_records(state, pb.Record(serial=serial, redeemed_by=attempt))

        # Any client can call this method, so others are turned away before they wait for the lock.
        if not caller.startswith(INVITATION_PREFIX) or not request.attempt:
            raise PkiError("joining needs a token from `rusd invite`")
        async with self._join_lock:
            is_repeated = bool(find_invitation(self._keeper.state).redeemed_by)
            await self._confirm_quorum()
            response = await self._admission.admit(
                request, lambda: self._keeper.change(redeem), is_repeated=is_repeated
            )
        if response.is_admitted:
            self._log.info(
                "a machine has redeemed an invitation, and has received the CAs' keys",
                invitation=caller,
                name=response.name,
                peer_url=request.peer_url,
            )
            response.state.CopyFrom(self._keeper.state)
        return response

    async def _confirm_quorum(self) -> None:
        """Waits until this member's list of members is current. Raises RetryLaterError."""
        try:
            await self._node.read_index.confirm()
        except UNCONFIRMED_READ_ERRORS:
            raise RetryLaterError(
                "the cluster has no quorum, and grants no access without one: start its members"
            ) from None

    def _endpoints(self) -> list[str]:
        """Returns the URLs for clients. A learner is left out, because it rejects their calls."""
        voters = {url for each in self._membership.voters for url in each.clientURLs}
        return setting_items(self._state, "endpoints") or sorted(voters)

    async def _list(self, _caller: str, _request: pb.ListRequest) -> pb.ListResponse:
        await self._sync.with_all()
        state = self._keeper.state
        return pb.ListResponse(
            records=[each for each in state.records if not pki.has_expired(each, self._time())],
            issuers=pki.issuer_names(state),
            generation=state.generations[-1].number,
        )

    async def _revoke(self, _caller: str, request: pb.RevokeRequest) -> pb.RevokeResponse:
        def revoke(state: pb.State) -> pb.State:
            if unknown := set(request.serials) - {each.serial for each in state.records}:
                raise PkiError(f"no certificate has the serial number {min(unknown)}")
            revoked = [pb.Record(serial=each, is_revoked=True) for each in request.serials]
            return pki.with_records(state, *revoked)

        await self._sync.with_all()
        await self._keeper.change(revoke)
        self._log.info("revoked certificates", serials=list(request.serials))
        responses = await self._sync.with_all()
        return pb.RevokeResponse(
            unconfirmed=[self._name_of(id_) for id_, each in responses.items() if each is None]
        )

    def _name_of(self, member: int) -> str:
        known = self._membership.members.get(member)
        return f"{member:x}" if known is None else display_name(known)

    async def _rotate(self, _caller: str, request: pb.RotateRequest) -> pb.RotateResponse:
        def begin(state: pb.State) -> pb.State:
            is_next = request.generation == state.generations[-1].number + 1
            is_rotating = len(pki.trusted(state, "client")) > 1
            is_due = is_next and not is_rotating
            return pki.with_new_generation(state, self._time()) if is_due else state

        await self._sync.with_all()
        await self._keeper.change(begin)
        confirmed = self._keeper.state.generations
        responses = await self._sync.with_all()
        obstacles: list[str] = []

        def finish(state: pb.State) -> pb.State:
            if len(pki.trusted(state, "client")) == 1:
                return state
            obstacles.extend(self._obstacles(state, responses))
            if list(state.generations) != list(confirmed):
                obstacles.append("another member has changed the CAs at the same time")
            # Safety: a member or client that still depends on a retired CA is locked out.
            return state if obstacles else pki.with_previous_retired(state)

        await self._keeper.change(finish)
        if not obstacles:
            await self._sync.with_all()
        return pb.RotateResponse(obstacles=obstacles)

    def _obstacles(
        self, state: pb.State, responses: dict[int, pb.SyncResponse | None]
    ) -> Iterator[str]:
        """Yields what still depends on the previous CAs, with a remedy."""
        local = self._membership.local_id
        # Safety: without a leader, this member's list of members may be out of date.
        if not self._node.replica.leader:
            yield "the cluster has no leader: start its members"
        responses = {**responses, local: pb.SyncResponse(outdated_clients=self._outdated_clients())}
        for member in self._membership.members:
            name = self._name_of(member)
            if (response := responses.get(member)) is None:
                yield (
                    f"the member {name} has not confirmed the new CAs: start it. If it is lost, or "
                    "was not set up by `rusd join`, remove it"
                )
                continue
            for user in response.outdated_clients:
                yield (
                    f"{user or 'a client'} is connected to {name} through the previous CA: give it "
                    "a new certificate if it has none, and restart it"
                )
        signing = pki.issuer_names(state)[-1]
        valid = [each for each in state.records if pki.is_valid(each, self._time())]
        renewed = {x.user for x in valid if x.kind == pb.Record.USER and x.issuer == signing}
        for record in valid:
            if record.issuer == signing:
                continue
            revoke = f"`rusd cert revoke {record.serial[: pki.SHORT_SERIAL_DIGITS]}`"
            if record.kind == pb.Record.INVITATION:
                yield f"a token is still open: use it, or run {revoke}"
            elif record.kind == pb.Record.USER and record.user not in renewed:
                is_kubernetes = record.user == pki.KUBERNETES_USER
                issue = "kubeadm" if is_kubernetes else f"issue {quote_word(record.user)}"
                yield (
                    f"{record.user} has no certificate from the new CA: run `rusd cert {issue}` "
                    f"and install its files, or run {revoke}"
                )


def _parse_public_key(pem: str) -> ec.EllipticCurvePublicKey:
    try:
        key = load_pem_public_key(pem.encode())
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise PkiError("the public key must be a P-256 key in PEM format")
    return key
