"""Performs the TLS handshakes of inbound connections, with a timeout and a concurrency limit.

Failures are logged, except for identical ones in quick succession.
"""

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from rusd.runtime.log import Logger
from rusd.runtime.tasks import BackgroundTasks
from rusd.tls.error_messages import reason_of
from rusd.tls.reload import Reloaded
from rusd.tls.transport import TlsTransport
from rusd.tls.verify import Admission
from rusd.wire.round_robin import Rotation

Factory = Callable[[], asyncio.Protocol]

_REMEMBERED: Final = 256
_QUIET_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class HandshakeLimits:
    """Limits on inbound TLS handshakes."""

    seconds: float = 10.0
    """Time allowed from accepting a connection until its handshake and certificate checks are
    complete.
    """
    pending: int = 1024
    """Maximum concurrent handshakes. Beyond this, the oldest one is aborted."""


class Handshakes:
    """Performs TLS handshakes for the client or peer listeners, and passes verified
    connections on.
    """

    def __init__(
        self,
        side: str,
        contexts: Reloaded[ssl.SSLContext],
        admission: Admission,
        names_users: bool,
        log: Logger,
        limits: HandshakeLimits,
    ) -> None:
        self._side, self._contexts, self._admission = side, contexts, admission
        self._names_users, self._log, self._limits = names_users, log, limits
        self._pending: dict[TlsTransport, asyncio.TimerHandle] = {}
        # A signature takes up to a few milliseconds, and hundreds of clients may connect at the
        # same time.
        self._rotation = Rotation(self._wake)
        self._woken = False
        self._checks = BackgroundTasks()
        self._said: dict[str, float] = {}
        self._unsaid = 0

    def wrap(self, factory: Factory, refusal: bytes = b"") -> Factory:
        """Returns a protocol factory that runs the protocols from `factory` inside TLS.

        `rejection` is sent to a peer whose certificate fails the checks after the handshake, when
        OpenSSL can no longer send an alert.
        """
        shaken = partial(self._shaken, factory, refusal)
        return lambda: TlsTransport(
            self._contexts.get(), self._arrived, shaken, rotation=self._rotation
        )

    def _wake(self) -> None:
        if not self._woken:
            self._woken = True
            asyncio.get_running_loop().call_soon(self._serve)

    def _serve(self) -> None:
        self._woken = False
        self._rotation.serve()

    def stop(self) -> None:
        """Aborts all pending handshakes."""
        for transport in list(self._pending):
            self._reject(transport, "this member is shutting down")

    def _arrived(self, transport: TlsTransport) -> None:
        transport.names_user = self._names_users
        self._pending[transport] = asyncio.get_running_loop().call_later(
            self._limits.seconds, self._reject, transport, "tls: handshake timed out"
        )
        if len(self._pending) > self._limits.pending:
            self._reject(next(iter(self._pending)), "tls: too many concurrent handshakes")

    def _shaken(
        self, factory: Factory, refusal: bytes, transport: TlsTransport, error: Exception | None
    ) -> None:
        if transport not in self._pending:
            return
        if error is not None:
            # Do not re-raise the error: its traceback would form a reference cycle with this frame.
            self._reject(transport, reason_of(error))
            return
        try:
            self._admission.check(transport.ssl)
        except (OSError, ValueError) as failure:
            self._reject(transport, reason_of(failure), refusal)
            return
        if self._admission.wants_address:
            self._checks.start(self._check_address(factory, refusal, transport))
        else:
            self._admit(factory, transport)

    async def _check_address(
        self, factory: Factory, refusal: bytes, transport: TlsTransport
    ) -> None:
        try:
            await self._admission.check_address(transport.ssl, transport.address)
        except (OSError, ValueError) as failure:
            self._reject(transport, reason_of(failure), refusal)
        else:
            self._admit(factory, transport)

    def _admit(self, factory: Factory, transport: TlsTransport) -> None:
        timer = self._pending.pop(transport, None)
        if timer is not None:
            timer.cancel()
            if not transport.is_closing():
                transport.open(factory())

    def _reject(self, transport: TlsTransport, reason: str, refusal: bytes = b"") -> None:
        timer = self._pending.pop(transport, None)
        if timer is None:
            return
        timer.cancel()
        transport.write(refusal)
        transport.close()
        now = asyncio.get_running_loop().time()
        key = f"{transport.address} {reason}"
        quiet = now < self._said.pop(key, 0.0)
        self._said[key] = now + _QUIET_SECONDS
        if len(self._said) > _REMEMBERED:
            del self._said[next(iter(self._said))]
        if quiet:
            self._unsaid += 1
            return
        fields = {"not-logged-before": self._unsaid} if self._unsaid else {}
        self._unsaid = 0
        self._log.warn(
            f"rejected connection on {self._side} endpoint",
            **{"remote-addr": transport.remote, "error": reason, **fields},
        )
