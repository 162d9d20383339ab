"""Loads a member's configuration from the command line and the environment, or from a YAML file."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from rusd.config.deprecated import is_former, is_switch, modernize
from rusd.config.errors import ConfigError
from rusd.config.feature_gates import MEANINGFUL
from rusd.config.flag_types import InitialMember, switch_from_yaml
from rusd.config.flags import DEFAULTS, FLAGS, Config, Flag, Support
from rusd.config.join_defaults import add_defaults
from rusd.config.validate import check, retention

# An empty value of these flags means the default.
_NEVER_EMPTY: Final = (
    "data-dir",
    "listen-peer-urls",
    "listen-client-urls",
    "initial-advertise-peer-urls",
    "advertise-client-urls",
)
_DISCOVERY: Final = ("discovery_srv", "discovery_token", "discovery_endpoints")
# Flags that are not fields of `Config`, and whether each is boolean.
_COMMANDS: Final = {"config-file": False, "version": True, "help": True, "h": True}
# ETCD_* variables that do not correspond to a field of `Config`.
_VARIABLES: Final = ("ETCD_CONFIG_FILE", "ETCD_UNSUPPORTED_ARCH")

_DEPRECATED: Final = {
    "max-snapshots": "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    "v2-deprecation": "--v2-deprecation is deprecated and scheduled for removal in v3.8. "
    "The default value is enforced, ignoring user input.",
}
"""etcd's warnings for the flags that it is going to remove."""


def load(args: Sequence[str], environ: Mapping[str, str]) -> Config:
    """Builds and validates a `Config`. If a configuration file is named, it is the only source.

    Raises ConfigError, also for a flag that is set both on the command line and in the environment.
    """
    given = read_arguments(args)
    path = given.pop("config-file", "") or environ.get("ETCD_CONFIG_FILE", "")
    if path:
        values, notices = _read_file(path)
    else:
        notices = modernize(given)
        values = {name: _parse(FLAGS[name], text) for name, text in given.items() if name in FLAGS}
        notices += _add_environment(values, environ)
        if "listen-client-urls" in values and "advertise-client-urls" not in values:
            raise ConfigError(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
            )
    for name in _NEVER_EMPTY:
        if name in values and not values[name]:
            del values[name]
    if values.get("join"):
        add_defaults(values)
    notices += [text for name, text in _DEPRECATED.items() if name in values]
    values.pop("v2-deprecation", None)
    fields: dict[str, Any] = {FLAGS[name].field: value for name, value in values.items()}
    own_name = fields.get("name", DEFAULTS.name)
    fields.setdefault("data_dir", f"{own_name}.etcd")
    urls = fields.get("initial_advertise_peer_urls", DEFAULTS.initial_advertise_peer_urls)
    alone = (InitialMember(own_name, urls),)
    fields.setdefault("initial_cluster", () if any(map(fields.get, _DISCOVERY)) else alone)
    for gate in sorted(fields.get("feature_gates", DEFAULTS.feature_gates) - MEANINGFUL):
        notices.append(f"the feature gate {gate} has no effect in rusd")
    config = Config(**fields, notices=tuple(notices))
    check(config)
    seconds, revisions = retention(config.auto_compaction_mode, config.auto_compaction_retention)
    return config._replace(
        auto_compaction_period=seconds,
        auto_compaction_revisions=revisions,
        ignored=tuple(flag.name for flag in config.changed() if flag.support is Support.IGNORED),
    )


def read_arguments(args: Sequence[str]) -> dict[str, str]:
    """Parses a command line as Go's flag package does, into unparsed values by flag name.

    The last value of a repeated flag wins. The result may include `config-file`, `version`, `help`
    and `h`. Raises ConfigError.
    """
    given: dict[str, str] = {}
    rest = list(reversed(args))
    while rest:
        argument = rest.pop()
        if argument == "--" and rest:
            raise ConfigError(f"'{rest.pop()}' is not a valid flag")
        if argument == "--":
            break
        if not argument.startswith("-") or argument == "-":
            raise ConfigError(f"'{argument}' is not a valid flag")
        name, equals, text = argument.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise ConfigError(f"bad flag syntax: {argument}", 2)
        if name not in FLAGS and name not in _COMMANDS and not is_former(name):
            raise ConfigError(f"flag provided but not defined: --{name}{_meant(name)}", 2)
        if not equals:
            if _COMMANDS[name] if name in _COMMANDS else _is_switch(name):
                text = "true"
            elif rest:
                text = rest.pop()
            else:
                raise ConfigError(f"flag needs an argument: --{name}", 2)
        given[name] = text
    return given


def _is_switch(name: str) -> bool:
    return FLAGS[name].syntax.is_switch if name in FLAGS else is_switch(name)


def _meant(name: str) -> str:
    """Returns a "did you mean" suffix with the flag most similar to `name`, or ""."""
    from difflib import get_close_matches  # only needed for an error

    near = get_close_matches(name, FLAGS, 1)
    return f"; did you mean --{near[0]}?" if near else ""


