"""The credentials and options of a gRPC channel to one member."""

import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Final, NamedTuple, cast
from urllib.parse import quote

import grpc

from rusd.client.options import FilePath, Options
from rusd.client.runtime import ChannelOptions

_MAX_PORT: Final = 65535
_SERVER_KEY_TYPES: Final = ("RSA", "ECDSA P-256", "ECDSA P-384")
"""The key types that grpcio supports in a server's certificate.

They follow from the signature algorithms that grpcio offers, for which it has no setting.
"""
_CA_KEY_TYPES: Final = (*_SERVER_KEY_TYPES, "ECDSA P-521", "Ed25519")
"""The key types that grpcio accepts in a CA's certificate."""
_GRPCIO_VERSION: Final = tuple(map(int, re.findall(r"\d+", grpc.__version__)))
_CLIENT_KEY_TYPES: Final = _CA_KEY_TYPES if _GRPCIO_VERSION < (1, 86, 1) else _SERVER_KEY_TYPES
"""The key types with which grpcio can sign as a client."""
_KEY_TYPE_ERROR: Final = (
    "{} has a key of type {}, which grpcio cannot use: issue it with an RSA, P-256 or P-384 key"
)


class ChannelArguments(NamedTuple):
    """The target, TLS credentials and options with which a gRPC channel is created."""

    target: str
    credentials: Any
    """The gRPC channel credentials; None without TLS."""
    options: ChannelOptions


def split_target(target: str) -> tuple[str, int]:
    """Returns the host and the port of `host:port`. Raises OSError."""
    host, _, port = target.rpartition(":")
    if not port.isdecimal() or int(port) > _MAX_PORT:
        raise OSError(f"{target}: the port must be a number up to {_MAX_PORT}")
    return host.strip("[]") or "localhost", int(port)


def resolve(endpoint: str, options: Options) -> list[str]:
    """Returns the `ip:port` addresses of `endpoint`, each of which may be another member. gRPC
    would stay with the first that accepts a connection. Blocks, and raises OSError.
    """
    target, _ = options.address(endpoint)
    if target.startswith("unix:"):
        return [target]
    host, number = split_target(target)
    hosts: Sequence[str] = (host,)
    if host.endswith("."):
        from rusd.runtime.resolver import find_in_hosts_file

        hosts = find_in_hosts_file(host) or hosts
    found = chain(*(socket.getaddrinfo(each, number, type=socket.SOCK_STREAM) for each in hosts))
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    pairs = (socket.getnameinfo(cast(Any, each[4]), numeric) for each in found)
    return [f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip, port in pairs]


def channel_arguments(endpoint: str, options: Options, *addresses: str) -> ChannelArguments:
    """Returns the arguments for a gRPC channel to `endpoint`, or to the first of its `ip:port`
    `addresses` that accepts a connection. Raises OSError.

    It reads the TLS files each time, so that new connections use rotated certificates. It connects
    to the member, and blocks, with `insecure_skip_tls_verify` and for a host name with two labels.
    """
    target, secure = options.address(endpoint)
    if target.startswith(":"):
        target = f"localhost{target}"
    settings: list[tuple[str, str | int]] = [
        ("grpc.max_receive_message_length", options.max_response_bytes or -1),
        ("grpc.max_send_message_length", -1),
        ("grpc.enable_http_proxy", 0),
        # Without its own subchannel pool, a new channel would inherit the reconnect backoff of
        # other channels to the same member.
        ("grpc.use_local_subchannel_pool", 1),
        # Ignore gRPC service configs in DNS records. A retry policy in one could make gRPC send a
        # write twice.
        ("grpc.service_config_disable_resolution", 1),
    ]
    authority = target
    target, *others = addresses = addresses or (target,)
    # gRPC staggers its connection attempts over a list of addresses, but the list must be of one
    # family. So IPv4 addresses are written as IPv4-mapped IPv6 addresses.
    if others:
        mapped = (re.sub(r"^([\d.]+):", r"[::ffff:\1]:", each) for each in addresses)
        target = f"ipv6:{quote(','.join(mapped), safe='[]:,')}"
    is_verified = secure and not options.insecure_skip_tls_verify
    if is_verified and (wildcard := _short_wildcard(addresses, authority, options)):
        settings.append(("grpc.ssl_target_name_override", wildcard))
    elif target != authority and (is_verified or not secure):
        # The target is now an IP address, so pass the endpoint's own name as the authority. TLS
        # verifies the server's certificate against that name.
        settings.append(("grpc.default_authority", authority))
    if not secure:
        return ChannelArguments(target, None, settings)
    ca_bundle, key, certificate = (
        _read_pem(path) if path else None for path in (options.cacert, options.key, options.cert)
    )
    if options.insecure_skip_tls_verify:
        ca_bundle, (name, *_) = _fetch_server_certificate(addresses, authority, options)
        settings.append(("grpc.ssl_target_name_override", name))
    elif ca_bundle is None:
        ca_bundle = _system_ca_bundle()
    credentials = grpc.ssl_channel_credentials(ca_bundle, key, certificate)
    return ChannelArguments(target, credentials, settings)


