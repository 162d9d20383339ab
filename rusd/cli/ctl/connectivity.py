"""Diagnoses why an endpoint is unreachable, and fetches its HTTP pages, without grpcio."""

import socket
from contextlib import closing, suppress
from typing import Any, Final

from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.runtime.terminal import escape_unprintable
from rusd.tls.trust import client_ssl_context

NOT_SERVING_TEXT: Final = "the member runs, but does not serve"
UNTRUSTED_TEXT: Final = "the member's certificate was rejected"
_PLAINTEXT_SERVER_REASONS: Final = (
    "wrong version number",
    "record layer failure",
    "packet length too long",
)
"""OpenSSL's error reasons when the server responds without TLS."""
_PORT_ADVICE: Final = "check that this is the client port (2379), not the peer port (2380)"
_CLIENT_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""The HTTP/2 client connection preface, with an empty SETTINGS frame (RFC 9113, section 3.4)."""
_SETTINGS_FRAME_TYPE: Final = b"\4"
_MAX_PROBE_TIMEOUT_S: Final = 1.0


class EndpointUnreachableError(Exception):
    """A connection to an endpoint failed. The message is the reason."""


def dial(
    target: str, secure: bool, settings: GlobalFlags, timeout_s: float, protocol: str
) -> socket.socket:
    """Connects to `host:port` or `unix:path`, offering `protocol` through ALPN if `secure`. Raises
    `EndpointUnreachableError`.
    """
    path = target.removeprefix("unix:") if target.startswith("unix:") else ""
    phase = "connection attempt"
    stream = socket.socket(socket.AF_UNIX) if path else None
    try:
        host, port = ("localhost", 0) if path else _split_host_port(target, 443 if secure else 80)
        if stream is None:
            # Pass an ASCII host name as bytes. For a str, the socket module would load the IDNA
            # codec and its Unicode tables, which slows down a short command.
            name: Any = host.encode() if host.isascii() else host
            stream = socket.create_connection((name, port), timeout_s)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        else:
            stream.settimeout(timeout_s)
            stream.connect(path)
        if secure:
            phase = "TLS handshake"
            settings.client_options().check_files()
            verify = not settings.insecure_skip_tls_verify
            context = client_ssl_context(
                settings.cacert, settings.cert, settings.key, verify=verify
            )
            context.set_alpn_protocols([protocol])
            stream = context.wrap_socket(stream, server_hostname=host)
        return stream
    except (OSError, OverflowError, ValueError) as error:
        # OverflowError and ValueError come from an invalid port or host name. ValueError is also
        # raised if only one of --cert and --key is set.
        if stream is not None:
            stream.close()
        raise EndpointUnreachableError(_describe_error(error, phase, target, secure)) from None


def http_get(target: str, secure: bool, settings: GlobalFlags, path: str) -> tuple[int, bytes]:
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
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, HTTPException) as error:
            raise EndpointUnreachableError(
                _describe_error(error, "request", target, secure)
            ) from None


def health_reason(target: str, secure: bool, settings: GlobalFlags) -> str:
    """Returns why the member at `target` is unhealthy by its `/health`. Returns "" if it is
    healthy, or if no member responds promptly.
    """
    import json

    settings = settings._replace(command_timeout=min(settings.dial_timeout, _MAX_PROBE_TIMEOUT_S))
    with suppress(EndpointUnreachableError, ValueError):
        match json.loads(http_get(target, secure, settings, "/health")[1]):
            case {"health": "false", "reason": str(reason)}:
                return escape_unprintable(reason)
    return ""


def probe_endpoint(target: str, secure: bool, settings: GlobalFlags) -> str:
    """Attempts one HTTP/2 connection to `target`. Returns why it failed, or "" if it succeeded."""
    try:
        stream = dial(
            target, secure, settings, min(settings.dial_timeout, _MAX_PROBE_TIMEOUT_S), "h2"
        )
    except EndpointUnreachableError as error:
        return str(error)
    try:
        with stream, stream.makefile("rb") as received:
            stream.sendall(_CLIENT_PREFACE)
            if received.read(4)[3:] != _SETTINGS_FRAME_TYPE:
                raise ConnectionResetError("the server does not speak HTTP/2")
    except OSError as error:
        # A member that is still starting closes gRPC connections, but serves its health checks.
        if isinstance(error, ConnectionError) and (why := health_reason(target, secure, settings)):
            return f"{NOT_SERVING_TEXT}: {why}"
        if isinstance(error, ConnectionError) and secure and settings.cert:
            return (
                "closed after the TLS handshake: the client certificate may be revoked, expired or "
                f"from an untrusted CA. The member's log says which. Also {_PORT_ADVICE}"
            )
        return _describe_error(error, "HTTP/2 preface", target, secure)
    return ""


def _split_host_port(target: str, port: int) -> tuple[str, int]:
    """Splits `host:port`, `[::1]:port`, `:port` or `host` into a host and a port. They default to
    localhost and the `port` argument.
    """
    host, _, number = target.rpartition(":")
    if not number.isdecimal():
        host = target
        number = str(port)
    return host.strip("[]") or "localhost", int(number)


def _describe_error(error: Exception, phase: str, target: str, secure: bool) -> str:
    """Describes `error` for the user, given the `phase` of the connection in which it occurred."""
    if isinstance(error, TimeoutError):
        return f"no response to the {phase}"
    if phase == "HTTP/2 preface" and isinstance(error, ConnectionError):
        if secure:
            # In TLS 1.3, the server rejects a client certificate only after the client's side of
            # the handshake has succeeded. The client may then see just a closed connection.
            return f"closed after the TLS handshake: is --cert missing? Also {_PORT_ADVICE}"
        return f"connection closed; {_PORT_ADVICE}; if the member uses TLS, connect to https://{target}"
    if secure:
        import ssl

        from rusd.tls.error_messages import tls_error_reason

        if isinstance(error, ssl.SSLCertVerificationError):
            return f"{UNTRUSTED_TEXT}: {error.verify_message}"
        if isinstance(error, ssl.SSLError):
            if tls_error_reason(error) in _PLAINTEXT_SERVER_REASONS:
                return f"the member does not use TLS; connect to http://{target}"
            return f"TLS failed: {tls_error_reason(error)}"
    reason = (getattr(error, "strerror", None) or str(error)).lower()
    file = getattr(error, "filename", None)
    return f"open {file}: {reason}" if file else reason
