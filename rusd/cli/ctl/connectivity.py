"""Finds out why a member cannot be reached, and fetches its HTTP pages. This needs no grpcio."""

import socket
from contextlib import closing
from typing import Any, Final

from rusd.cli.ctl.global_flags import Settings
from rusd.tls.trust import trust

_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
"""OpenSSL's reasons when the other side answers without TLS."""
_GREETING: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""A client's connection preface, with an empty SETTINGS frame (RFC 9113, section 3.4)."""
_SETTINGS_TYPE: Final = b"\4"
_MOST_SECONDS: Final = 1.0


class Unreachable(Exception):  # noqa: N818
    """No connection to a member; the text is the reason."""


def dial(
    target: str, secure: bool, settings: Settings, seconds: float, protocol: str
) -> socket.socket:
    """Connect to a host and port, or to the socket after "unix:". Raises Unreachable."""
    path = target.removeprefix("unix:") if target.startswith("unix:") else ""
    doing, stream = "attempt to connect", socket.socket(socket.AF_UNIX) if path else None
    try:
        host, port = ("localhost", 0) if path else _parted(target, 443 if secure else 80)
        if stream is None:
            # As bytes, because Python loads its table of all characters to encode a text.
            name: Any = host.encode() if host.isascii() else host
            stream = socket.create_connection((name, port), seconds)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        else:
            stream.settimeout(seconds)
            stream.connect(path)
        if secure:
            doing = "TLS handshake"
            settings.client_options().check_files()
            verify = not settings.insecure_skip_tls_verify
            context = trust(settings.cacert, settings.cert, settings.key, verify=verify)
            context.set_alpn_protocols([protocol])
            stream = context.wrap_socket(stream, server_hostname=host)
        return stream
    except (OSError, OverflowError, ValueError) as error:  # a port, or a host, that cannot be
        if stream is not None:
            stream.close()
        raise Unreachable(_reason(error, doing, target, secure)) from None


def page(target: str, secure: bool, settings: Settings, path: str) -> tuple[int, bytes]:
    """Return status and content of a page that `target` serves; raises Unreachable."""
    from http.client import HTTPConnection, HTTPException

    stream = dial(target, secure, settings, settings.command_timeout, "http/1.1")
    with closing(stream):
        try:
            connection = HTTPConnection("localhost" if target.startswith("unix:") else target)
            connection.sock = stream
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read()
        except (OSError, HTTPException) as error:
            raise Unreachable(_reason(error, "request", target, secure)) from None


def unreachable(target: str, secure: bool, settings: Settings) -> str:
    """Connect to `target` once; return the reason if that fails, else ""."""
    try:
        stream = dial(target, secure, settings, min(settings.dial_timeout, _MOST_SECONDS), "h2")
    except Unreachable as error:
        return str(error)
    try:
        with stream, stream.makefile("rb") as received:
            stream.sendall(_GREETING)
            if received.read(4)[3:] != _SETTINGS_TYPE:
                raise ConnectionResetError("no HTTP/2 there")
    except OSError as error:
        return _reason(error, "greeting", target, secure)
    return ""


def _parted(target: str, port: int) -> tuple[str, int]:
    """Return host and port of `host:port`, `[::1]:port`, `:port` or `host`."""
    host, _, number = target.rpartition(":")
    if not number.isdecimal():
        host, number = target, str(port)
    return host.strip("[]") or "localhost", int(number)


def _reason(error: Exception, doing: str, target: str, secure: bool) -> str:
    """Say what `error` means for a connection that was `doing` something."""
    if isinstance(error, TimeoutError):
        return f"no answer to the {doing}"
    if doing == "greeting" and isinstance(error, ConnectionError):
        if secure:
            # With TLS 1.3 the refusal of the client's certificate arrives after the handshake.
            return "closed after the TLS handshake: is --cert missing, or not trusted there?"
        return f"connection closed; with TLS the endpoint is https://{target}"
    if secure:
        import ssl

        if isinstance(error, ssl.SSLCertVerificationError):
            return f"the member's certificate is refused: {error.verify_message}"
        if isinstance(error, ssl.SSLError):
            if error.reason in _NO_TLS:
                return f"no TLS there; without it the endpoint is http://{target}"
            return f"TLS failed: {(error.reason or str(error)).lower().replace('_', ' ')}"
    reason = (getattr(error, "strerror", None) or str(error)).lower()
    file = getattr(error, "filename", None)
    return f"open {file}: {reason}" if file else reason
