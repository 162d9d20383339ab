"""Connection options, from keyword arguments and from etcdctl's environment variables."""

import os
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypedDict

from rusd.runtime.redaction import check_no_credentials, redact_argument

FilePath = str | os.PathLike[str]

CONTEXT_VARIABLE: Final = "RUSD_CONTEXT"
_DEFAULT_PORT: Final = 2379
_MAX_PORT: Final = 65535


class ClientOptions(TypedDict, total=False):
    """The keyword arguments of `Client` and `AsyncClient`. Times are in seconds.

    Attributes:
        context: The name of a context from `rusd context list`, which supplies the endpoints and
            the credentials. Other options replace its values.
        user: The user to authenticate as. An expired token is replaced automatically.
        password: That user's password, or a function that returns it and is called for each login.
            A newline at the end of the function's result is ignored.
        token: A token to send instead of authenticating with a password.
        cacert: A PEM file with the CA of the members' certificates; by default the system's CAs.
        cert: A PEM file with the client certificate, for mTLS. Each new connection reads the
            three files again.
        key: A PEM file with that certificate's private key.
        insecure_transport: If false, endpoints without a scheme use TLS even without the files.
        insecure_skip_tls_verify: Trust whichever certificate a member presents. Only for tests.
        timeout: The deadline of a call, including its retries. Default 10.
        dial_timeout: How long to wait for a connection before also trying the next. Default 2.
        keepalive_time: The silence after which a member with open calls is probed. Default 2.
        keepalive_timeout: How long to wait for a probe before also trying others. Default 1.
        auto_sync_interval: How often to update the endpoints from the cluster's member list; 0,
            the default, for never. The configured endpoints stay as a fallback.
        max_request_bytes: The largest request to send; 0, the default, for no limit.
        max_response_bytes: The largest response to accept; 0, the default, for no limit. Watches
            share a stream, so a larger event fails all of them, and this client's locks.
    """

    context: str
    user: str
    password: str | Callable[[], str]
    token: str
    cacert: FilePath
    cert: FilePath
    key: FilePath
    insecure_transport: bool
    insecure_skip_tls_verify: bool
    timeout: float
    dial_timeout: float
    keepalive_time: float
    keepalive_timeout: float
    auto_sync_interval: float
    max_request_bytes: int
    max_response_bytes: int


class Options(NamedTuple):
    """The resolved settings of a client: its endpoints, and every `ClientOptions` field but
    `context`, with defaults filled in.
    """

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    user: str = ""
    password: str | Callable[[], str] = ""
    token: str = ""
    cacert: FilePath = ""
    cert: FilePath = ""
    key: FilePath = ""
    insecure_transport: bool = True
    insecure_skip_tls_verify: bool = False
    timeout: float = 10.0
    dial_timeout: float = 2.0
    keepalive_time: float = 2.0
    keepalive_timeout: float = 1.0
    max_request_bytes: int = 0
    max_response_bytes: int = 0
    auto_sync_interval: float = 0.0

    def __repr__(self) -> str:
        # The default repr of a NamedTuple would show the password and the token.
        return f"Options(endpoints={self.endpoints}, user={self.user!r}, ...)"

    def address(self, endpoint: str) -> tuple[str, bool]:
        """Returns gRPC's target for an endpoint, and whether it uses TLS."""
        scheme, _, target = endpoint.rpartition("://")
        # Everything after a Unix scheme is a socket path, even if it looks like `host:port`.
        if match := re.fullmatch("(unixs?):(?://)?(.*)", endpoint):
            scheme = match[1]
            target = f"unix:{match[2]}"
        else:
            target = target.partition("/")[0]
            if ":" not in target.rpartition("]")[2]:
                target = f"{target}:{_DEFAULT_PORT}"
        # As in etcd's client, an explicit http, https or unixs scheme decides whether TLS is used.
        # For other endpoints, the TLS options decide.
        if scheme not in ("", "unix"):
            return target, scheme != "http"
        has_files = bool(self.cacert or self.cert or self.key)
        return target, has_files or self.insecure_skip_tls_verify or not self.insecure_transport

    def check_files(self) -> None:
        """Raises OSError if a TLS file is unreadable, and ValueError if only one of `cert` and
        `key` is set.
        """
        if bool(self.cert) != bool(self.key):
            raise ValueError(
                f"KeyFile and CertFile must both be present[key: {self.key}, cert: {self.cert}]"
            )
        for path in (self.cacert, self.key, self.cert):
            if path:
                open(path, "rb").close()


def split_target(target: str) -> tuple[str, int]:
    """Returns the host and the port of `host:port`. Raises OSError."""
    host, _, port = target.rpartition(":")
    if not port.isdecimal() or int(port) > _MAX_PORT:
        raise OSError(f"{target}: the port must be a number up to {_MAX_PORT}")
    return host.strip("[]") or "localhost", int(port)


def _parse_duration(text: str) -> float:
    # This import and the next are deferred, because `rusd.config` would add a quarter to the
    # client's import time.
    from rusd.config.go_literals import parse_duration

    return parse_duration(text)


def _parse_boolean(text: str) -> bool:
    from rusd.config.go_literals import parse_bool

    return parse_bool(text)


