"""The Pki service, behind `rusd invite`, `rusd join` and `rusd cert`.

Only a caller with root's certificate gets a grant. The JSON gateway ignores certificates, because
a browser presents its own for other sites' requests too, and a proxy for all its clients. So the
console needs two credentials to call Issue: the certificate that `rusd cert console` has issued to
an administrator, and that user's token. No method that returns the CAs' keys has an HTTP route.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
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
from rusd.extensions.pki.admission import Admission
from rusd.extensions.pki.holders import HolderTracker
from rusd.extensions.pki.keeper import StateKeeper
from rusd.extensions.pki.rotation import Rotation
from rusd.extensions.pki.shared_trust import setting_items
from rusd.extensions.pki.sync import LedgerSync, RetryLaterError
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.directory import STANDBY_FILES
from rusd.pki.recovery_key import check_public_key
from rusd.pki.state import PkiError
from rusd.pki.token import INVITATION_PREFIX
from rusd.runtime.log import Logger
from rusd.runtime.tasks import BackgroundTasks
from rusd.server.extension import Node, ReplicatedState
from rusd.wire.grpc import Code, Status
from rusd.wire.service import UnaryCall, UnaryClient

_Request = TypeVar("_Request", bound=Message)
_MAX_RECORDS: Final = 50_000
"""The most certificates that one CA issues. Their records are kept for as long as it is trusted."""
_MAX_RECORDS_BEFORE_UPGRADE: Final = 4000
"""Version 0.4.0 needs all records to fit into one peer RPC."""
_ROOT_CERTIFICATE_NEEDED: Final = Status(
    Code.PERMISSION_DENIED,
    "rusd: permission denied: this needs a certificate of the user root from the cluster's own CA, "
    "such as that of a machine's context or of `rusd context export`",
)
_CONSOLE_CERTIFICATE_NEEDED: Final = Status(
    Code.PERMISSION_DENIED,
    "rusd: permission denied: the browser needs the certificate that `rusd cert console` issues "
    "for the user who is logged in",
)


class PkiService:
    """Implements `rusdpki.Pki`. `rusd.pki.token` describes the protocol of Join."""

    def __init__(
        self,
        config: Config,
        keeper: StateKeeper,
        sync: LedgerSync,
        holders: HolderTracker,
        state: ReplicatedState,
        node: Node,
        has_foreign_ca: Callable[[str], bool],
        console_user: Callable[[str], str],
        log: Logger,
    ) -> None:
        """`has_foreign_ca` returns whether the client at an address is from an operator's CA.
        `console_user` returns the user for whose console its certificate was issued, or "".
        """
        self._config = config
        self._url = config.advertise_client_urls[0].text
        self._keeper = keeper
        self._ledger = keeper.ledger
        self._holders = holders
        self._time = keeper.time
        self._admission = Admission(node.membership_changer, state.membership, node.peers)
        self._join_lock = asyncio.Lock()
        self._rotation = Rotation(keeper, sync, state.membership)
        self._rotation_lock = asyncio.Lock()
        self._sync = sync
        self._state = state
        self._membership = state.membership
        self._auth_store = state.auth_store
        self._node = node
        self._has_foreign_ca = has_foreign_ca
        self._console_user = console_user
        self._log = log
        self._tasks = BackgroundTasks()

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        return [
            self._rpc("Issue", pb.IssueRequest, self._issue, grants=True, route="pki/issue"),
            self._rpc("Join", pb.JoinRequest, self._join, Access.PER_REQUEST),
            self._rpc("List", pb.ListRequest, self._list, audit=Audit.DENIALS),
            self._rpc("Revoke", pb.RevokeRequest, self._revoke),
            self._rpc("Rotate", pb.RotateRequest, self._rotate, grants=True),
            self._rpc("SetRecoveryKey", pb.RecoveryKey, self._set_recovery_key, grants=True),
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
        *,
        grants: bool = False,
        route: str = "",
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
            client, tag, head, _ = call
            caller = client.common_name or ""
            if head.is_json:
                # Safety: another site's page has the certificate, but not the token.
                if not client.identity or client.identity.user != self._console_user(client.remote):
                    client.fail(tag, _CONSOLE_CERTIFICATE_NEEDED)
                    return
                caller = pki.ROOT_USER
            # Safety: `auth disable` gives every client the keyspace, but must not give it the CAs.
            if access is Access.ROOT and not self._auth_store.enabled and caller != pki.ROOT_USER:
                client.fail(tag, errors.PERMISSION_DENIED)
                return
            # Safety: the root role is not enough. Any client can take it while authentication is
            # off, and kube-apiserver has it. It can also set root's password, and add a client CA.
            if grants and (caller != pki.ROOT_USER or self._has_foreign_ca(client.remote)):
                client.fail(tag, _ROOT_CERTIFICATE_NEEDED)
                return
            # Safety: such a CA could also sign the name of an open invitation.
            if caller.startswith(INVITATION_PREFIX) and self._has_foreign_ca(client.remote):
                caller = ""
            cancel_with_call(self._tasks.start(respond(client, tag, caller, request)), client, tag)

        handler = each_request(request_type.FromString, handle)
        return Rpc(f"/rusdpki.Pki/{name}", handler, access, audit, route)

    async def _issue(self, _caller: str, request: pb.IssueRequest) -> pb.IssueResponse:
        key = _parse_public_key(request.public_key)
        name, holder = self._subject(request)
        hosts = request.hosts if request.kind == pb.Record.MEMBER else []
        await self._sync.require_quorum()
        self._check_room()
        ledger = self._ledger
        cas = ledger.cas
        now = self._time()
        try:
            leaf = pki.sign(cas, "client", key, name, request.lifetime_s, hosts, now=now)
        except ValueError as error:
            raise PkiError(f"cannot issue this certificate: {error}") from None
        record = pki.record_of(leaf, request.kind, holder)
        if request.kind == pb.Record.USER:
            record.auth_revision = self._auth_store.revision
            self._revoke_predecessors(record)
        # A client gets only the CA that signs, so it needs no second update after a rotation.
        ca = pki.trusted(cas, "client")[-1].certificate
        response = pb.IssueResponse(
            record=record,
            certificate=pki.chain(cas, "client", leaf),
            ca=ca,
            ca_digest=pki.key_digest(pki.decode(ca)),
            endpoints=self._endpoints(),
        )
        if hosts:
            # With one serial number, revoking the record revokes both certificates.
            serial = leaf.serial_number
            peer_name = pki.PEER_COMMON_NAME
            peer = pki.sign(cas, "peer", key, peer_name, request.lifetime_s, hosts, serial, now)
            response.peer_certificate = pki.chain(cas, "peer", peer)
            response.ca = "".join(each.certificate for each in pki.trusted(cas, "client"))
            response.peer_ca = "".join(each.certificate for each in pki.trusted(cas, "peer"))
        ledger.add(record)
        try:
            await self._sync.share()
            if pki.issuer_names(ledger.cas)[-1] != record.issuer:
                raise RetryLaterError("the CAs have just changed: repeat this command")
        except (PkiError, RetryLaterError):
            # No client gets this certificate, so it must not pass for the successor of another.
            ledger.revoke([record.serial])
            raise
        self._log.info("issued a certificate", user=name, serial=record.serial)
        return response

    def _check_room(self) -> None:
        """Raises PkiError if the signing CA has issued too many certificates."""
        ledger = self._ledger
        if not ledger.cas.requires_records and len(ledger.records) >= _MAX_RECORDS_BEFORE_UPGRADE:
            raise PkiError(
                f"version 0.4.0 supports {_MAX_RECORDS_BEFORE_UPGRADE} certificates: finalize the "
                "upgrade, as in docs/operations/upgrades.md"
            )
        if len(ledger.records) < _MAX_RECORDS:
            return
        signing = pki.issuer_names(ledger.cas)[-1]
        if sum(each.issuer == signing for each in ledger.records.values()) >= _MAX_RECORDS:
            raise PkiError(
                f"the CA has issued {_MAX_RECORDS} certificates, which is the limit: `rusd cert "
                "rotate-ca` creates a new one, which can issue as many at once"
            )

    def _revoke_predecessors(self, new: pb.Record) -> None:
        """Revokes the certificates of an earlier user whose name is about to be used again, and
        whose deletion no member has seen, as after a restore or under version 0.4.0.
        """
        if self._auth_store.enabled and self._auth_store.find_user(new.user) is None:
            named = [x for x in self._ledger.records.values() if pki.belongs_to(x, new.user)]
            self._ledger.revoke(x.serial for x in named if x.auth_revision < new.auth_revision)

    def _subject(self, request: pb.IssueRequest) -> tuple[str, str]:
        """Returns the `user` and the `holder` of a new record. Raises PkiError."""
        name = request.name
        if not request.lifetime_s:
            raise PkiError("the lifetime must be at least a second")
        if request.kind == pb.Record.INVITATION:
            return INVITATION_PREFIX + secrets.token_hex(8), self._url
        # Safety: a certificate with the name of an invitation could redeem it.
        if not 0 < len(name.encode()) <= pki.MAX_NAME_BYTES or name.startswith(INVITATION_PREFIX):
            raise PkiError(
                f"a name must have 1 to {pki.MAX_NAME_BYTES} bytes, and not begin with "
                f'"{INVITATION_PREFIX}"'
            )
        if request.kind == pb.Record.USER:
            return name, request.holder[: len(pki.CONSOLE_HOLDER_PREFIX) + pki.MAX_NAME_BYTES]
        if request.kind == pb.Record.MEMBER and request.hosts:
            return pki.ROOT_USER, name
        raise PkiError("only a user, an invitation, or a member with hosts gets a certificate")

    async def _join(self, caller: str, request: pb.JoinRequest) -> pb.JoinResponse:
        attempt = hashlib.sha256(request.attempt).hexdigest()

        def find_invitation() -> pb.Record:
            named = (each for each in self._ledger.records.values() if each.user == caller)
            record = next(named, pb.Record())
            # Safety: only the inviting member redeems a token, or two members could each do so.
            if record.kind != pb.Record.INVITATION or record.holder != self._url:
                raise PkiError("this member knows no such token, or it has expired")
            # Safety: a token works once. Only the machine that has used it may repeat its call.
            if not pki.is_valid(record, self._time()) or record.redeemed_by not in ("", attempt):
                raise PkiError("the token has already been used, or has expired or been revoked")
            return record

        async def redeem() -> None:
            self._ledger.add(pb.Record(serial=find_invitation().serial, redeemed_by=attempt))
            await self._keeper.commit()

        # Any client can call this method, so others are turned away before they wait for the lock.
        if not caller.startswith(INVITATION_PREFIX) or not request.attempt:
            raise PkiError("joining needs a token from `rusd invite`")
        async with self._join_lock:
            is_repeated = bool(find_invitation().redeemed_by)
            await self._sync.require_quorum()
            if is_repeated and request.records:
                return await self._record_machine(request)
            needs_source = self._state.role.needs_extension
            flags = await self._keeper.run_blocking(self._standby_flags) if needs_source else {}
            response = await self._admission.admit(request, redeem, is_repeated=is_repeated)
        if response.is_admitted:
            self._log.info(
                "a machine has redeemed an invitation, and has received the CAs' keys",
                invitation=caller,
                name=response.name,
                peer_url=request.peer_url,
            )
            response.state.CopyFrom(self._ledger.state())
            response.standby_flags.update(flags)
        return response

    def _standby_flags(self) -> dict[str, bytes]:
        """Returns `JoinResponse.standby_flags`. Blocks, and raises PkiError."""
        config = self._config
        flags = {"standby-user": config.standby_user.encode()}
        flags["standby-forward-writes"] = b"true" * config.standby_forward_writes
        for name in STANDBY_FILES:
            path = getattr(config, name.replace("-", "_"))
            try:
                flags[name] = Path(path).read_bytes() if path else b""
            except OSError as error:
                raise PkiError(f"the inviting member cannot read its --{name}: {error}") from None
        return {name: value for name, value in flags.items() if value}

    async def _record_machine(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """Records the keys of a machine that has redeemed its token, and ends its predecessor's."""
        ledger = self._ledger
        members = self._membership.members.values()
        member = next((each for each in members if request.peer_url in each.peerURLs), None)
        if member is None:
            raise RetryLaterError("the machine's member was removed meanwhile")
        await self._sync.with_all(is_current=True)
        self._holders.follow()
        keys = {each.key for each in request.records}
        placed = [x for x in ledger.machine_records.values() if x.place.member_id == member.ID]
        for record in request.records:
            version = ledger.records.get(record.serial, record).place.version + 1
            place = pb.Place(version=version, member_id=member.ID, peer_url=request.peer_url)
            record.place.CopyFrom(place)
        ledger.add(*request.records)
        if any(each.serial not in ledger.machine_records for each in request.records):
            raise RetryLaterError("the CAs have just changed")
        ledger.revoke(each.serial for each in placed if each.key not in keys)
        self._holders.follow()
        await self._sync.share()
        return pb.JoinResponse(member_id=member.ID)

    def _endpoints(self) -> list[str]:
        """Returns the URLs for clients. A learner is left out, because it rejects their calls."""
        voters = {url for each in self._membership.voters for url in each.clientURLs}
        return setting_items(self._state, "endpoints") or sorted(voters)

    async def _list(self, _caller: str, request: pb.ListRequest) -> pb.ListResponse:
        ledger = self._ledger

        def digest() -> bytes:
            return hashlib.sha256(repr(ledger.digests()).encode()).digest()

        if request.unless == digest():
            return pb.ListResponse()
        await self._sync.with_all(is_current=await self._sync.confirm())
        return pb.ListResponse(
            records=ledger.records.values(),
            issuers=pki.issuer_names(ledger.cas),
            generation=ledger.cas.generations[-1].number,
            unlisted=sorted(ledger.unlisted),
            has_previous_version_ca=pki.has_previous_version_ca(ledger.cas),
            digest=digest(),
        )

    async def _revoke(self, _caller: str, request: pb.RevokeRequest) -> pb.RevokeResponse:
        ledger = self._ledger
        sync = self._sync
        is_current = await sync.confirm()
        if any(each not in ledger.records for each in request.serials):
            await sync.with_all(is_current=is_current)
        if unknown := [each for each in request.serials if each not in ledger.records]:
            raise PkiError(f"no certificate has the serial number {min(unknown)}")
        ledger.revoke(request.serials)
        self._log.info("revoked certificates", serials=list(request.serials))

        async def spread() -> list[int]:
            with suppress(PkiError):
                await self._keeper.commit()
            responses = await sync.with_all(is_current=is_current)
            failed = [self._membership.local_id] if self._keeper.error else []
            return failed + [id_ for id_, each in responses.items() if each is None]

        # A caller that has revoked its own certificate is disconnected, which cancels its call.
        return pb.RevokeResponse(unconfirmed=map(sync.name_of, await asyncio.shield(spread())))

    async def _rotate(self, _caller: str, request: pb.RotateRequest) -> pb.RotateResponse:
        async with self._rotation_lock:
            return pb.RotateResponse(obstacles=await self._rotation.advance(request.generation))

    async def _set_recovery_key(self, _: str, key: pb.RecoveryKey) -> pb.SetRecoveryKeyResponse:
        check_public_key(key)
        ledger = self._ledger
        await self._sync.require_quorum()
        if not ledger.cas.requires_records:
            raise PkiError("finalize the upgrade first, as in docs/operations/upgrades.md")
        # This round fetches the latest key, which a quorum has, so that the new one outranks it.
        await self._sync.share()
        version = ledger.cas.recovery_key.version + 1
        key = pb.RecoveryKey(version=version, recipient=key.recipient, verifier=key.verifier)
        ledger.merge(pb.State(generations=ledger.cas.generations, recovery_key=key))
        try:
            await self._sync.share()
        except PkiError as error:
            raise RetryLaterError(str(error)) from None
        if ledger.cas.recovery_key != key:
            raise RetryLaterError("another recovery key was set at the same time")
        self._log.info("replaced the recovery key", version=version)
        return pb.SetRecoveryKeyResponse()


def _parse_public_key(pem: str) -> ec.EllipticCurvePublicKey:
    try:
        key = load_pem_public_key(pem.encode())
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise PkiError("the public key must be a P-256 key in PEM format")
    return key
