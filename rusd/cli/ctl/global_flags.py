"""The global flags of `rusd ctl`: endpoints, timeouts, TLS, credentials and output format."""

import os
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.flags import INT, SECONDS, TEXT, CtlFlagType, flag, switch
from rusd.client.options import Options

OUTPUT_FORMATS: Final = ("simple", "fields", "json", "protobuf", "table", "yaml")
_VARIABLE_PREFIX: Final = "ETCDCTL_"
_NEVER_S: Final = 365 * 24 * 3600.0

GLOBAL_FLAGS: Final = (
    flag(
        "endpoints",
        CtlFlagType("list", lambda text: tuple(filter(None, text.split(",")))),
        ("127.0.0.1:2379",),
        "Members to connect to: comma-separated host:port pairs or URLs.",
    ),
    flag("discovery-srv", TEXT, "", "DNS domain whose SRV records list the endpoints.", short="d"),
    flag("discovery-srv-name", TEXT, "", "Suffix of the service name in the SRV records."),
    switch("insecure-discovery", "Accept endpoints without TLS from SRV records.", default=True),
    flag("dial-timeout", SECONDS, 2.0, "Timeout for establishing a connection."),
    flag("command-timeout", SECONDS, 5.0, "Timeout for each request."),
    flag("keepalive-time", SECONDS, 2.0, "Idle time after which a keepalive ping is sent."),
    flag("keepalive-timeout", SECONDS, 6.0, "Timeout for the response to a keepalive ping."),
    flag("max-request-bytes", INT, 0, "Maximum request size in bytes; 0 for no limit."),
    flag("max-recv-bytes", INT, 0, "Maximum response size in bytes; 0 for no limit."),
    flag("cacert", TEXT, "", "CA bundle that verifies the members' certificates."),
    flag("cert", TEXT, "", "Client certificate."),
    flag("key", TEXT, "", "Private key of --cert."),
    switch(
        "insecure-transport",
        "Connect without TLS, unless the endpoint is an https URL.",
        default=True,
    ),
    switch(
        "insecure-skip-tls-verify",
        "Trust any unexpired server certificate that has a name. For tests only.",
    ),
    flag("user", TEXT, "", "NAME[:PASSWORD] to authenticate as. Prompts for a missing password."),
    flag("password", TEXT, "", "Password, if --user has none."),
    flag(
        "auth-jwt-token",
        TEXT,
        "",
        "Token to authenticate with, instead of a user name and password.",
    ),
    flag(
        "write-out",
        TEXT,
        "simple",
        f"Output format: {', '.join(OUTPUT_FORMATS)}.",
        short="w",
        completions=OUTPUT_FORMATS,
    ),
    switch("hex", "Print keys and values in hexadecimal."),
    switch("debug", "Print the values of the global flags."),
)
GLOBAL_FLAG_NAMES: Final = frozenset(each.name for each in GLOBAL_FLAGS)

WATCH_KEY_VARIABLE: Final = "ETCDCTL_WATCH_KEY"
WATCH_RANGE_END_VARIABLE: Final = "ETCDCTL_WATCH_RANGE_END"
_NON_FLAG_VARIABLES: Final = ("ETCDCTL_API", WATCH_KEY_VARIABLE, WATCH_RANGE_END_VARIABLE)


class GlobalFlags(NamedTuple):
    """The values of the global flags. Durations are in seconds."""

    endpoints: tuple[str, ...]
    discovery_srv: str
    discovery_srv_name: str
    insecure_discovery: bool
    dial_timeout: float
    command_timeout: float
    command_timeout_given: bool
    keepalive_time: float
    keepalive_timeout: float
    max_request_bytes: int
    max_recv_bytes: int
    cacert: str
    cert: str
    key: str
    insecure_transport: bool
    insecure_skip_tls_verify: bool
    user: str
    password: str
    auth_jwt_token: str
    write_out: str
    hex: bool
    debug: bool

    @classmethod
    def from_command_line(cls, command_line: Mapping[str, Any]) -> "GlobalFlags":
        """Builds the global flag values from the command line, ETCDCTL_* variables and defaults.

        Raises `CommandError` if a variable is invalid, or is set together with its flag.
        """
        values: dict[str, Any] = {}
        for each in GLOBAL_FLAGS:
            name = each.name
            variable = env_variable_name(name)
            text = os.environ.get(variable)
            if text and name in command_line:
                conflict = f"{variable} and --{name.replace('_', '-')} are both set"
                raise CommandError(f"{conflict}: unset the variable, or remove the flag")
            if text:
                values[name] = each.parse_value(text)
            elif name in command_line:
                values[name] = command_line[name]
        return cls.with_defaults(**values)

    @classmethod
    def with_defaults(cls, **overrides: Any) -> "GlobalFlags":
        """Returns the default values, overridden by the keyword arguments."""
        defaults = {each.name: each.default for each in GLOBAL_FLAGS}
        return cls(
            **{**defaults, "command_timeout_given": "command_timeout" in overrides, **overrides}
        )

    def client_options(self) -> Options:
        """Returns the options of a `rusd.client` transport, without user and password."""
        return Options(
            endpoints=self.endpoints,
            token=self.auth_jwt_token,
            cacert=self.cacert,
            cert=self.cert,
            key=self.key,
            insecure_transport=self.insecure_transport,
            insecure_skip_tls_verify=self.insecure_skip_tls_verify,
            timeout=self.command_timeout,
            # For etcdctl, 0 disables each of these three.
            dial_timeout=self.dial_timeout if self.dial_timeout > 0 else self.command_timeout,
            keepalive_time=self.keepalive_time if self.keepalive_time > 0 else _NEVER_S,
            keepalive_timeout=self.keepalive_timeout if self.keepalive_timeout > 0 else _NEVER_S,
            max_request_bytes=self.max_request_bytes,
            max_response_bytes=self.max_recv_bytes,
        )

    def unknown_variables(self) -> list[str]:
        """Returns the names of the unrecognized ETCDCTL_* variables in the environment."""
        known = {env_variable_name(name) for name in GLOBAL_FLAG_NAMES} | set(_NON_FLAG_VARIABLES)
        return sorted(
            name for name in os.environ if name.startswith(_VARIABLE_PREFIX) and name not in known
        )


def env_variable_name(name: str) -> str:
    """Returns the name of a global flag's environment variable: `dial_timeout` gives
    ETCDCTL_DIAL_TIMEOUT.
    """
    return _VARIABLE_PREFIX + name.upper()
