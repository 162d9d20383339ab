"""The global flags of `rusd ctl`: endpoints, timeouts, TLS, login, and output format."""

import os
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.flags import INT, SECONDS, TEXT, Kind, flag, switch
from rusd.client.options import Options

FORMATS: Final = ("simple", "fields", "json", "protobuf", "table", "yaml")
_PREFIX: Final = "ETCDCTL_"
_NEVER_S: Final = 365 * 24 * 3600.0

GLOBAL_FLAGS: Final = (
    flag(
        "endpoints",
        Kind("list", lambda text: tuple(filter(None, text.split(",")))),
        ("127.0.0.1:2379",),
        "Members to call: host:port or URLs, separated by commas.",
    ),
    flag("discovery-srv", TEXT, "", "DNS domain whose SRV records name the members.", short="d"),
    flag("discovery-srv-name", TEXT, "", "Suffix of the service name in these records."),
    switch("insecure-discovery", "Accept members without TLS from SRV records.", True),
    flag("dial-timeout", SECONDS, 2.0, "How long to wait for a connection."),
    flag("command-timeout", SECONDS, 5.0, "How long to wait for an answer."),
    flag("keepalive-time", SECONDS, 2.0, "Silence after which a member is sent a ping."),
    flag("keepalive-timeout", SECONDS, 6.0, "How long to wait for the answer to a ping."),
    flag("max-request-bytes", INT, 0, "Largest request to send; 0 for no limit."),
    flag("max-recv-bytes", INT, 0, "Largest answer to accept; 0 for no limit."),
    flag("cacert", TEXT, "", "Authority that signed the members' certificates."),
    flag("cert", TEXT, "", "Certificate to show to the members."),
    flag("key", TEXT, "", "Private key of --cert."),
    switch("insecure-transport", "Connect without TLS, unless the endpoint is an https URL.", True),
    switch(
        "insecure-skip-tls-verify",
        "Trust the member's certificate if it has a name and is not expired; only for tests.",
    ),
    flag("user", TEXT, "", "NAME[:PASSWORD]; asks for the password if it is not given."),
    flag("password", TEXT, "", "Password, if --user has none."),
    flag("auth-jwt-token", TEXT, "", "Token to log in with, instead of a name and a password."),
    flag(
        "write-out",
        TEXT,
        "simple",
        f"How to print answers: {', '.join(FORMATS)}.",
        short="w",
        values=FORMATS,
    ),
    switch("hex", "Print keys and values in hexadecimal."),
    switch("debug", "Print the settings."),
)
GLOBAL_NAMES: Final = frozenset(each.name for each in GLOBAL_FLAGS)

WATCH_KEY: Final = "ETCDCTL_WATCH_KEY"
WATCH_RANGE_END: Final = "ETCDCTL_WATCH_RANGE_END"
_OTHER_VARIABLES: Final = ("ETCDCTL_API", WATCH_KEY, WATCH_RANGE_END)


class Settings(NamedTuple):
    """The values of the global flags; times in seconds."""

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
    def of(cls, line: Mapping[str, Any]) -> "Settings":
        """Take each value from the command line, the environment or the defaults; raise Exit."""
        values: dict[str, Any] = {}
        for each in GLOBAL_FLAGS:
            name = each.name
            variable = variable_of(name)
            text = os.environ.get(variable)
            if text and name in line:
                both = f"{variable} and --{name.replace('_', '-')} are both set"
                raise Exit(f"{both}: unset the variable, or leave out the flag")
            if text:
                values[name] = each.value(text)
            elif name in line:
                values[name] = line[name]
        return cls.with_defaults(**values)

    @classmethod
    def with_defaults(cls, **given: Any) -> "Settings":
        defaults = {each.name: each.default for each in GLOBAL_FLAGS}
        return cls(**{**defaults, "command_timeout_given": "command_timeout" in given, **given})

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
        """ETCDCTL_* variables in the environment that have no meaning."""
        known = {variable_of(name) for name in GLOBAL_NAMES} | set(_OTHER_VARIABLES)
        return sorted(name for name in os.environ if name.startswith(_PREFIX) and name not in known)


def variable_of(name: str) -> str:
    return _PREFIX + name.upper()