def _parse(flag: Flag, text: str) -> object:
    try:
        return flag.syntax.parse(text)
    except ValueError as error:
        raise ConfigError(f'invalid value "{text}" for flag -{flag.name}: {error}', 2) from None


def _add_environment(values: dict[str, object], environ: Mapping[str, str]) -> list[str]:
    """Adds the ETCD_* variables to `values`, and returns warnings. Raises ConfigError."""
    given = {
        variable.removeprefix("ETCD_").lower().replace("_", "-"): text
        for variable, text in sorted(environ.items())
        if variable.startswith("ETCD_") and variable not in _VARIABLES
    }
    notices = modernize(given)
    for name, text in given.items():
        variable = "ETCD_" + name.upper().replace("-", "_")
        flag = FLAGS.get(name)
        if flag is None:
            notices.append(f"unrecognized environment variable {variable}")
        elif not text:
            continue
        elif flag.name in values:
            raise ConfigError(
                f"conflicting environment variable {variable} is shadowed by --{flag.name} "
                "(either unset the environment variable or remove the flag)"
            )
        else:
            try:
                values[flag.name] = flag.syntax.parse(text)
            except ValueError as error:
                raise ConfigError(f'invalid value "{text}" for {variable}: {error}') from None
    return notices


def _read_file(path: str) -> tuple[dict[str, object], list[str]]:
    """Returns the parsed flag values of a configuration file, and warnings. Raises ConfigError."""
    given: dict[str, str] = {}
    notices = [f"loaded {path}; other flags and environment variables are not used"]
    for key, name, text in _texts(path, _load_yaml(path)):
        if name in FLAGS or is_former(name):
            given[name] = switch_from_yaml(text) if _is_switch(name) else text
        else:
            notices.append(f"unrecognized key {key} in {path}: it has no effect")
    notices += modernize(given)
    values: dict[str, object] = {}
    for name, text in given.items():
        if text:
            syntax = FLAGS[name].syntax
            try:
                values[name] = syntax.parse(syntax.from_yaml(text))
            except ValueError as error:
                reason = f'invalid "{text}" for {name}: {error}'
                raise ConfigError(f"--config-file: {path}: {reason}") from None
    return values, notices


def _load_yaml(path: str) -> object:
    """Loads a YAML file, keeping every scalar as the string that was written. Raises
    ConfigError.
    """
    import yaml  # only needed with --config-file

    class Loader(yaml.SafeLoader):
        yaml_implicit_resolvers = {"<": yaml.SafeLoader.yaml_implicit_resolvers["<"]}

    try:
        with open(path, encoding="utf-8") as file:
            return next(yaml.load_all(file, Loader), None)
    except OSError as error:
        raise ConfigError(f"--config-file: open {path}: {error.strerror}") from None
    except (yaml.YAMLError, ValueError) as error:
        line = " ".join(str(error).split())
        raise ConfigError(f"--config-file: {path} is not YAML: {line}") from None


_TLS_KEYS: Final = (
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "client-cert-auth",
    "trusted-ca-file",
    "auto-tls",
)
_SECTIONS: Final = {
    "client-transport-security": {
        **{key: key for key in _TLS_KEYS},
        "allowed-hostname": "client-cert-allowed-hostname",
        "crl-file": "client-crl-file",
    },
    "peer-transport-security": {
        **{key: f"peer-{key}" for key in (*_TLS_KEYS, "crl-file", "skip-client-san-verification")},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
    },
    "discovery-config": {
        **{
            name.removeprefix("discovery-"): name for name in FLAGS if name.startswith("discovery-")
        },
        "username": "discovery-user",
    },
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
}
"""For each section of the configuration file, the flag that each of its keys sets."""


def _texts(path: str, content: object, section: str = "") -> Iterator[tuple[str, str, str]]:
    """Yields (key, flag name, value) for each entry of the file. Unknown keys in a section have the
    flag name "".
    """
    if content in _NULL:
        return
    if not isinstance(content, dict):
        raise ConfigError(f"--config-file: {path}{section and f': {section}'} is not a mapping")
    for key, value in content.items():
        name = str(key).lower()  # Go ignores the case of keys
        if section and isinstance(value, dict):  # discovery-config has subsections
            yield from _texts(path, value, section)
        elif section:
            yield f"{section}.{key}", _SECTIONS[section].get(name, ""), _text(value)
        elif name in _SECTIONS:
            yield from _texts(path, value, name)
        elif name in FLAGS and isinstance(value, dict):
            raise ConfigError(f"--config-file: {path}: {key} must not be a mapping")
        else:
            yield str(key), name, _text(value)


_NULL: Final = ("", "~", "null", "Null", "NULL", None)


def _text(value: object) -> str:
    if isinstance(value, list):
        return ",".join(map(_text, value))
    return "" if value in _NULL else str(value)
