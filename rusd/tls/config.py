"""Validates the TLS flags, and groups them by endpoint: client or peer."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from rusd.config import Config
from rusd.config.go_literals import quote
from rusd.config.url import Url, is_loopback_host
from rusd.tls.ciphers import check_http2_suites, check_suites
from rusd.tls.errors import TlsError


@dataclass(frozen=True, slots=True)
class TlsConfig:
    """The TLS settings of the client endpoint or the peer endpoint. Unset file paths are empty."""

    endpoint: str
    """Which endpoint these settings are for: "client" or "peer"."""
    cert_file: str
    key_file: str
    dial_cert_file: str
    """The certificate presented on outbound connections. If empty, `cert_file` is used."""
    dial_key_file: str
    trusted_ca_file: str
    """The CA bundle for verifying remote certificates. If empty, the system's CAs are used."""
    client_cert_auth: bool
    crl_file: str
    allowed_common_names: tuple[str, ...]
    allowed_hostnames: tuple[str, ...]
    verify_client_address: bool
    """Whether the subject alternative names in a client certificate must match the IP address that
    the connection comes from.
    """
    cipher_suites: tuple[str, ...]
    min_version: str
    max_version: str
    self_signed: bool = False
    """Whether the certificate comes from `--auto-tls` or `--peer-auto-tls`, and so proves no
    identity.
    """

    @property
    def is_empty(self) -> bool:
        """Whether neither a server certificate nor a key is configured."""
        return not self.cert_file and not self.key_file

    @property
    def requires_client_certificate(self) -> bool:
        """Whether inbound connections must present a certificate. As in etcd, setting a trusted CA
        file implies this.
        """
        return self.client_cert_auth or bool(self.trusted_ca_file)

    @property
    def files(self) -> tuple[str, ...]:
        """The certificate, key and CA files from which the SSL contexts are built."""
        files = (self.cert_file, self.key_file, self.dial_cert_file, self.dial_key_file)
        return tuple(file for file in (*files, self.trusted_ca_file) if file)

    def with_self_signed(self, certificate: str, key: str) -> "TlsConfig":
        """Returns a copy of these settings that uses the given self-signed certificate and key
        files.
        """
        return replace(
            self,
            cert_file=certificate,
            key_file=key,
            dial_cert_file=certificate,
            dial_key_file=key,
            self_signed=True,
        )


def validate_tls_flags(config: Config) -> None:
    """Validates the TLS flags. Raises TlsError, with etcd's message, if they are inconsistent."""
    check_suites(config.cipher_suites)
    clients = client_tls_config(config)
    peers = peer_tls_config(config)
    for settings in (clients, peers):
        _validate_endpoint(settings)
    urls = secure_urls(config.client_facing_urls)
    if urls and clients.is_empty and not config.auto_tls:
        if urls[0] in config.listen_metrics_urls:
            raise TlsError(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics "
                f"secure url {urls[0]}"
            )
        raise TlsError(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url "
            f"{urls[0]} with HTTPS scheme"
        )
    if urls:
        check_http2_suites(config.cipher_suites)
    urls = secure_urls(config.listen_peer_urls)
    if urls and peers.is_empty and not config.peer_auto_tls:
        raise TlsError(
            f"cannot listen on TLS for {urls[0].host}:{urls[0].port}: "
            "KeyFile and CertFile are not presented (--peer-cert-file, --peer-key-file)"
        )
    _check_restrictions(clients, config.client_facing_urls)
    if _may_have_peers(config):
        _check_restrictions(peers, config.listen_peer_urls)
    generates_certificate = (config.auto_tls and clients.is_empty) or (
        config.peer_auto_tls and peers.is_empty
    )
    if generates_certificate and not config.self_signed_cert_validity:
        raise TlsError(
            "--self-signed-cert-validity: "
            "selfSignedCertValidity is invalid,it should be greater than 0"
        )


def client_tls_config(config: Config) -> TlsConfig:
    """Returns the TLS settings for `--listen-client-urls`."""
    return TlsConfig(
        endpoint="client",
        cert_file=config.cert_file,
        key_file=config.key_file,
        dial_cert_file=config.client_cert_file,
        dial_key_file=config.client_key_file,
        trusted_ca_file=config.trusted_ca_file,
        client_cert_auth=config.client_cert_auth,
        crl_file=config.client_crl_file,
        allowed_common_names=config.client_cert_allowed_cn,
        allowed_hostnames=config.client_cert_allowed_hostname,
        verify_client_address=False,
        cipher_suites=config.cipher_suites,
        min_version=config.tls_min_version,
        max_version=config.tls_max_version,
    )


