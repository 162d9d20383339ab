"""Connections with TLS that this member makes to others."""

import asyncio
import ssl

from rusd.tls.error_messages import reason_of
from rusd.tls.reload import Reloaded
from rusd.tls.transport import TlsTransport
from rusd.tls.verify import Admission
from rusd.wire.address import connect, host_port, is_path


class Dialing:
    """Dials with the certificates that the files have at that time."""

    def __init__(
        self, contexts: Reloaded[ssl.SSLContext], admission: Admission, name: str = ""
    ) -> None:
        """With a `name`, certificates must be valid for it, and not for the dialed host."""
        self._contexts, self._admission, self._name = contexts, admission, name

    def expecting(self, name: str) -> "Dialing":
        """The same files and checks, for certificates that are valid for `name`."""
        return Dialing(self._contexts, self._admission, name)

    async def connect(
        self,
        host: str,
        port: int,
        protocol: asyncio.Protocol,
        address: str = "",
        source: str = "",
    ) -> None:
        """Connect `protocol` to `host`, after verifying the certificate as the flags ask. `address`
        is where the host is, if its name does not tell; `source` the own address. Raises OSError.
        """
        loop = asyncio.get_running_loop()
        # An error is a result too, not an exception: if the caller was cancelled, asyncio would log
        # an exception that was never retrieved.
        end: asyncio.Future[Exception | None] = loop.create_future()

        def shaken(_: TlsTransport, error: Exception | None) -> None:
            if not end.done():
                end.set_result(error)

        context = self._contexts.get()
        name = self._name or ("localhost" if is_path(host) else host)
        address = address or host
        where = host_port(address, port)
        raw, transport = await connect(
            lambda: TlsTransport(context, lambda _: None, shaken, name), address, port, source
        )
        try:
            error = await end
            if error is not None:
                raise ConnectionError(f"{where}: {reason_of(error)}")
            if transport.is_closing():
                raise ConnectionResetError(f"{where}: closed by the other side")
            self._admission.check_names(transport.ssl)
        except BaseException:
            raw.abort()
            raise
        transport.open(protocol)
