"""Parses flags as etcdctl does: `--name value` or `--name=value`, anywhere on the command line,
with Go's error messages.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import click

from rusd.cli.ctl.errors import CommandError, bad_arguments_error, suggest_similar
from rusd.config.go_literals import parse_bool, parse_duration, parse_int, quote


class CtlFlagType(NamedTuple):
    """The value type of a `rusd ctl` flag: its name in the help, and its parser."""

    name: str
    parse: Callable[[str], Any]
    """Converts a flag's text to its value. For invalid text, it raises ValueError with the message
    that etcdctl would print.
    """


def _parse_list(text: str) -> tuple[str, ...]:
    return tuple(filter(None, (each.strip().strip('"') for each in text.split(","))))


INT: Final = CtlFlagType("int", parse_int)
UINT: Final = CtlFlagType("uint", partial(parse_int, signed=False))
BOOL: Final = CtlFlagType("bool", parse_bool)
SECONDS: Final = CtlFlagType("duration", parse_duration)
TEXT: Final = CtlFlagType("string", str)
SOURCE: Final = CtlFlagType("string", str)
"""A file or a point in time to read from. `split_flags` rejects an empty value for this type, and
tells it from `TEXT` by identity. The parser cannot do that, because it also gets the empty default.
"""
LIST: Final = CtlFlagType("list", _parse_list)
"""Comma-separated values, each optionally in quotes. Repeating the flag adds to them."""
REPEATED: Final = CtlFlagType("string", lambda text: tuple(filter(None, text.split("\0"))))
"""One value for each use of the flag, exactly as given. Keys may contain commas and spaces."""
SEPARATORS: Final = {LIST: ",", REPEATED: "\0"}
"""What joins the values of a repeated flag for its parser. No argument can contain a NUL."""

TIME_SPEC_HELP: Final = (
    "a revision, a time (14:32, yesterday 14:32, 12-31T14:32, 2026-12-31T14:32), or an age "
    "(10m, 7d)"
)
"""Describes the syntax that `rusd.cli.ctl.time_spec` parses, for help texts and errors."""


class CtlFlag(click.Option):
    """A click option whose value has Go's syntax and, if it is invalid, Go's error text."""

    name: str

    def __init__(
        self,
        names: Sequence[str],
        value_type: CtlFlagType,
        default: Any,
        help_text: str,
        completions: Sequence[str] = (),
        is_switch: bool = False,
    ) -> None:
        """Defines a flag. `names` are its spellings with dashes, such as `("-w", "--write-out")`,
        and `completions` are the values that shell completion offers.

        With `is_switch`, the flag is boolean and may be given without a value.
        """
        super().__init__(
            names,
            default=default,
            help=help_text,
            show_default=not is_switch and default not in ("", 0),
            type=click.UNPROCESSED,
            shell_complete=lambda _ctx, _param, typed: [
                v for v in completions if v.startswith(typed)
            ],
        )
        self.value_type = value_type
        self.is_switch = is_switch

    def make_metavar(self, *_args: object, **_kwargs: object) -> str:
        return "" if self.is_switch else self.value_type.name

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:  # noqa: ARG002
        return self.parse_value(value) if isinstance(value, str) else value

    def parse_value(self, text: str) -> Any:
        """Parses a value from the command line or the environment. Raises `CommandError`."""
        try:
            return self.value_type.parse(text)
        except ValueError as error:
            names = ", ".join(self.opts)
            raise CommandError(
                f'invalid argument {quote(text)} for "{names}" flag: {error}'
            ) from None


def _option_names(name: str, short: str) -> tuple[str, ...]:
    return (f"-{short}", f"--{name}") if short else (f"--{name}",)


def switch(name: str, help_text: str, *, default: bool | None = False, short: str = "") -> CtlFlag:
    """Returns a boolean flag, given as `--name`, `--name=true` or `--name=false`."""
    return CtlFlag(_option_names(name, short), BOOL, default, help_text, is_switch=True)


def flag(
    name: str,
    value_type: CtlFlagType,
    default: Any,
    help_text: str,
    *,
    short: str = "",
    completions: Sequence[str] = (),
) -> CtlFlag:
    """Returns a flag that takes a value. The shell completes it from `completions`."""
    return CtlFlag(_option_names(name, short), value_type, default, help_text, completions)


HELP_FLAG: Final = switch("help", "Show this message and exit.", short="h")

ParsedFlags = list[tuple[CtlFlag, str]]
"""The flags found on a command line, in order, with their unparsed values."""


def split_flags(
    args: Sequence[str], flags: Iterable[CtlFlag], *, interspersed: bool
) -> tuple[ParsedFlags, list[str]]:
    """Splits `args` into flags and positional arguments. Raises `CommandError` with Go's messages.

    Flags end at `--`, which is kept. Unless `interspersed`, they also end at the first positional
    argument.
    """
    known = {name: flag for flag in flags for name in flag.opts}
    parsed: ParsedFlags = []
    positional: list[str] = []
    remaining = iter(args)
    for arg in remaining:
        if arg == "--":
            return parsed, [*positional, arg, *remaining]
        if arg.startswith("--"):
            parsed.append(_parse_long_flag(arg, known, remaining))
        elif arg.startswith("-") and arg != "-":
            parsed.extend(_parse_short_flags(arg, known, remaining))
        else:
            positional.append(arg)
            if not interspersed:
                return parsed, [*positional, *remaining]
    return parsed, positional


def _parse_long_flag(
    arg: str, known: dict[str, CtlFlag], remaining: Iterator[str]
) -> tuple[CtlFlag, str]:
    """Parses one `--name` argument, taking its value from `remaining` if necessary."""
    name, equals, value = arg.partition("=")
    flag = known.get(name)
    if flag is None:
        # Search for a similar flag name without the leading dashes. All flags share those, so they
        # would make unrelated names look similar.
        names = (each[2:] for each in known if each.startswith("--"))
        raise CommandError(f"unknown flag: {name}{suggest_similar(name[2:], names, '--')}")
    if not equals:
        value = _take_value(flag, remaining, name)
    # Safety: an empty value, as from an unset shell variable, must not make the command read the
    # cluster's current keys instead.
    if flag.value_type is SOURCE and not value:
        raise bad_arguments_error(f"empty string is passed to {name} option")
    return flag, value


def _parse_short_flags(
    arg: str, known: dict[str, CtlFlag], remaining: Iterator[str]
) -> Iterator[tuple[CtlFlag, str]]:
    """Parses one argument of combined short flags, such as `-iw json`."""
    rest = arg[1:]
    while rest:
        letter = rest[0]
        rest = rest[1:]
        flag = known.get(f"-{letter}")
        if flag is None:
            # The value is left out, because `-user=name:password` is a likely mistake.
            raise CommandError(f"unknown shorthand flag: '{letter}' in {arg.partition('=')[0]}")
        if rest.startswith("=") and len(rest) > 1:
            yield flag, rest[1:]
            return
        if flag.is_switch:
            yield flag, "true"
        else:
            yield flag, rest or _take_value(flag, remaining, f"'{letter}' in {arg}")
            return


def _take_value(flag: CtlFlag, remaining: Iterator[str], display_name: str) -> str:
    if flag.is_switch:
        return "true"
    value = next(remaining, None)
    if value is None:
        raise CommandError(f"flag needs an argument: {display_name}")
    return value