def diagnose_key_types(endpoint: str, options: Options, *addresses: str) -> str:
    """Returns which certificate has a type of key that grpcio cannot use, or "" if it finds none.

    gRPC reports only a failed handshake. This connects as `channel_arguments` does, and blocks.
    """
    target, secure = options.address(endpoint)
    if not secure:
        return ""
    # The diagnosis is optional. If it fails, the caller reports its original error.
    with suppress(OSError, ValueError):
        # In the client's certificate file only the first certificate, its own, matters.
        if options.cert:
            key_type = _key_types(_read_pem(options.cert))[0]
            if key_type not in _CLIENT_KEY_TYPES:
                return _KEY_TYPE_ERROR.format(f"the certificate {options.cert}", key_type)
        # In the CA bundle any certificate may be the issuer, so one usable key is enough.
        if options.cacert:
            found = _key_types(_read_pem(options.cacert))
            if set(found).isdisjoint(_CA_KEY_TYPES):
                return _KEY_TYPE_ERROR.format(f"the certificate {options.cacert}", found[0])
        certificate, _ = _fetch_server_certificate(addresses or (target,), target, options)
        if (key_type := _key_types(certificate)[0]) not in _SERVER_KEY_TYPES:
            return _KEY_TYPE_ERROR.format("the member's certificate", key_type)
    return ""


def _key_types(pem: bytes) -> list[str]:
    """Returns the type of the key of each certificate. Raises ValueError if there is none."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec

    def key_type(certificate: x509.Certificate) -> str:
        algorithm = certificate.public_key_algorithm_oid
        if algorithm == x509.PublicKeyAlgorithmOID.RSASSA_PSS:
            return "RSA-PSS"
        try:
            key = certificate.public_key()
        except UnsupportedAlgorithm:
            return algorithm.dotted_string
        if isinstance(key, ec.EllipticCurvePublicKey):
            return "ECDSA " + re.sub(r"secp(\d+)r1", r"P-\1", key.curve.name)
        return type(key).__name__.removesuffix("PublicKey")

    return list(map(key_type, x509.load_pem_x509_certificates(pem)))


def _short_wildcard(addresses: Sequence[str], authority: str, options: Options) -> str:
    """Returns `*.etcd` if the host is `m1.etcd` and its certificate has that wildcard, else "".

    Go matches such a wildcard. gRPC does not, but can require a certificate with exactly that name.
    So this unverified connection only chooses between two names that are both valid for the host.
    """
    if match := re.fullmatch(r"\w[\w-]*\.(\w[\w-]*)\.?:\d+", authority, re.ASCII):
        # If the certificate cannot be fetched, use no wildcard. The gRPC channel then reports why
        # it cannot connect.
        with suppress(OSError, ValueError):
            _, names = _fetch_server_certificate(addresses, authority, options)
            return next((name for name in names if name.lower() == f"*.{match[1].lower()}"), "")
    return ""


def _read_pem(path: FilePath) -> bytes:
    with open(path, "rb") as file:
        content = file.read()
    # gRPC would treat an empty CA file as no CA file, and trust its default roots instead.
    if not content.strip():
        raise OSError(f"{path} is empty")
    return content


def _system_ca_bundle() -> bytes | None:
    """Returns the contents of the system's CA bundle. Returns None if there is none, in which case
    grpcio uses its built-in roots.
    """
    import ssl

    path = ssl.get_default_verify_paths().cafile
    return _read_pem(path) if path else None


def _connect_to_any(addresses: Sequence[str], timeout_s: float) -> socket.socket:
    for address in addresses[:-1]:
        with suppress(OSError):
            return socket.create_connection(split_target(address), timeout_s / len(addresses))
    return socket.create_connection(split_target(addresses[-1]), timeout_s)


def _fetch_server_certificate(
    addresses: Sequence[str], authority: str, options: Options
) -> tuple[bytes, list[str]]:
    """Connects to a server without verification, and returns its PEM certificate and one or more
    host names that the certificate covers.

    This implements `insecure_skip_tls_verify`: gRPC cannot skip verification, so the channel is set
    up to trust exactly this certificate.
    """
    import ssl

    from cryptography import x509

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if options.cert:
        context.load_cert_chain(options.cert, options.key, password=lambda: "")
    if authority.startswith("unix:"):
        host = "localhost"
        plain = socket.socket(socket.AF_UNIX)
    else:
        host, _ = split_target(authority)
        plain = _connect_to_any(addresses, options.dial_timeout)
    with plain:
        if authority.startswith("unix:"):
            plain.settimeout(options.dial_timeout)
            plain.connect(authority.removeprefix("unix:"))
        with context.wrap_socket(plain, server_hostname=host) as secured:
            der = secured.getpeercert(binary_form=True) or b""
    certificate = x509.load_der_x509_certificate(der)
    common_names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    names = [str(each.value) for each in common_names]
    with suppress(x509.ExtensionNotFound):
        alternative = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names = alternative.value.get_values_for_type(x509.DNSName) or [
            str(each) for each in alternative.value.get_values_for_type(x509.IPAddress)
        ]
    return ssl.DER_cert_to_PEM_cert(der).encode(), names or [host]
