"""The global flags of `rusd ctl`: endpoints, timeouts, TLS, credentials and output format."""

import os
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from rusd.cli.ctl.context_members import context_of_endpoints, has_endpoints
from rusd.cli.ctl.errors import CommandError, ExitCode, bad_arguments_error
from rusd.cli.ctl.flags import INT, LIST, SECONDS, TEXT, CtlFlag, flag, switch
from rusd.client.contexts import ContextError, current_context_name, load_context
from rusd.client.options import CONTEXT_VARIABLE, Options, check_scheme
from rusd.runtime.redaction import check_no_credentials
from rusd.runtime.shell import format_command, takes_connection_flags

OUTPUT_FORMATS: Final = ("simple", "fields", "json", "protobuf", "table", "yaml")
_VARIABLE_PREFIX: Final = "ETCDCTL_"
FOREVER_S: Final = 365 * 24 * 3600.0
"""A timeout of one year, which stands for no timeout."""

GLOBAL_FLAGS: Final = (
    flag("context", TEXT, "", "Saved endpoints and credentials to use: see `rusd context`."),
    flag(
        "endpoints",
        LIST,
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
_CONNECTION_FLAG_NAMES: Final = (
    "endpoints",
    "discovery_srv",
    "discovery_srv_name",
    "insecure_discovery",
    "cacert",
    "cert",
    "key",
    "insecure_transport",
    "insecure_skip_tls_verify",
    "user",
)
"""The flags that choose the cluster and the identity, which a suggested command repeats."""
_ENDPOINT_FLAG_NAMES: Final = frozenset(("endpoints", "discovery_srv", "endpoint"))
"""The flags that name a cluster's members. The last one belongs to `rusd healthcheck`."""
_OWN_TRUST_FLAG_NAMES: Final = frozenset(
    ("discovery_srv", "cacert", "cert", "key", "insecure_transport", "insecure_skip_tls_verify")
)
"""The flags beside which --endpoints never picks members of the current context."""
_CLUSTER_FLAG_NAMES: Final = frozenset((*_CONNECTION_FLAG_NAMES, "password", "auth_jwt_token"))
"""The flags whose ETCDCTL_* variables are meant for one cluster, and never apply to a context."""

WATCH_KEY_VARIABLE: Final = "ETCDCTL_WATCH_KEY"
WATCH_RANGE_END_VARIABLE: Final = "ETCDCTL_WATCH_RANGE_END"
_NON_FLAG_VARIABLES: Final = ("ETCDCTL_API", WATCH_KEY_VARIABLE, WATCH_RANGE_END_VARIABLE)


class GlobalFlags(NamedTuple):
    """The values of the global flags. Durations are in seconds."""

    context: str
    """The name of the context in use, or "". Its values apply only after `with_context`."""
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
    on_command_line: frozenset[str] = frozenset()
    """The names of the flags that the command line has set, rather than a variable or a default."""

    @classmethod
    def from_command_line(cls, command_line: Mapping[str, Any]) -> "GlobalFlags":
        """Builds the global flag values from the command line, ETCDCTL_* variables and defaults.

        Raises `CommandError` if a value is invalid, or a variable is set together with its flag.
        """
        context = _choose_context(command_line)
        ignored = {"context", *(_CLUSTER_FLAG_NAMES if context else ())}
        values = given_values([x for x in GLOBAL_FLAGS if x.name not in ignored], command_line)
        values |= {name: command_line[name] for name in ignored & command_line.keys()}
        settings = cls.with_defaults(**values | {"context": context})
        for name in ("cert", "key", "cacert"):
            # Safety: an empty value, as from an unset shell variable, must not silently turn off
            # TLS.
            if command_line.get(name) == "":
                raise bad_arguments_error(f"empty string is passed to --{name} option")
        try:
            check_no_credentials(",".join(settings.endpoints))
            for endpoint in settings.endpoints:
                check_scheme(endpoint)
        except ValueError as error:
            raise CommandError(str(error)) from None
        if not (settings.endpoints or settings.discovery_srv):
            raise CommandError("etcdclient: no available endpoints", ExitCode.BAD_CONNECTION)
        if context and "endpoint" in command_line:
            command_line = {**command_line, "endpoints": _given_endpoints(command_line)}
            settings = settings._replace(endpoints=command_line["endpoints"])
        return settings._replace(on_command_line=frozenset(command_line))

    @classmethod
    def with_defaults(cls, **overrides: Any) -> "GlobalFlags":
        """Returns the default values, overridden by the keyword arguments."""
        defaults = {each.name: each.default for each in GLOBAL_FLAGS}
        return cls(
            **{**defaults, "command_timeout_given": "command_timeout" in overrides, **overrides}
        )

    def with_context(self) -> "GlobalFlags":
        """Returns these flags with the endpoints and credentials of their context, if they have
        one. Raises `CommandError` and OSError.
        """
        if not self.context:
            return self
        given = {"token" if name == "auth_jwt_token" else name for name in self.on_command_line}
        try:
            context = load_context(self.context)
        except ContextError as error:
            raise bad_arguments_error(str(error)) from None
        values = context.settings_beside(given)
        is_verified = (
            context.cacert
            and not (self.insecure_skip_tls_verify or "cacert" in given)
            and all(self._replace(**values).client_options().address(x)[1] for x in self.endpoints)
        )
        # Safety: a context's credentials must go only to its own cluster.
        if "endpoints" in given and not (is_verified or has_endpoints(context, self.endpoints)):
            raise bad_arguments_error(
                f'--endpoints must be among those of the context "{self.context}" '
                f"({','.join(context.endpoints)}), or use TLS with that context's CA"
            )
        # Safety: an empty login must not fall back to the context's certificate, often root's.
        if given & {"user", "token"} and values.get("cert") and not self.user + self.auth_jwt_token:
            name = "user" if "user" in given else "auth-jwt-token"
            raise bad_arguments_error(f"empty string is passed to --{name} option")
        return self._replace(**values)

    def check_password_has_user(self) -> None:
        """Raises `CommandError` if a client certificate would log in instead of the password."""
        # Safety: the member would take the certificate's user, who is often root.
        if self.password and self.cert and not (self.user or self.auth_jwt_token):
            options = self.client_options()
            if any(options.address(each)[1] for each in self.endpoints):
                raise bad_arguments_error(
                    "the password has no user name, so the command would run as the user of the "
                    "client certificate. Add --user, or remove --password and ETCDCTL_PASSWORD"
                )

    def connection_flags(self) -> dict[str, str | bool]:
        """Returns the flags with which another command reaches the same cluster as the same user.

        Passwords and tokens are left out. So is a flag that an ETCDCTL_* variable has set, because
        the variable still applies, and setting both is an error.
        """
        flags: dict[str, str | bool] = {"context": self.context} if self.context else {}
        for name in filter(self.on_command_line.__contains__, _CONNECTION_FLAG_NAMES):
            value = getattr(self, name)
            if name == "endpoints":
                value = ",".join(value)
            elif name == "user" and ":" in value:
                # With --password, the colon counts as part of the name. The text after it may still
                # be a password that was given by mistake, so the flag is left out.
                if self.password:
                    continue
                value = value.partition(":")[0]
            flags[name.replace("_", "-")] = "false" if value is False else value
        return flags

    def connection_arguments(self) -> list[str]:
        """Returns the `connection_flags` as a command's arguments."""
        flags = self.connection_flags().items()
        return [f"--{name}" if value is True else f"--{name}={value}" for name, value in flags]

    def complete_commands(self, text: str) -> str:
        """Adds the `connection_flags` to the commands in a text that has no typed ones, such as a
        member's error message. Such a command is between backticks, and is already quoted.
        """
        flags = format_command("", flags=self.connection_flags())
        parts = text.split("`")
        for index, part in enumerate(parts[1:-1], 1):
            program, *arguments = part.split(" ")
            if program == "rusd" and takes_connection_flags(arguments) and flags not in part:
                # A quoted argument may contain dashes too, but follows the `--` if there is one.
                plain = part.split("'")[0].split('"')[0]
                end = plain.index(" -- ") if " -- " in plain else len(part)
                parts[index] = part[:end] + flags + part[end:]
        return "`".join(parts)

    def client_options(self) -> Options:
        """Returns the options of a `rusd.client` transport, without user and password."""
        return Options(
            endpoints=tuple(dict.fromkeys(self.endpoints)),
            token=self.auth_jwt_token,
            cacert=self.cacert,
            cert=self.cert,
            key=self.key,
            insecure_transport=self.insecure_transport,
            insecure_skip_tls_verify=self.insecure_skip_tls_verify,
            timeout=self.command_timeout,
            # As in etcdctl, each of the next three flags may be 0. The client needs positive
            # values, so it then gets the command timeout or `FOREVER_S` instead.
            dial_timeout=self.dial_timeout if self.dial_timeout > 0 else self.command_timeout,
            keepalive_time=self.keepalive_time if self.keepalive_time > 0 else FOREVER_S,
            keepalive_timeout=self.keepalive_timeout if self.keepalive_timeout > 0 else FOREVER_S,
            max_request_bytes=self.max_request_bytes,
            max_response_bytes=self.max_recv_bytes,
        )


def _given_endpoints(command_line: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(command_line.get("endpoints") or command_line.get("endpoint") or ())


def _choose_context(command_line: Mapping[str, Any]) -> str:
    """Returns the name of the context to use, or "". Raises `CommandError`.

    Flags come before variables, and those before the current context.
    """
    if "context" in command_line:
        if "discovery_srv" in command_line:
            raise bad_arguments_error("--context and --discovery-srv are both set: remove one")
        if not command_line["context"]:
            raise bad_arguments_error("empty string is passed to --context option")
        return str(command_line["context"])
    variables = {name for name in _CLUSTER_FLAG_NAMES if os.environ.get(env_variable_name(name))}
    if _ENDPOINT_FLAG_NAMES & command_line.keys():
        # Safety: the credentials in the ETCDCTL_* variables must not go to a context's endpoints,
        # and a context's only to servers that its CA has verified.
        if variables or _OWN_TRUST_FLAG_NAMES & command_line.keys():
            return ""
        return context_of_endpoints(_given_endpoints(command_line))
    if name := os.environ.get(CONTEXT_VARIABLE):
        if conflicts := sorted(variables & _ENDPOINT_FLAG_NAMES):
            other = env_variable_name(conflicts[0])
            raise CommandError(f"{CONTEXT_VARIABLE} and {other} are both set: unset one")
        return name
    try:
        return "" if variables else current_context_name()
    except OSError as error:
        raise CommandError(f"cannot read the current context: {error}") from None


def reject_empty_variables(settings: GlobalFlags, flags: Iterable[CtlFlag]) -> None:
    """Raises `CommandError` if the variable of one of a command's `flags` is empty, and a value
    would have chosen the cluster. Other empty variables count as unset, as in etcdctl.
    """
    if settings.on_command_line & {"context", *_ENDPOINT_FLAG_NAMES}:
        return
    names = {"context", "endpoints"}
    if settings.context and not os.environ.get(CONTEXT_VARIABLE):
        names |= _CLUSTER_FLAG_NAMES
    for variable in (env_variable_name(each.name) for each in flags if each.name in names):
        # Safety: a script whose own variable is unset must not act on the current context, or on
        # whatever listens at the default endpoint.
        if os.environ.get(variable) == "":
            raise bad_arguments_error(f"{variable} is empty: give it a value, or unset it")


def given_values(flags: Iterable[CtlFlag], command_line: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values of those `flags` that are on the command line or in ETCDCTL_* variables.

    Raises `CommandError` if a variable is invalid, or is set together with its flag.
    """
    values: dict[str, Any] = {}
    for each in flags:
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
    return values


def unknown_variables(flags: Iterable[CtlFlag]) -> list[str]:
    """Returns the names of the ETCDCTL_* variables in the environment that belong to no flag."""
    known = {env_variable_name(each.name) for each in flags} | set(_NON_FLAG_VARIABLES)
    return sorted(
        name for name in os.environ if name.startswith(_VARIABLE_PREFIX) and name not in known
    )


def env_variable_name(name: str) -> str:
    """Returns the name of a global flag's environment variable: `dial_timeout` gives
    ETCDCTL_DIAL_TIMEOUT.
    """
    return CONTEXT_VARIABLE if name == "context" else _VARIABLE_PREFIX + name.upper()
