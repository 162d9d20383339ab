"""Diagnoses why an endpoint is unreachable, and fetches its HTTP pages, without grpcio."""

import socket
from contextlib import closing
from typing import Any, Final

from rusd.cli.ctl.global_flags import Settings
from rusd.tls.trust import trust

_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
"""OpenSSL's error reasons when the server responds without TLS."""
_GREETING: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""A client's connection preface, with an empty SETTINGS frame (RFC 9113, section 3.4)."""
_SETTINGS_TYPE: Final = b"\4"
_MOST_SECONDS: Final = 1.0


class Unreachable(Exception):  # noqa: N818
    """A connection to an endpoint failed. The message is the reason."""


def dial(
    target: str, secure: bool, settings: Settings, seconds: float, protocol: str
) -> socket.socket:
    """Connects to `host:port` or `unix:path`, offering `protocol` through ALPN if `secure`. Raises
    `EndpointUnreachableError`.
    """
    path = target.removeprefix("unix:") if target.startswith("unix:") else ""
    doing, stream = "connection attempt", socket.socket(socket.AF_UNIX) if path else None
    try:
        host, port = ("localhost", 0) if path else _parted(target, 443 if secure else 80)
        if stream is None:
            # As bytes, because encoding a host name loads Python's Unicode tables for IDNA.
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
    except (OSError, OverflowError, ValueError) as error:  # also an invalid port or host
        if stream is not None:
            stream.close()
        raise Unreachable(_reason(error, doing, target, secure)) from None


def page(target: str, secure: bool, settings: Settings, path: str) -> tuple[int, bytes]:
    """Returns the HTTP status and body of a GET request for `path`. Raises
    `EndpointUnreachableError`.
    """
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
    """Attempts one HTTP/2 connection to `target`. Returns why it failed, or "" if it succeeded."""
    try:
        stream = dial(target, secure, settings, min(settings.dial_timeout, _MOST_SECONDS), "h2")
    except Unreachable as error:
        return str(error)
    try:
        with stream, stream.makefile("rb") as received:
            stream.sendall(_GREETING)
            if received.read(4)[3:] != _SETTINGS_TYPE:
                raise ConnectionResetError("the server does not speak HTTP/2")
    except OSError as error:
        return _reason(error, "HTTP/2 preface", target, secure)
    return ""


def _parted(target: str, port: int) -> tuple[str, int]:
    """Splits `host:port`, `[::1]:port`, `:port` or `host`. `port` is the default."""
    host, _, number = target.rpartition(":")
    if not number.isdecimal():
        host, number = target, str(port)
    return host.strip("[]") or "localhost", int(number)


def _reason(error: Exception, doing: str, target: str, secure: bool) -> str:
    """Describes `error` for the user, given the `phase` of the connection in which it occurred."""
    if isinstance(error, TimeoutError):
        return f"no response to the {doing}"
    if doing == "HTTP/2 preface" and isinstance(error, ConnectionError):
        if secure:
            # In TLS 1.3, a client certificate is rejected after the handshake.
            return (
                "closed after the TLS handshake: is --cert missing, or not trusted by the member?"
            )
        return f"connection closed; if the member uses TLS, connect to https://{target}"
    if secure:
        import ssl

        if isinstance(error, ssl.SSLCertVerificationError):
            return f"the member's certificate was rejected: {error.verify_message}"
        if isinstance(error, ssl.SSLError):
            if error.reason in _NO_TLS:
                return f"the member does not use TLS; connect to http://{target}"
            return f"TLS failed: {(error.reason or str(error)).lower().replace('_', ' ')}"
    reason = (getattr(error, "strerror", None) or str(error)).lower()
    file = getattr(error, "filename", None)
    return f"open {file}: {reason}" if file else reason