def peer_tls_config(config: Config) -> TlsConfig:
    """Returns the TLS settings for peer connections, inbound and outbound."""
    return TlsConfig(
        endpoint="peer",
        cert_file=config.peer_cert_file,
        key_file=config.peer_key_file,
        dial_cert_file=config.peer_client_cert_file,
        dial_key_file=config.peer_client_key_file,
        trusted_ca_file=config.peer_trusted_ca_file,
        client_cert_auth=config.peer_client_cert_auth,
        crl_file=config.peer_crl_file,
        allowed_common_names=config.peer_cert_allowed_cn,
        allowed_hostnames=config.peer_cert_allowed_hostname,
        verify_client_address=not config.peer_skip_client_san_verification,
        cipher_suites=config.cipher_suites,
        min_version=config.tls_min_version,
        max_version=config.tls_max_version,
    )


def _validate_endpoint(settings: TlsConfig) -> None:
    if not settings.is_empty and not (settings.cert_file and settings.key_file):
        raise TlsError(
            "KeyFile and CertFile must both be present"
            f"[key: {settings.key_file}, cert: {settings.cert_file}]"
        )
    if bool(settings.dial_cert_file) != bool(settings.dial_key_file):
        raise TlsError(
            "ClientKeyFile and ClientCertFile must both be present or both absent: "
            f"key: {settings.dial_key_file}, cert: {settings.dial_cert_file}]"
        )
    names = settings.allowed_common_names
    hostnames = settings.allowed_hostnames
    if names and hostnames:
        raise TlsError(
            "AllowedCNs and AllowedHostnames are mutually exclusive "
            f"(cns=[{' '.join(map(quote, names))}], hostnames=[{' '.join(map(quote, hostnames))}])"
        )


def _may_have_peers(config: Config) -> bool:
    """Returns False for a cluster of one whose peer port is plaintext and local, as by default. It
    has no peer traffic to protect, and its peer port gives data only to members.
    """
    return (
        len(config.initial_cluster) != 1
        or bool(config.join or config.pki_dir)
        or any(url.is_secure or not is_loopback_host(url.host) for url in config.listen_peer_urls)
    )


def _check_restrictions(settings: TlsConfig, urls: Sequence[Url]) -> None:
    """Raises TlsError if a flag that limits who may connect to `urls` cannot take effect."""
    prefix = "" if settings.endpoint == "client" else "peer-"
    values = {
        f"--{settings.endpoint}-cert-allowed-cn": settings.allowed_common_names,
        f"--{settings.endpoint}-cert-allowed-hostname": settings.allowed_hostnames,
        f"--{settings.endpoint}-crl-file": settings.crl_file,
        f"--{prefix}client-cert-auth": settings.client_cert_auth,
    }
    if not (flag := next((name for name, value in values.items() if value), "")):
        return
    if not settings.requires_client_certificate:
        raise TlsError(
            f"{flag} would have no effect, because no certificate is required: "
            f"set --{prefix}trusted-ca-file"
        )
    if not secure_urls(urls):
        raise TlsError(
            f"{flag} would have no effect without TLS: "
            f"use https in --listen-{settings.endpoint}-urls, or remove the flag"
        )
    # Safety: without a CA file the system's CAs are trusted, and they sign for anybody.
    if not (
        settings.trusted_ca_file or settings.allowed_common_names or settings.allowed_hostnames
    ):
        raise TlsError(
            f"--{prefix}client-cert-auth would admit any certificate of any public CA: "
            f"set --{prefix}trusted-ca-file"
        )


def secure_urls(urls: Sequence[Url]) -> list[Url]:
    """Returns the URLs that use TLS."""
    return [url for url in urls if url.is_secure]


def plaintext_url_warnings(settings: TlsConfig, urls: Sequence[Url]) -> list[tuple[str, str]]:
    """Returns a (warning, URL) pair for each TLS setting that a plaintext URL ignores."""
    warnings = []
    flag = "--client-cert-auth" if settings.endpoint == "client" else "--peer-client-cert-auth"
    for url in urls:
        if url.is_secure:
            continue
        if not settings.is_empty:
            text = "scheme is http while key and cert files are present"
            warnings.append((f"{text}; ignoring key and cert files", url.text))
        if settings.client_cert_auth:
            text = f"scheme is http while {flag} is enabled"
            warnings.append((f"{text}; ignoring client cert auth for this URL", url.text))
    return warnings
