"""Loads a member's configuration from the command line and the environment, or from a YAML file."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from rusd.config.deprecated import is_deprecated, is_deprecated_switch, migrate_deprecated_flags
from rusd.config.errors import ConfigError
from rusd.config.feature_gates import IMPLEMENTED_GATES
from rusd.config.file import implying_flag, read_entries
from rusd.config.flag_types import InitialMember, bool_from_yaml
from rusd.config.flags import (
    DEFAULTS,
    FLAGS,
    SAFETY_FLAGS,
    SECRET_FLAGS,
    Config,
    FlagSupport,
    ServerFlag,
)
from rusd.config.join_defaults import add_join_defaults, advertise_default_host
from rusd.config.root_password import read_root_password
from rusd.config.validate import parse_retention, validate_config
from rusd.runtime.redaction import redact_argument

_DEFAULT_IF_EMPTY: Final = (
    "data-dir",
    "listen-peer-urls",
    "listen-client-urls",
    "initial-advertise-peer-urls",
    "advertise-client-urls",
    "log-level",
    "log-format",
    "log-rotation-config-json",
)
_DEFAULT_IF_ZERO: Final = (
    "snapshot-count",
    "max-concurrent-streams",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
    "compaction-batch-limit",
    "compaction-sleep-interval",
)
_MIN_SECONDS: Final = {
    "raft-read-timeout": 5.0,
    "raft-write-timeout": 5.0,
    "watch-progress-notify-interval": 0.1,
}
"""etcd's minimum for each of these flags. A lower value is raised to the minimum, as in etcd."""
_DISCOVERY_FIELDS: Final = ("discovery_srv", "discovery_token", "discovery_endpoints")
HELP_FLAGS: Final = frozenset(("help", "h", "help-all"))
"""The flags that print help instead of starting a member."""
# Flags that are not fields of `Config`, and whether each is boolean.
_NON_CONFIG_FLAGS: Final = {"config-file": False, "version": True} | dict.fromkeys(HELP_FLAGS, True)
# ETCD_* variables that do not correspond to a field of `Config`.
_NON_FLAG_VARIABLES: Final = ("ETCD_CONFIG_FILE", "ETCD_UNSUPPORTED_ARCH", "ETCD_ROOT_PASSWORD")

_DEPRECATION_WARNINGS: Final = {
    "max-snapshots": "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    "v2-deprecation": "--v2-deprecation is deprecated and scheduled for removal in v3.8. "
    "The default value is enforced, ignoring user input.",
}
"""etcd's warnings for the flags that it is going to remove."""


