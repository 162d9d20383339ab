"""The value types of server flags: how each is parsed from the command line, the environment and
YAML.
"""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import asdict, fields
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple

from rusd.config import go_literals
from rusd.config.feature_gates import parse_feature_gates
from rusd.config.url import Url, parse_url, parse_urls, sort_urls
from rusd.runtime.log.sinks import RotationConfig
from rusd.runtime.redaction import check_no_credentials


class FlagType(NamedTuple):
    """The value type of a server flag. `parse` raises ValueError with etcd's message."""

    metavar: str
    """The type's name in `--help`."""
    parse: Callable[[str], object]
    from_yaml: Callable[[str], str] = str
    """Converts a YAML scalar to the flag's command-line syntax."""
    format_for_log: Callable[[Any], object] = lambda value: value
    """Converts a parsed flag value to the form in which the startup log shows it."""

    @property
    def is_switch(self) -> bool:
        """Whether the flag is boolean, and so may be given without a value."""
        return self.metavar == "bool"


class InitialMember(NamedTuple):
    """A member that `--initial-cluster` names, with its peer URLs in sorted order."""

    name: str
    peer_urls: tuple[Url, ...]


def choice(*choices: str) -> FlagType:
    """Returns a flag type that accepts exactly the given values."""

    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f'invalid value "{text}", must be one of {", ".join(choices)}')
        return text

    return FlagType("|".join(choices), parse)


def _with_go_flag_errors(parse: Callable[[str], Any], expected: str) -> Callable[[str], Any]:
    """Wraps a parser so that it fails with the two messages of Go's flag package: "parse error" and
    "value out of range". The first is followed by `expected`, which describes the syntax.
    """

    def parsed(text: str) -> Any:
        try:
            return parse(text)
        except go_literals.OutOfRangeError:
            raise ValueError("value out of range") from None
        except ValueError:
            raise ValueError(f"parse error; expected {expected}") from None

    return parsed


def _parse_revision_bump(text: str) -> int | None:
    """Parses an amount. `true` stands for the bump by the clock, and `false` for 0."""
    if not text.isdigit():
        return None if go_literals.parse_bool(text) else 0
    if int(text) > 1 << 60:
        raise go_literals.OutOfRangeError
    return int(text)


def _parse_seconds(text: str) -> float:
    # etcd takes a negative duration, and mostly treats it as 0.
    return max(0.0, go_literals.parse_duration(text))


def _parse_days(text: str) -> float:
    if (seconds := go_literals.parse_days(text)) < 0:
        raise go_literals.OutOfRangeError
    return seconds


def parse_size(text: str) -> int:
    """Parses a number of bytes, such as 4096, 500MiB or 1.5GB. Raises ValueError."""
    if match := re.fullmatch(r"([0-9]{1,19}(?:\.[0-9]+)?) ?(?:([KMGT])(I?))?B?", text.upper()):
        number, letter, is_binary = match.groups()
        power = "KMGT".index(letter) + 1 if letter else 0
        if (size := int(Decimal(number) * (1024 if is_binary else 1000) ** power)) < 1 << 63:
            return size
    raise ValueError("expected a size such as 4096, 500MiB or 2GB")


def _parse_clamped(text: str, *, signed: bool = True) -> int:
    """Parses a limit that has 64 bits in etcd, and returns the nearest unsigned 32-bit number."""
    return min(max(0, go_literals.parse_int(text, signed=signed)), 2**32 - 1)


def parse_initial_cluster(text: str) -> tuple[InitialMember, ...]:
    """Parses `name=url,...` into members sorted by name. A name is repeated for each of its URLs.
    Raises ValueError.
    """
    urls: dict[str, list[Url]] = {}
    # A password may have a comma, so it must be found before the text is split. A member's name may
    # have an "@".
    check_no_credentials(re.sub(r"(^|,)[^,=:]*=(?=\w+:/)", r"\1", text))
    for part in filter(None, text.split(",")):
        name, _, url = part.partition("=")
        try:
            urls.setdefault(name.strip(), []).append(parse_url(url))
        except ValueError as error:
            raise ValueError(f"error setting up initial cluster: {error}") from None
    return tuple(InitialMember(name, sort_urls(urls[name])) for name in sorted(urls))


def _format_initial_cluster(members: Sequence[InitialMember]) -> str:
    return ",".join(f"{member.name}={url}" for member in members for url in member.peer_urls)


