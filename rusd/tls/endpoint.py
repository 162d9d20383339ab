"""Sets up TLS for the client endpoint and the peer endpoint.

`rusd.tls.config.validate_tls_flags` has already validated the flags. This module loads and checks
the files.
"""

import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from rusd.config import Config
from rusd.config.url import Url
from rusd.runtime.log import Logger
from rusd.tls.acceptor import HandshakeLimits, Handshakes
from rusd.tls.config import (
    Settings,
    client_settings,
    peer_settings,
    plain_url_notices,
    secure_urls,
)
from rusd.tls.context import dial_context, server_context
from rusd.tls.dialer import Dialing
from rusd.tls.errors import ExpiredError
from rusd.tls.reload import Reloaded, check_pair
from rusd.tls.self_signed import self_signed
from rusd.tls.verify import Admission

_PEERS_PENDING: Final = 64
"""Maximum concurrent handshakes on the peer URLs. It is low so that unauthenticated clients cannot
use up the file descriptors reserved for peers.
"""


def open_clients(config: Config, log: Logger) -> Handshakes | None:
    """Returns the TLS acceptor for the client and metrics URLs, or None if none uses TLS. Raises
    TlsError.
    """
    settings = client_settings(config)
    urls = (*config.listen_client_urls, *config.listen_metrics_urls)
    if config.auto_tls:
        settings = _made(settings, config, urls, log)
    _tell(settings, urls, log)
    if not secure_urls(urls):
        return None
    if settings.dial_cert_file:  # validated, although it is never presented
        with suppress(ExpiredError):
            check_pair(settings.dial_cert_file, settings.dial_key_file)
    return _handshakes(settings, Admission(settings, log), log)


def open_peers(config: Config, log: Logger) -> tuple[Handshakes | None, Dialing]:
    """Returns the TLS acceptor and dialer for peer connections. Raises TlsError.

    The acceptor is None if no peer listen URL uses TLS.
    """
    settings = peer_settings(config)
    urls = config.listen_peer_urls
    if config.peer_auto_tls:
        settings = _made(settings, config, urls, log)
    _tell(settings, urls, log)
    admission = Admission(settings, log)
    handshakes = _handshakes(settings, admission, log) if secure_urls(urls) else None
    contexts = _contexts(dial_context, settings, log)
    return handshakes, Dialing(contexts, admission)


def _handshakes(settings: Settings, admission: Admission, log: Logger) -> Handshakes:
    log.info(
        f"starting with {settings.side} TLS",
        **{
            "cert": settings.cert_file,
            "key": settings.key_file,
            "trusted-ca": settings.trusted_ca_file,
            "client-cert-auth": settings.client_cert_auth,
            "crl-file": settings.crl_file,
            "cipher-suites": list(settings.cipher_suites),
        },
    )
    contexts = _contexts(server_context, settings, log)
    names_users = settings.side == "client" and settings.client_cert_auth
    limits = (
        HandshakeLimits() if settings.side == "client" else HandshakeLimits(pending=_PEERS_PENDING)
    )
    return Handshakes(settings.side, contexts, admission, names_users, log, limits)


def _contexts(
    make: Callable[..., ssl.SSLContext], settings: Settings, log: Logger
) -> Reloaded[ssl.SSLContext]:
    make_expired = partial(make, settings, expired=True)
    return Reloaded(partial(make, settings), settings.files, log, make_expired)


def _made(settings: Settings, config: Config, urls: Sequence[Url], log: Logger) -> Settings:
    if not settings.is_empty:
        log.warn(f"ignoring {settings.side} auto TLS since certs given")
        return settings
    hosts = ["localhost" if url.is_unix else url.host for url in urls]
    return self_signed(
        settings, Path(config.data_dir), hosts, config.self_signed_cert_validity, log
    )


def _tell(settings: Settings, urls: Sequence[Url], log: Logger) -> None:
    """Logs a warning for each TLS setting that has no effect."""
    for notice, url in plain_url_notices(settings, urls):
        log.warn(notice, **{f"{settings.side}-url": url})
    named = settings.allowed_common_names or settings.allowed_hostnames or settings.crl_file
    if named and not settings.asks_certificate:
        log.warn(
            f"{settings.side} certificates are not required, so the allowed names and the CRL have "
            "no effect; set a trusted CA file"
        )
