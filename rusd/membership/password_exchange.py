"""Lets two sides of a conflict recognize each other by the root password.

The problem. While keys are required, a member believes only the processes whose keys it knows. A
second bootstrap, or the restore of a snapshot that lacks the present members' keys, creates a side
that knows none of the other side's keys, and that would keep serving beside it.

The model. A member that gets a response from an unknown key challenges the responder to prove the
root password's hash. Anybody can send such a challenge, and anybody can listen at a stopped
member's address, so the proof uses `rusd.auth.cpace`, which allows no offline guessing.

Example. m1 is restored alone from a snapshot, and then m2 returns and probes it. m1 probes back,
gets a conflict from a key that it does not know, and challenges m2 with the salt in its snapshot.
m2 has the same hash in its data, or computes it from its password file. m1 believes m2, and stops.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache, partial
from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from rusd.auth.cpace import SCALAR_BYTES, CpaceParty
from rusd.auth.store import ROOT
from rusd.config import Config, ConfigError
from rusd.membership.credentials import (
    MAX_FOREIGN_COST,
    cost_of,
    hash_password,
    rejoin_login,
    salt_of,
)
from rusd.node.environment import Environment
from rusd.pb.membership_pb2 import PasswordChallenge, PasswordProofs
from rusd.peers.errors import PEER_CALL_ERRORS, HandshakeRejectedError, PeerCallError
from rusd.peers.keys import KeyRing
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport

if TYPE_CHECKING:
    from concurrent.futures import Executor

_TIMEOUT_S: Final = 5.0
_RETRY_DELAY_S: Final = 5.0
"""Seconds after which the keys that have failed a challenge are challenged again, at most."""
_GUESS_INTERVAL_S: Final = 0.5
"""The time between two exchanges, which limits online guessing and the CPU time for hashing."""
_INTERVAL_COST: Final = 10
"""The bcrypt cost above which the interval grows with the time that a hash takes."""
_MAX_PROOFS: Final = 2
_FALLBACK_SALT: Final = b"$2b$04$" + b"." * 22
"""The salt for a responder without data. The hash is never revealed, so it need not be random."""


class _GuessLimiter:
    """Spaces out exchanges, in the order of their arrival."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._next_at = 0.0

    async def wait(self, salt: bytes) -> None:
        """Waits for the turn of an exchange that may need a hash with `salt`."""
        loop = asyncio.get_running_loop()
        async with self._lock:
            await asyncio.sleep(self._next_at - loop.time())
            factor = 1 << max(0, min(cost_of(salt), MAX_FOREIGN_COST) - _INTERVAL_COST)
            self._next_at = loop.time() + _GUESS_INTERVAL_S * factor


