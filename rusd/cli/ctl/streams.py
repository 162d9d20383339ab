"""Streaming calls, through grpcio, which takes longer to import than most unary calls."""

import os
import queue
import ssl
import urllib.parse
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # else it logs each failed handshake

import grpc

from rusd.cli.ctl.client import address, failure
from rusd.cli.ctl.methods import Method, Request, Response
from rusd.cli.ctl.settings import Settings
from rusd.wire.grpc import Code

Metadata = list[tuple[str, str]]


def dial(text: str, settings: Settings, kind: Any = grpc) -> Any:
    """Return a channel to the endpoint `text`; `kind` is the module `grpc` or `grpc.aio`."""
    target, secure = address(text, settings)
    options: list[tuple[str, str | int]] = [
        ("grpc.max_receive_message_length", settings.max_recv_bytes or -1),
        ("grpc.max_send_message_length", settings.max_request_bytes or -1),
        ("grpc.enable_http_proxy", 0),
        # Otherwise a new channel inherits the reconnect backoff of others to the same member.
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.keepalive_time_ms", max(int(settings.keepalive_time * 1000), 10_000)),
        ("grpc.keepalive_timeout_ms", max(int(settings.keepalive_timeout * 1000), 1)),
        # gRPC's name for the time that one attempt to connect may take.
        ("grpc.min_reconnect_backoff_ms", max(int(settings.dial_timeout * 1000), 100)),
    ]
    if not secure:
        return kind.insecure_channel(target, options=options)
    authority, key, certificate = (
        Path(path).read_bytes() if path else None
        for path in (settings.cacert, settings.key, settings.cert)
    )
    if settings.insecure_skip_tls_verify:
        authority, name = _whoever(urllib.parse.urlsplit(f"//{target}"), settings)
        options.append(("grpc.ssl_target_name_override", name))
    credentials = grpc.ssl_channel_credentials(authority, key, certificate)
    return kind.secure_channel(target, credentials, options=options)


def _whoever(url: urllib.parse.SplitResult, settings: Settings) -> tuple[bytes, str]:
    """Return the certificate that the member shows, and a host name in it. With
    --insecure-skip-tls-verify the client trusts exactly this one: gRPC cannot skip the
    verification.
    """
    import socket

    from cryptography import x509

    host, port = url.hostname or "", url.port or 443
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if settings.cert:
        context.load_cert_chain(settings.cert, settings.key)
    with (
        socket.create_connection((host, port), settings.dial_timeout) as plain,
        context.wrap_socket(plain, server_hostname=host) as shown,
    ):
        der = shown.getpeercert(binary_form=True) or b""
    certificate = x509.load_der_x509_certificate(der)
    names = [host]
    with suppress(x509.ExtensionNotFound):
        alternative = certificate.extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        ).value
        names = alternative.get_values_for_type(x509.DNSName) or [
            str(each) for each in alternative.get_values_for_type(x509.IPAddress)
        ]
    return ssl.DER_cert_to_PEM_cert(der).encode(), names[0]


def listen(
    channel: Any,
    method: Method[Request, Response],
    request: Request,
    metadata: Metadata,
    seconds: float | None,
) -> Iterator[Response]:
    """Make a call that gets a stream of answers; iteration raises Failure."""
    call = channel.unary_stream(
        method.path,
        request_serializer=method.request.SerializeToString,
        response_deserializer=method.response.FromString,
    )(request, timeout=seconds, metadata=metadata)
    return _answers(call)


class Stream(Generic[Request, Response]):
    """A bidirectional stream: `send` sends a request, and iteration gives the answers."""

    def __init__(self, channel: Any, method: Method[Request, Response], metadata: Metadata) -> None:
        """The stream owns `channel`."""
        self._channel = channel
        self._requests: queue.SimpleQueue[Request | None] = queue.SimpleQueue()
        self._call = channel.stream_stream(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.response.FromString,
        )(iter(self._requests.get, None), metadata=metadata)

    def send(self, request: Request) -> None:
        self._requests.put(request)

    def close(self) -> None:
        self._requests.put(None)
        self._channel.close()

    def __iter__(self) -> Iterator[Response]:
        """Iterate over the answers; raises Failure when the stream breaks."""
        return _answers(self._call)


def _answers(call: Any) -> Iterator[Any]:
    try:
        yield from call
    except grpc.RpcError as error:
        code: Any = error.code()
        raise failure(Code(code.value[0]), error.details() or "") from None