def load(args: Sequence[str], environ: Mapping[str, str]) -> Config:
    """Builds and validates a `Config` from the command line `args` and the ETCD_* variables in
    `environ`. If they name a configuration file, only that file and the root password are used.

    Raises ConfigError, also for a flag that is set both on the command line and in the environment.
    """
    raw_values = parse_command_line(args)
    path = raw_values.pop("config-file", "") or environ.get("ETCD_CONFIG_FILE", "")
    if path:
        values, notices = _read_file(path)
        _check_ignored_restrictions(path, values, raw_values, environ)
        if password_file := raw_values.get("root-password-file"):
            values.setdefault("root-password-file", password_file)
    else:
        if (mode := raw_values.get("proxy") or "off") != "off":
            raise ConfigError(f"--proxy={redact_argument(mode)}: there is no v2 proxy")
        notices = migrate_deprecated_flags(raw_values)
        values = {
            name: _parse_flag_value(FLAGS[name], text)
            for name, text in raw_values.items()
            if name in FLAGS
        }
        notices += _add_environment(values, environ)
        if "listen-client-urls" in values and "advertise-client-urls" not in values:
            raise ConfigError(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
            )
    _normalize_values(values)
    if values.get("join"):
        add_join_defaults(values)
    detected = advertise_default_host(values)
    notices += [text for name, text in _DEPRECATION_WARNINGS.items() if name in values]
    values.pop("v2-deprecation", None)
    fields: dict[str, Any] = {FLAGS[name].field: value for name, value in values.items()}
    own_name = fields.get("name", DEFAULTS.name)
    fields.setdefault("data_dir", f"{own_name}.etcd")
    urls = fields.get("initial_advertise_peer_urls", DEFAULTS.initial_advertise_peer_urls)
    single_member = (InitialMember(own_name or DEFAULTS.name, urls),)
    # etcd recognizes the default --initial-cluster by its value. So for a member with a non-default
    # name, that value is replaced even if the user has spelled it out. The replacement below uses
    # this member's name, or is empty if discovery is configured.
    if own_name != DEFAULTS.name and fields.get("initial_cluster") == DEFAULTS.initial_cluster:
        del fields["initial_cluster"]
    fields.setdefault(
        "initial_cluster", () if any(map(fields.get, _DISCOVERY_FIELDS)) else single_member
    )
    for gate in sorted(fields.get("feature_gates", DEFAULTS.feature_gates) - IMPLEMENTED_GATES):
        notices.append(f"the feature gate {gate} has no effect in rusd")
    root_password = read_root_password(fields.get("root_password_file", ""), environ)
    config = Config(**fields, root_password=root_password, config_file=path)
    validate_config(config)
    seconds, revisions = parse_retention(
        config.auto_compaction_mode, config.auto_compaction_retention
    )
    if revisions and not config.auto_compaction_retention.lstrip("+").isdigit():
        notices.append(
            "--auto-compaction-retention is a duration, so in revision mode nothing is compacted: "
            "use --auto-compaction-mode=periodic"
        )
    return config._replace(
        notices=tuple(notices),
        auto_compaction_period=seconds,
        auto_compaction_revisions=revisions,
        has_retention_flag="auto-compaction-retention" in values,
        is_peer_url_detected="initial-advertise-peer-urls" in detected,
        ignored=tuple(
            flag.name for flag in config.non_default_flags() if flag.support is FlagSupport.IGNORED
        ),
    )


def _check_ignored_restrictions(
    path: str, values: Mapping[str, object], flags: Mapping[str, str], environ: Mapping[str, str]
) -> None:
    """Raises ConfigError if a flag or variable sets one of the `SAFETY_FLAGS`, and the
    configuration file at `path`, whose `values` apply instead, does not.
    """
    for name in SAFETY_FLAGS:
        variable = variable_of(name)
        text = flags.get(name) or environ.get(variable)
        is_in_file = values.get(name) or values.get(implying_flag(name))
        if not text or is_in_file:
            continue
        value = _parse_flag_value(FLAGS[name], text)
        if value and value != getattr(DEFAULTS, FLAGS[name].field):
            raise ConfigError(
                f"{f'--{name}' if flags.get(name) else variable} would have no effect beside "
                f"--config-file: set it in {path}, or remove it"
            )


def variable_of(name: str) -> str:
    """Returns the environment variable that stands for a flag."""
    return "ETCD_" + name.upper().replace("-", "_")


def _normalize_values(values: dict[str, Any]) -> None:
    """Replaces the values that etcd does not take literally, such as a 0 that means the default."""
    for name in (*_DEFAULT_IF_EMPTY, *_DEFAULT_IF_ZERO):
        if name in values and not values[name]:
            del values[name]
    for name in _MIN_SECONDS.keys() & values:
        values[name] = max(values[name], _MIN_SECONDS[name])
    if values.get("grpc-keepalive-timeout") == 0:
        values["grpc-keepalive-interval"] = 0.0


def parse_command_line(args: Sequence[str]) -> dict[str, str]:
    """Parses a command line as Go's flag package does, into unparsed values by flag name.

    The last value of a repeated flag wins. The result may include `config-file`, `version` and
    `HELP_FLAGS`. Raises ConfigError.
    """
    raw_values: dict[str, str] = {}
    remaining = list(reversed(args))
    name = ""
    while remaining:
        argument = remaining.pop()
        if argument == "--" and not remaining:
            break
        if argument in ("-", "--") or not argument.startswith("-"):
            word = redact_argument(remaining.pop() if argument == "--" else argument)
            # A password with a space becomes two arguments, unless it is quoted.
            shown = f"the argument after --{name}" if name in SECRET_FLAGS else f"'{word}'"
            raise ConfigError(f"{shown} is not a valid flag")
        name, equals, text = argument.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise ConfigError(f"bad flag syntax: {argument.removesuffix(text)}", exit_code=2)
        if name not in FLAGS and name not in _NON_CONFIG_FLAGS and not is_deprecated(name):
            # A flag and its value may have been quoted together, as one argument.
            name = name.partition(" ")[0] + " ..." * (" " in name)
            raise ConfigError(
                f"flag provided but not defined: --{name}{_suggest_flag(name)}", exit_code=2
            )
        if not equals:
            if _NON_CONFIG_FLAGS[name] if name in _NON_CONFIG_FLAGS else _is_switch(name):
                text = "true"
            elif remaining:
                text = remaining.pop()
            else:
                raise ConfigError(f"flag needs an argument: --{name}", exit_code=2)
        raw_values[name] = text
    return raw_values