def _parse_endpoints(text: str) -> tuple[str, ...]:
    check_no_credentials(text)
    return tuple(filter(None, map(str.strip, text.split(","))))


_ENVIRONMENT_VARIABLES: Final[dict[str, tuple[str, Callable[[str], object]]]] = {
    "ETCDCTL_ENDPOINTS": ("endpoints", _parse_endpoints),
    "ETCDCTL_USER": ("user", str),
    "ETCDCTL_PASSWORD": ("password", str),
    "ETCDCTL_AUTH_JWT_TOKEN": ("token", str),
    "ETCDCTL_CACERT": ("cacert", str),
    "ETCDCTL_CERT": ("cert", str),
    "ETCDCTL_KEY": ("key", str),
    "ETCDCTL_INSECURE_TRANSPORT": ("insecure_transport", _parse_boolean),
    "ETCDCTL_INSECURE_SKIP_TLS_VERIFY": ("insecure_skip_tls_verify", _parse_boolean),
    "ETCDCTL_COMMAND_TIMEOUT": ("timeout", _parse_duration),
    "ETCDCTL_DIAL_TIMEOUT": ("dial_timeout", _parse_duration),
    "ETCDCTL_KEEPALIVE_TIME": ("keepalive_time", _parse_duration),
    "ETCDCTL_KEEPALIVE_TIMEOUT": ("keepalive_timeout", _parse_duration),
    "ETCDCTL_MAX_REQUEST_BYTES": ("max_request_bytes", int),
    "ETCDCTL_MAX_RECV_BYTES": ("max_response_bytes", int),
}


def _from_environment() -> dict[str, Any]:
    values: dict[str, Any] = {}
    for variable, (name, parse) in _ENVIRONMENT_VARIABLES.items():
        if text := os.environ.get(variable):
            try:
                values[name] = parse(text)
            except ValueError as error:
                raise ValueError(f"{variable}={redact_argument(text)}: {error}") from None
    if "user" in values and "password" not in values:
        values["user"], _, values["password"] = values["user"].partition(":")
    return values


def _from_context(name: str, given: ClientOptions) -> dict[str, Any]:
    # This import is deferred, because most clients use no context.
    from rusd.client.contexts import load_context

    values = load_context(name).settings_beside(given)
    # Safety: an empty user or token must not fall back to the context's certificate, often root's.
    logins = [given.get(each) for each in ("user", "token") if each in given]
    if logins and not any(logins) and values.get("cert"):
        raise ValueError("the user or token is empty: omit it to use the context's certificate")
    return values


def check_scheme(endpoint: str) -> None:
    """Raises ValueError for an unknown scheme. A misspelled "https" must not send a password in the
    clear. Also raises it for credentials in the URL, which errors and logs would repeat.
    """
    check_no_credentials(endpoint)
    if endpoint.rpartition("://")[0] not in ("", "http", "https", "unix", "unixs"):
        raise ValueError(f"{endpoint}: the scheme must be http, https, unix or unixs")


def resolve_options(endpoints: str | Sequence[str] | None, given: ClientOptions) -> Options:
    """Builds and validates a client's settings from its constructor arguments, and a context or
    the ETCDCTL_* variables. Raises ValueError, TypeError and OSError.

    A context and the variables are used only if `endpoints` is None, so that their credentials are
    never sent to a different cluster.
    """
    if unknown := sorted(given.keys() - {"context", *Options._fields}):
        raise TypeError(
            f"unknown client option {', '.join(unknown)}; give the members' addresses as in "
            f'Client(["127.0.0.1:2379"]), and see ClientOptions for the other settings'
        )
    given = given.copy()
    if endpoints is None and given.get("context") is None:
        for variable in CONTEXT_VARIABLE, "ETCDCTL_ENDPOINTS":
            # Safety: an empty value, as from an unset variable, must not select another cluster.
            if os.environ.get(variable) == "":
                raise ValueError(f"{variable} is empty: give it a value, or unset it")
    if (context := given.pop("context", None)) is not None:
        if endpoints is not None:
            raise ValueError("give either endpoints or a context, which has its own")
        values = _from_context(context, given)
    elif endpoints is None and (context := os.environ.get(CONTEXT_VARIABLE)):
        if os.environ.get("ETCDCTL_ENDPOINTS"):
            raise ValueError(f"{CONTEXT_VARIABLE} and ETCDCTL_ENDPOINTS are both set: unset one")
        values = _from_context(context, given)
    elif endpoints is None:
        values = _from_environment()
    else:
        listed = _parse_endpoints(endpoints) if isinstance(endpoints, str) else tuple(endpoints)
        values = {"endpoints": listed}
    options = Options(**{**values, **given})
    if not options.endpoints:
        raise ValueError("at least one endpoint is required")
    for endpoint in options.endpoints:
        check_scheme(endpoint)
    if bool(options.user) != bool(options.password):
        raise ValueError("user and password must be given together")
    if not (options.token.isascii() and options.token.isprintable()):
        raise ValueError("the token must be printable ASCII, without a trailing newline")
    for name in ("timeout", "dial_timeout", "keepalive_time", "keepalive_timeout"):
        if not getattr(options, name) > 0:
            raise ValueError(f"{name} must be positive")
    if not options.auto_sync_interval >= 0:
        raise ValueError("auto_sync_interval must not be negative")
    options.check_files()
    return options
