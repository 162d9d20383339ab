"""The client that `rusd ctl` commands use: a wrapper around the `rusd.client` transport that
exchanges raw protobuf messages.

It converts the global flags to transport options, and errors to etcdctl's messages.
"""

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Final

import click

from rusd.cli.ctl.connectivity import UNTRUSTED_TEXT, probe_endpoint
from rusd.cli.ctl.errors import CtlRequestError
from rusd.cli.ctl.global_flags import FOREVER_S, GlobalFlags
from rusd.client.dialing import diagnose_key_types
from rusd.client.errors import NO_LEADER, ClientError, RejectedError
from rusd.client.methods import Method, Request, Response
from rusd.client.options import Options
from rusd.client.runtime import ThreadRuntime, iterate, run
from rusd.client.transport import Transport

DEADLINE_EXCEEDED_TEXT: Final = "context deadline exceeded"
_EXTENSION_BY_SERVICE: Final = {"rusd.Insight": "insight", "rusdstandby.Standby": "standby"}
_SERVER_ERROR_PREFIXES: Final = ("etcdserver: ", "auth: ", "election: ", "session: ", "rusd: ")


class CtlClient:
    """Sends requests to a cluster with the retry rules of `rusd.client`, and etcdctl's error
    messages.
    """

    def __init__(self, settings: GlobalFlags, *, retry: bool = True) -> None:
        """Creates a client, which connects on its first request. Raises OSError or ValueError for
        unusable TLS files.

        If `retry` is false, a unary request to an unavailable member fails immediately, with the
        reason.
        """
        self.settings = settings
        self._retry = retry
        options = settings.client_options()
        options.check_files()
        self.transport = self._new_transport(options)
        self._has_warned = False

    def _new_transport(self, options: Options) -> Transport:
        return Transport(options, ThreadRuntime(), self._warn_if_all_unreachable)

    def close(self) -> None:
        """Closes all connections."""
        run(self.transport.close())

    def for_endpoint(self, endpoint: str, *, retry: bool = True) -> "CtlClient":
        """Returns a client for a single endpoint, with the same credentials. The caller
        closes it.
        """
        client = CtlClient(self.settings._replace(endpoints=(endpoint,)), retry=retry)
        client.transport = self.transport.for_endpoint(endpoint, client._warn_if_all_unreachable)
        return client

    def authenticate(self, user: str, password: str) -> None:
        """Authenticates as `user`, so that later requests carry an auth token. Succeeds without a
        token if the cluster has authentication disabled.

        On failure, raises `CtlRequestError` and keeps the previous credentials.
        """
        anonymous = self.transport
        self.transport = self._new_transport(
            anonymous.options._replace(user=user, password=password)
        )
        try:
            self.token()
        except CtlRequestError:
            self.close()
            self.transport = anonymous
            raise
        run(anonymous.close())

    def token(self) -> str:
        """Returns the auth token that requests carry, which may be empty. Raises
        `CtlRequestError`.
        """
        with self.translate_errors():
            return run(self.transport.token(self.transport.deadline(None), retry=self._retry))

    def call(
        self, method: Method[Request, Response], request: Request, timeout_s: float | None = None
    ) -> Response:
        """Sends a unary request. `timeout_s` defaults to --command-timeout. Raises
        `CtlRequestError`.
        """
        if timeout_s == FOREVER_S:
            self._require_trusted_endpoint()
        with self.translate_errors():
            return run(self.transport.call(method, request, timeout_s, retry=self._retry))

    def _require_trusted_endpoint(self) -> None:
        """Raises `CtlRequestError` if no endpoint's certificate is trusted. A request without a
        timeout waits for a member that is down, but waiting cannot change that.
        """
        for endpoint in self.settings.endpoints:
            target, is_secure = self.transport.options.address(endpoint)
            reason = probe_endpoint(target, is_secure, self.settings) if is_secure else ""
            if not reason.startswith(UNTRUSTED_TEXT):
                return
        raise CtlRequestError(f"{endpoint}: {reason}")

    def stream(
        self, method: Method[Request, Response], request: Request, timeout_s: float | None = None
    ) -> Generator[Response, None, None]:
        """Yields the responses of a server-streaming read, all within `timeout_s` if it is given.
        Raises `CtlRequestError`.
        """
        with self.translate_errors():
            yield from iterate(self.transport.responses(method, request, timeout_s))

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Converts a ClientError into a `CtlRequestError` with etcdctl's message."""
        try:
            yield
        except ClientError as error:
            if error.code != "DEADLINE_EXCEEDED":
                raise CtlRequestError(
                    self._error_message(error),
                    code=error.code,
                    is_rejection=isinstance(error, RejectedError),
                ) from None
            if reasons := self._diagnose_all_endpoints():
                raise CtlRequestError(f"{DEADLINE_EXCEEDED_TEXT} ({reasons})") from None
            raise CtlRequestError(DEADLINE_EXCEEDED_TEXT, is_member_slow=True) from None

    def _error_message(self, error: ClientError) -> str:
        if not error.code or error.details.startswith(_SERVER_ERROR_PREFIXES):
            return self.settings.complete_commands(error.details)
        if not self._retry and (reason := self._diagnose_endpoint(self.settings.endpoints[0])):
            return reason
        name = error.code.title().replace("_", "")
        message = f"rpc error: code = {name} desc = {error.details}"
        if error.code == "UNIMPLEMENTED":
            message += "; if this server is etcd, set --endpoints to a rusd member"
            for service, extension in _EXTENSION_BY_SERVICE.items():
                if error.details.endswith(service):
                    message += f". If it is rusd, add {extension} to its --extensions"
        return message

    def _diagnose_endpoint(self, endpoint: str) -> str:
        """Dials an endpoint to find out why it is unreachable, which gRPC does not report
        clearly.
        """
        options = self.transport.options
        reason = probe_endpoint(*options.address(endpoint), self.settings)
        return reason or diagnose_key_types(endpoint, options)

    def _diagnose_all_endpoints(self) -> str:
        """Returns a one-line description of the endpoints that have no leader or are unreachable,
        each with its reason; "" if there are none.
        """
        lines = []
        for endpoint in sorted(self.settings.endpoints):
            if self.transport.failures.get(endpoint) == NO_LEADER:
                lines.append(f"{endpoint}: no leader")
            elif reason := self._diagnose_endpoint(endpoint):
                lines.append(f"{endpoint}: {reason}")
        return "; ".join(lines)

    def _warn_if_all_unreachable(self, _endpoint: str) -> None:
        endpoints = self.settings.endpoints
        if self._has_warned or not self._retry or self.transport.failures.keys() < {*endpoints}:
            return
        reasons = {endpoint: self._diagnose_endpoint(endpoint) for endpoint in sorted(endpoints)}
        if all(reasons.values()):
            self._has_warned = True
            text = "; ".join(f"{endpoint}: {reason}" for endpoint, reason in reasons.items())
            click.echo(f"{text}; trying again", err=True)
