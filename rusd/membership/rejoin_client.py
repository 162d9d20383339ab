"""Sends the rejoin requests of a process that has lost its data, and proves its credentials."""

import asyncio
from typing import Final

from google.protobuf.message import DecodeError

from rusd.config import Config
from rusd.membership.credentials import call_and_verify, prove_password, rejoin_claim, rejoin_login
from rusd.membership.password_exchange import PasswordExchange
from rusd.membership.probe import PeerUrls
from rusd.node.environment import Environment
from rusd.pb import membership_pb2 as pb
from rusd.peers.errors import PEER_CALL_ERRORS, HandshakeRejectedError
from rusd.peers.keys import KeyRing, Statement
from rusd.peers.protocol import PeerMethod

_REJOIN_TIMEOUT_S: Final = 30.0
"""The timeout of a rejoin request, in seconds. It covers the peer's linearizable read, its call
back for the token, and two membership changes, each with its own timeout.
"""


class RejoinClient:
    """Calls the REJOIN peer RPC."""

    def __init__(
        self,
        config: Config,
        environment: Environment,
        keys: KeyRing,
        passwords: PasswordExchange,
    ) -> None:
        self._config = config
        self._environment = environment
        self._keys = keys
        self._passwords = passwords
        self._rejected: dict[PeerUrls, tuple[str, bytes, bytes]] = {}
        """The password, salt and challenge that each peer has last rejected. They are not tried
        again, because that would keep both sides busy with hashing.
        """

    async def request(self, urls: PeerUrls, request: pb.RejoinRequest) -> pb.RejoinResponse:
        """Sends `request` to the member at `urls`, and again with proofs if the member asks for
        them. A failed call is reported as NO_RESPONSE. Raises ConfigError and OSError.
        """
        keys = self._keys
        request.proof.key.CopyFrom(keys.own_key)
        request.user, password = rejoin_login(self._config)
        demand = await self._call(urls, request)
        if demand.code != pb.CREDENTIALS_REQUIRED:
            return demand
        claim = rejoin_claim(request, demand.challenge, keys.own_key.public_key)
        request.proof.CopyFrom(keys.prove(Statement.REJOIN, claim))
        attempt = password, demand.salt, demand.challenge
        if password and self._rejected.get(urls) != attempt:
            thread = self._environment.create_executor(1, "rejoin")
            request.password_proof = await asyncio.get_running_loop().run_in_executor(
                thread, prove_password, password, demand.salt, claim, self._config.bcrypt_cost
            )
            thread.shutdown(wait=False)
        response = await self._call(urls, request)
        if response.code == pb.CREDENTIALS_REQUIRED:
            self._rejected[urls] = attempt
        return response

    async def _call(self, urls: PeerUrls, request: pb.RejoinRequest) -> pb.RejoinResponse:
        try:
            body, is_trusted = await call_and_verify(
                self._environment.call_peer,
                self._keys,
                urls,
                PeerMethod.REJOIN,
                request.SerializeToString(),
                _REJOIN_TIMEOUT_S,
                self._passwords.knows_password,
            )
            # Safety: a granted request makes this member give up its data.
            if is_trusted:
                return pb.RejoinResponse.FromString(body)
            detail = "the process has not proved that it is a member"
        except (*PEER_CALL_ERRORS, HandshakeRejectedError, DecodeError) as error:
            detail = str(error) or "timeout"
        return pb.RejoinResponse(code=pb.NO_RESPONSE, detail=detail)
