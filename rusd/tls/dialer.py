"""Opens outbound TLS connections to other members."""

import asyncio
import ssl

from rusd.tls.error_messages import reason_of
from rusd.tls.reload import Reloaded
from rusd.tls.transport import TlsTransport
from rusd.tls.verify import Admission
from rusd.wire.address import connect, host_port, is_path


class Dialing:
    """Dials TLS connections, using the current contents of the certificate files."""

    def __init__(
        self, contexts: Reloaded[ssl.SSLContext], admission: Admission, name: str = ""
    ) -> None:
        """If `server_name` is given, certificates must be valid for it instead of for the dialed
        host.
        """
        self._contexts, self._admission, self._name = contexts, admission, name

    def expecting(self, name: str) -> "Dialing":
        """Returns a dialer with the same settings that requires certificates valid for
        `server_name`.
        """
        return Dialing(self._contexts, self._admission, name)

    async def connect(
        self,
        host: str,
        port: int,
        protocol: asyncio.Protocol,
        address: str = "",
        source: str = "",
    ) -> None:
        """Connects `protocol` to `host` over TLS, and verifies the server's certificate as
        configured.

        `address`, if given, is dialed instead of resolving `host`. `source` is the local address to
        bind. Raises OSError.
        """
        loop = asyncio.get_running_loop()
        # Errors are set as results. If the caller were cancelled, asyncio would log an exception as
        # never retrieved.
        end: asyncio.Future[Exception | None] = loop.create_future()

        def on_handshake_done(_: TlsTransport, error: Exception | None) -> None:
            if not end.done():
                end.set_result(error)

        context = self._contexts.get()
        name = self._name or ("localhost" if is_path(host) else host)
        address = address or host
        where = host_port(address, port)
        raw, transport = await connect(
            lambda: TlsTransport(context, lambda _: None, on_handshake_done, name),
            address,
            port,
            source,
        )
        try:
            error = await end
            if error is not None:
                raise ConnectionError(f"{where}: {reason_of(error)}")
            if transport.is_closing():
                raise ConnectionResetError(f"{where}: closed by the remote peer")
            self._admission.check_names(transport.ssl)
        except BaseException:
            raw.abort()
            raise
        transport.open(protocol)
