"""Decides which servers belong to a context, and keeps an imported context's endpoints current."""

import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from rusd.client import contexts
from rusd.client.contexts import Context, ContextError
from rusd.client.options import CONTEXT_VARIABLE, Options

if TYPE_CHECKING:
    from rusd.cli.ctl.adapter import CtlClient

_TIMEOUT_S: Final = 1.0


def has_endpoints(context: Context, endpoints: Sequence[str]) -> bool:
    """Returns whether a context lists all `endpoints`, with or without their scheme."""
    address_of = Options(cacert=context.cacert).address
    return set(map(address_of, endpoints)) <= set(map(address_of, context.endpoints))


def context_of_endpoints(endpoints: Sequence[str]) -> str:
    """Returns the name of the current context if its CA vouches for `endpoints`, or else ""."""
    try:
        name = os.environ.get(CONTEXT_VARIABLE) or contexts.current_context_name()
        context = contexts.load_context(name) if name else None
        if context is None or not context.cacert or not endpoints:
            return ""
        address_of = Options(cacert=context.cacert).address
        is_https = all(each.startswith("https://") for each in endpoints)
        is_listed = has_endpoints(context, endpoints)
    except (ContextError, OSError, ValueError):
        return ""  # A context that the command has not asked for must not stop it.
    if not (is_https or (is_listed and all(address_of(each)[1] for each in endpoints))):
        return ""
    # Each later connection is verified too, so one member that responds is enough.
    is_member = (is_listed and is_https) or any(
        _is_signed_by(context, address_of(each)[0]) for each in endpoints
    )
    return name if is_member else ""


def context_listing(endpoint: str) -> str:
    """Returns the name of a context that lists `endpoint`, preferably the current one, or ""."""
    with suppress(OSError):
        for name in (contexts.current_context_name(), *contexts.context_names()):
            with suppress(ValueError, OSError):
                if has_endpoints(contexts.load_context(name), [endpoint]):
                    return name
    return ""


def _is_signed_by(context: Context, target: str) -> bool:
    # Imported here because most commands need no handshake of their own.
    from rusd.tls.trust import client_ssl_context

    with suppress(OSError, ValueError):
        address = urlsplit(f"//{target}")
        tls = client_ssl_context(context.cacert, context.cert, context.key, verify=True)
        with (
            socket.create_connection((address.hostname, address.port or 443), _TIMEOUT_S) as plain,
            tls.wrap_socket(plain, server_hostname=address.hostname),
        ):
            return True
    return False


def follow_members(name: str, client: "CtlClient") -> set[str]:
    """Replaces the endpoints of an imported context by the voters' client URLs. Returns the
    endpoints that it has dropped.

    A context that names no member, such as that of a load balancer, stays as it is. So does any
    whose cluster cannot confirm its members, or whose file cannot be written.
    """
    # Imported here because `rusd healthcheck` must not load grpcio.
    from rusd.client.errors import ClientError
    from rusd.client.methods import MEMBER_LIST
    from rusd.client.runtime import run
    from rusd.pb.rpc_pb2 import MemberListRequest

    with suppress(ClientError, ContextError, OSError):
        if not contexts.is_imported(context := contexts.load_context(name)):
            return set()
        request = MemberListRequest(linearizable=True)
        members = run(client.transport.call(MEMBER_LIST, request, _TIMEOUT_S)).members
        urls = [url for each in members if not each.isLearner for url in each.clientURLs[:1]]
        kept = [each for each in context.endpoints if each in urls]
        # Safety: only with TLS does the context's CA decide who gets its credentials.
        added = [each for each in urls if each.startswith("https://")]
        endpoints = tuple(dict.fromkeys((*kept, *added)))
        if kept and endpoints != context.endpoints:
            contexts.save_context(context._replace(endpoints=endpoints))
            return set(context.endpoints) - set(endpoints)
    return set()