def _is_switch(name: str) -> bool:
    return FLAGS[name].value_type.is_switch if name in FLAGS else is_deprecated_switch(name)


def _suggest_flag(name: str) -> str:
    """Returns a "did you mean" suffix with the flag most similar to `name`, or ""."""
    # Imported here because only an unknown flag needs it.
    from difflib import get_close_matches

    matches = get_close_matches(name, FLAGS, 1)
    return f"; did you mean --{matches[0]}?" if matches else ""


def _parse_flag_value(flag: ServerFlag, text: str) -> object:
    try:
        return flag.value_type.parse(text) if text or flag.name not in _DEFAULT_IF_EMPTY else None
    except ValueError as error:
        raise ConfigError(
            f'invalid value "{redact_argument(text)}" for flag -{flag.name}: {error}', exit_code=2
        ) from None


def _add_environment(values: dict[str, object], environ: Mapping[str, str]) -> list[str]:
    """Adds the ETCD_* variables to `values`, and returns warnings. Raises ConfigError."""
    raw_values = {
        variable.removeprefix("ETCD_").lower().replace("_", "-"): text
        for variable, text in sorted(environ.items())
        if variable.startswith("ETCD_") and variable not in _NON_FLAG_VARIABLES
    }
    given = set(raw_values)
    notices = migrate_deprecated_flags(raw_values)
    for name, text in raw_values.items():
        variable = variable_of(name)
        flag = FLAGS.get(name)
        if flag is None:
            notices.append(f"unrecognized environment variable {variable}")
        elif not text:
            continue
        elif name in values and name not in given:
            # etcd does not know the variable's deprecated name, so it sees no conflict.
            notices.append(f"--{name} is set, so its deprecated variable has no effect")
        elif flag.name in values:
            raise ConfigError(
                f"conflicting environment variable {variable} is shadowed by --{flag.name} "
                "(either unset the environment variable or remove the flag)"
            )
        else:
            try:
                values[flag.name] = flag.value_type.parse(text)
            except ValueError as error:
                shown = redact_argument(text)
                raise ConfigError(f'invalid value "{shown}" for {variable}: {error}') from None
    return notices


def _read_file(path: str) -> tuple[dict[str, object], list[str]]:
    """Returns the parsed flag values of a configuration file, and warnings. Raises ConfigError."""
    entries, unrecognized = read_entries(path)
    raw_values = {
        name: bool_from_yaml(text) if _is_switch(name) else text for name, text in entries.items()
    }
    notices = [f"loaded {path}; other flags and environment variables are not used", *unrecognized]
    notices += migrate_deprecated_flags(raw_values)
    values: dict[str, object] = {}
    for name, text in raw_values.items():
        # An empty value selects the flag's default. The exception is the cluster token: an empty
        # token yields other member and cluster IDs than the default token does.
        if text or name == "initial-cluster-token":
            value_type = FLAGS[name].value_type
            try:
                values[name] = value_type.parse(value_type.from_yaml(text))
            except ValueError as error:
                reason = f'invalid "{redact_argument(text)}" for {name}: {error}'
                raise ConfigError(f"--config-file: {path}: {reason}") from None
    # In the configuration file, a certificate validity of 0 selects the default, so drop the value.
    # A 0 from a flag or an environment variable is kept, and is an error when a certificate is
    # generated.
    if values.get("self-signed-cert-validity") == 0:
        del values["self-signed-cert-validity"]
    has_discovery = values.keys() & {"discovery-srv", "discovery-endpoints"}
    if has_discovery and values.get("initial-cluster") == DEFAULTS.initial_cluster:
        del values["initial-cluster"]
    return values, notices
