"""The certificates and the root password of a test cluster, for its members and its clients."""

import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    import ssl

    from rusd.client import AsyncClient, Client, ClientOptions

_TLS_OPTIONS: Final = frozenset(("cacert", "cert", "key", "insecure_skip_tls_verify"))
_LOGIN_OPTIONS: Final = frozenset(("user", "password", "token"))


def member_flags(directory: Path) -> tuple[str, ...]:
    """Returns the flags for a member that uses the certificates in `directory`, and requires mutual
    TLS from clients and peers.
    """
    return (
        *("--cert-file", f"{directory}/server.crt", "--key-file", f"{directory}/server.key"),
        *("--client-cert-auth", "--trusted-ca-file", f"{directory}/ca.crt"),
        *("--peer-cert-file", f"{directory}/peer.crt", "--peer-key-file", f"{directory}/peer.key"),
        *("--peer-client-cert-auth", "--peer-trusted-ca-file", f"{directory}/ca.crt"),
    )


class Credentials:
    """What the members of one test cluster require of a client.

    Attributes:
        flags: The members' flags.
        client_options: The matching keyword arguments for `Client` and `AsyncClient`: the paths
            `cacert`, `cert` and `key` with TLS, and `user` and `password` with authentication.
    """

    def __init__(self, directory: Path, *, tls: bool = False, auth: bool = False) -> None:
        """Writes the necessary files into `directory`."""
        self.scheme = "https" if tls else "http"
        self.flags: list[str] = []
        self.client_options: ClientOptions = {}
        directory.mkdir(parents=True, exist_ok=True)
        if tls:
            self._issue_certificates(directory)
        if auth:
            password = secrets.token_hex(16)
            (file := directory / "root-password").write_text(password)
            self.flags += f"--root-password-file={file}", "--bcrypt-cost=4"
            self.client_options |= {"user": "root", "password": password}

    @classmethod
    def from_files(cls, directory: Path, cacert: str, holder: str) -> Self:
        """Returns the credentials of a client that logs in with `<holder>.crt` in `directory`."""
        credentials = cls(directory)
        credentials.scheme = "https"
        credentials.client_options = {
            "cacert": f"{directory}/{cacert}",
            "cert": f"{directory}/{holder}.crt",
            "key": f"{directory}/{holder}.key",
        }
        return credentials

    def _issue_certificates(self, directory: Path) -> None:
        # The imports of this module are deferred, because pytest loads it in every session.
        from rusd.pki.authority import LOCAL_HOSTS, CertificateAuthority

        authority = CertificateAuthority.create("rusd test CA")
        cacert, _ = authority.credential.write(directory, "ca")
        for name in ("server", "peer"):
            authority.issue(f"rusd {name}", LOCAL_HOSTS).write(directory, name)
        # The client's certificate has no common name, which would log it in as that user.
        cert, key = authority.issue("", server=False).write(directory, "client")
        self.flags += member_flags(directory)
        self.client_options |= {"cacert": str(cacert), "cert": str(cert), "key": str(key)}

    def client(self, urls: Sequence[str], given: "ClientOptions") -> "Client":
        """Returns a client with `client_options`, except where `given` replaces them. Raises
        ValueError for TLS options that would have no effect.
        """
        from rusd.client import Client

        return Client(urls, **self._options_with(given))

    def async_client(self, urls: Sequence[str], given: "ClientOptions") -> "AsyncClient":
        """Like `client`, for asyncio."""
        from rusd.client import AsyncClient

        return AsyncClient(urls, **self._options_with(given))

    def _options_with(self, given: "ClientOptions") -> "ClientOptions":
        if self.scheme == "http" and (unused := sorted(_TLS_OPTIONS & given.keys())):
            raise ValueError(f"{unused[0]} has no effect without TLS: start rusd with tls=True")
        defaults = self.client_options.copy()
        if _LOGIN_OPTIONS & given.keys():
            defaults |= {"user": "", "password": ""}
        return defaults | given

    def ssl_context(self) -> "ssl.SSLContext | None":
        """Returns a client's context for HTTPS, or None without TLS."""
        if self.scheme == "http":
            return None
        import ssl

        options = self.client_options
        context = ssl.create_default_context(cafile=options["cacert"])
        context.load_cert_chain(options["cert"], options["key"])
        return context