def _parse_log_rotation(text: str) -> RotationConfig:
    """Parses `--log-rotation-config-json`. Raises ValueError."""
    try:
        document = json.loads(text)
    except ValueError as error:
        raise ValueError(f"improperly formatted log rotation config: {error}") from None
    if not isinstance(document, dict):
        raise ValueError("improperly formatted log rotation config: not a JSON object")
    # etcd parses this flag with Go's JSON decoder, which ignores the case of keys.
    document = {name.lower(): value for name, value in document.items()}
    values: dict[str, Any] = {}
    for field in fields(RotationConfig):
        value = values[field.name] = document.get(field.name, field.default)
        if type(value) is not field.type or (field.type is int and value < 0):
            raise ValueError(f"improperly formatted log rotation config: {field.name} is {value!r}")
    values["maxsize"] = values["maxsize"] or 100
    return RotationConfig(**values)


def bool_from_yaml(text: str) -> str:
    """Converts YAML's other boolean spellings (yes, no, on, off) to `true` and `false`."""
    word = text.lower()
    return "true" if word in ("y", "yes", "on") else "false" if word in ("n", "no", "off") else text


def _number_from_yaml(text: str) -> str:
    """Converts an integral float to an integer: Helm writes 8589934592 as 8.589934592e+09."""
    try:
        return text if text.isdigit() or not float(text).is_integer() else str(int(float(text)))
    except ValueError:
        return text


def _seconds_from_yaml(text: str) -> str:
    """Converts a YAML duration. A bare number means nanoseconds, as in etcd."""
    number = _number_from_yaml(text)
    return f"{number}ns" if number.removeprefix("-").isdigit() else text


_INTEGER_SYNTAX: Final = "a whole number without a unit"
_SIZE_SYNTAX: Final = "a number of bytes without a unit: 1 MiB is 1048576, 8 GiB is 8589934592"
_parse_uint32: Final = partial(go_literals.parse_int, bits=32, signed=False)

TEXT: Final = FlagType("text", str)
BOOL: Final = FlagType(
    "bool", _with_go_flag_errors(go_literals.parse_bool, "true or false"), bool_from_yaml
)
INT: Final = FlagType(
    "n", _with_go_flag_errors(go_literals.parse_int, _INTEGER_SYNTAX), _number_from_yaml
)
UINT: Final = FlagType(
    "n",
    _with_go_flag_errors(lambda text: go_literals.parse_int(text, signed=False), _INTEGER_SYNTAX),
    _number_from_yaml,
)
REVISION_BUMP: Final = FlagType(
    "n", _with_go_flag_errors(_parse_revision_bump, _INTEGER_SYNTAX), bool_from_yaml
)
UINT32: Final = FlagType(
    "n", _with_go_flag_errors(_parse_uint32, _INTEGER_SYNTAX), _number_from_yaml
)
BYTES: Final = INT._replace(parse=_with_go_flag_errors(go_literals.parse_int, _SIZE_SYNTAX))
CLAMPED_COUNT: Final = INT._replace(parse=_with_go_flag_errors(_parse_clamped, _INTEGER_SYNTAX))
CLAMPED_BYTES: Final = INT._replace(
    parse=_with_go_flag_errors(partial(_parse_clamped, signed=False), _SIZE_SYNTAX)
)
MILLISECONDS: Final = FlagType(
    "ms",
    _with_go_flag_errors(lambda text: _parse_uint32(text) / 1000, "milliseconds without a unit"),
    _number_from_yaml,
    go_literals.format_duration,
)
SECONDS: Final = FlagType(
    "duration",
    _with_go_flag_errors(_parse_seconds, "a duration with a unit, such as 500ms, 5s or 1h"),
    _seconds_from_yaml,
    go_literals.format_duration,
)
DAYS: Final = FlagType(
    "days|duration",
    _with_go_flag_errors(_parse_days, "a duration such as 7d or 12h"),
    _seconds_from_yaml,
    go_literals.format_duration,
)
URLS: Final = FlagType("urls", parse_urls)
LIST: Final = FlagType("list", lambda text: tuple(dict.fromkeys(text.split(","))) if text else ())
_LEVEL_NAME: Final = choice("debug", "info", "warn", "error", "panic", "fatal")
_LEVEL_ALIASES: Final = {"warning": "warn", "dpanic": "panic"}
LOG_LEVEL: Final = _LEVEL_NAME._replace(
    parse=lambda text: _LEVEL_NAME.parse(_LEVEL_ALIASES.get(text.lower(), text.lower()))
)
ORIGINS: Final = FlagType(
    "urls|*",
    lambda text: (text,) if text == "*" else tuple(url.text for url in parse_urls(text)),
)
INITIAL_CLUSTER: Final = FlagType(
    "name=url,...", parse_initial_cluster, format_for_log=_format_initial_cluster
)
LOG_ROTATION: Final = FlagType("json", _parse_log_rotation, format_for_log=asdict)
FEATURE_GATES: Final = FlagType("name=bool,...", parse_feature_gates)