class PasswordExchange:
    """Challenges other processes to prove the root password, and responds to their challenges."""

    def __init__(
        self,
        config: Config,
        environment: Environment,
        keys: KeyRing,
        stored_hash: Callable[[], bytes] = bytes,
        may_be_restored: Callable[[], bool] = lambda: True,
    ) -> None:
        """`stored_hash` returns the hash of the root password in the member's data, if it is open.

        `may_be_restored` says whether that hash may be older than the configured password. Only
        then is the holder of a configured password that does not match it believed.
        """
        self._config = config
        self._environment = environment
        self._keys = keys
        self._stored_hash = stored_hash
        self._may_be_restored = may_be_restored
        self._hash = lru_cache(maxsize=8)(partial(hash_password, own_cost=config.bcrypt_cost))
        self._challenges = _GuessLimiter()
        self._responses = _GuessLimiter()
        self._proved: dict[bytes, bytes] = {}
        """By public key, the hash that its holder has proved."""
        self._failed: set[bytes] = set()
        self._failures_expire_at = 0.0

    def serve(self, peers: PeerTransport) -> None:
        """Registers the PASSWORD peer RPC."""
        peers.register_rpc_handler(PeerMethod.PASSWORD, self._respond, public=True)

    async def knows_password(self, urls: Sequence[str], public_key: bytes) -> bool:
        """Returns whether the holder of `public_key`, at `urls`, proves the root password."""
        if (proved := self._proved.get(public_key)) and await self._is_valid(proved):
            return True
        now = asyncio.get_running_loop().time()
        if now >= self._failures_expire_at:
            self._failed.clear()
            self._failures_expire_at = now + _RETRY_DELAY_S
        if public_key in self._failed:
            return False
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                proved = await self._find_common_hash(urls, public_key)
        except (*PEER_CALL_ERRORS, HandshakeRejectedError, DecodeError):
            proved = b""
        if proved:
            self._proved[public_key] = proved
        else:
            self._failed.add(public_key)
        return bool(proved)

    async def _find_common_hash(self, urls: Sequence[str], public_key: bytes) -> bytes:
        """Returns the hash that the responder proves: the stored one, or else that of the
        configured password with the responder's salt. Returns b"" if it proves neither.
        """
        stored = self._stored_hash()
        if stored:
            await self._challenges.wait(_FALLBACK_SALT)
            if await self._challenge(urls, public_key, stored):
                return stored
        if not await self._believes_configured():
            return b""
        salt = (await self._call(urls, PasswordChallenge())).salt or _FALLBACK_SALT
        await self._challenges.wait(salt)
        hashed = await self._hash_configured(salt)
        return hashed if hashed and await self._challenge(urls, public_key, hashed) else b""

    async def _is_valid(self, hashed: bytes) -> bool:
        """Returns whether a hash that was proved earlier is still that of the root password."""
        return hashed == self._stored_hash() or (
            await self._believes_configured()
            and hashed == await self._hash_configured(salt_of(hashed))
        )

    async def _believes_configured(self) -> bool:
        stored = self._stored_hash()
        # Safety: the password may have been changed because it had leaked, and left in the file.
        return self._may_be_restored() or (
            bool(stored) and stored == await self._hash_configured(salt_of(stored))
        )

    async def _challenge(self, urls: Sequence[str], public_key: bytes, hashed: bytes) -> bool:
        session = self._keys.new_nonce()
        party = self._party(hashed, public_key, session)
        challenge = PasswordChallenge(salt=salt_of(hashed), session=session, share=party.share)
        return any(map(party.verify, (await self._call(urls, challenge)).proofs[:_MAX_PROOFS]))

    async def _call(self, urls: Sequence[str], challenge: PasswordChallenge) -> PasswordProofs:
        call = self._environment.call_peer
        request = challenge.SerializeToString()
        return PasswordProofs.FromString(await call(urls, PeerMethod.PASSWORD, request, _TIMEOUT_S))

    async def _respond(self, _caller: int, body: bytes) -> bytes:
        stored = self._stored_hash()
        response = PasswordProofs(salt=salt_of(stored))
        try:
            challenge = PasswordChallenge.FromString(body)
            if 0 < cost_of(challenge.salt) <= max(self._config.bcrypt_cost, MAX_FOREIGN_COST):
                await self._responses.wait(challenge.salt)
                hashes = {await self._hash_configured(challenge.salt)}
                hashes.add(stored if challenge.salt == response.salt else b"")
                for hashed in sorted(hashes - {b""}):
                    party = self._party(hashed, self._keys.own_key.public_key, challenge.session)
                    response.proofs.append(party.prove(challenge.share))
        except (DecodeError, ValueError):
            raise PeerCallError("the request is not a valid PasswordChallenge") from None
        return response.SerializeToString()

    def _party(self, hashed: bytes, responder_key: bytes, session: bytes) -> CpaceParty:
        # The proof is about the responder's key, or an attacker could relay the challenge
        # to a real member.
        scalar = self._environment.random_salt(SCALAR_BYTES)
        return CpaceParty(hashed, responder_key, session, scalar)

    @cached_property
    def _thread(self) -> "Executor":
        return self._environment.create_executor(1, "password")

    async def _hash_configured(self, salt: bytes) -> bytes:
        """Returns the hash of the root password in this process's files; b"" if there is none."""

        def read_and_hash() -> bytes:
            try:
                user, password = rejoin_login(self._config)
            except (ConfigError, OSError):
                return b""  # `rusd.membership.lockout` reports the file
            return self._hash(password, salt) if user == ROOT and password else b""

        return await asyncio.get_running_loop().run_in_executor(self._thread, read_and_hash)
