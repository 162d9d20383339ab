"""Parses flags as etcdctl does: `--name value` or `--name=value`, anywhere on the command line,
with Go's error messages.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import click

from rusd.cli.ctl.errors import Exit
from rusd.config.go_literals import parse_bool, parse_duration, parse_int, quote


class Kind(NamedTuple):
    """The value type of a `rusd ctl` flag: its name in the help, and its parser."""

    name: str
    parse: Callable[[str], Any]
    """Raises ValueError with Go's message."""


INT: Final = Kind("int", parse_int)
UINT: Final = Kind("uint", partial(parse_int, signed=False))
BOOL: Final = Kind("bool", parse_bool)
SECONDS: Final = Kind("duration", parse_duration)
TEXT: Final = Kind("string", str)

MOMENT: Final = (
    "a revision, a time (14:32, yesterday 14:32, 12-31T14:32, 2026-12-31T14:32), or an age "
    "(10m, 7d)"
)
"""Describes the syntax that `rusd.cli.ctl.time_spec` parses, for help texts and errors."""


class Flag(click.Option):
    """A click option whose value has Go's syntax and, if it is invalid, Go's error text."""

    name: str

    def __init__(
        self,
        names: Sequence[str],
        kind: Kind,
        default: Any,
        text: str,
        values: Sequence[str] = (),
        is_switch: bool = False,
    ) -> None:
        """`names` include their dashes, and `completions` are offered by the shell.

        A switch is true when it is given without a value.
        """
        super().__init__(
            names,
            default=default,
            help=text,
            show_default=not is_switch and default not in ("", 0),
            type=click.UNPROCESSED,
            shell_complete=lambda _ctx, _param, typed: [v for v in values if v.startswith(typed)],
        )
        self.kind, self.is_switch = kind, is_switch

    def make_metavar(self, *_args: object, **_kwargs: object) -> str:
        return "" if self.is_switch else self.kind.name

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:  # noqa: ARG002
        return self.value(value) if isinstance(value, str) else value

    def value(self, text: str) -> Any:
        """Parses a value from the command line or the environment. Raises `CommandError`."""
        try:
            return self.kind.parse(text)
        except ValueError as error:
            names = ", ".join(self.opts)
            raise Exit(f'invalid argument {quote(text)} for "{names}" flag: {error}') from None


def _names(name: str, short: str) -> tuple[str, ...]:
    return (f"-{short}", f"--{name}") if short else (f"--{name}",)


def switch(name: str, text: str, default: bool = False, *, short: str = "") -> Flag:
    """Returns a boolean flag, given as `--name`, `--name=true` or `--name=false`."""
    return Flag(_names(name, short), BOOL, default, text, is_switch=True)


def flag(
    name: str, kind: Kind, default: Any, text: str, *, short: str = "", values: Sequence[str] = ()
) -> Flag:
    """Returns a flag that takes a value. The shell completes it from `completions`."""
    return Flag(_names(name, short), kind, default, text, values)


HELP: Final = switch("help", "Show this message and exit.", short="h")

Given = list[tuple[Flag, str]]
"""The flags found on a command line, in order, with their unparsed values."""


def read(
    args: Sequence[str], flags: Iterable[Flag], *, interspersed: bool
) -> tuple[Given, list[str]]:
    """Splits `args` into flags and positional arguments. Raises `CommandError` with Go's messages.

    Flags end at `--`, which is kept. Unless `interspersed`, they also end at the first positional
    argument.
    """
    known = {name: flag for flag in flags for name in flag.opts}
    given: Given = []
    words: list[str] = []
    waiting = iter(args)
    for word in waiting:
        if word == "--":
            return given, [*words, word, *waiting]
        if word.startswith("--"):
            given.append(_long(word, known, waiting))
        elif word.startswith("-") and word != "-":
            given.extend(_short(word, known, waiting))
        else:
            words.append(word)
            if not interspersed:
                return given, [*words, *waiting]
    return given, words


def _long(word: str, known: dict[str, Flag], waiting: Iterator[str]) -> tuple[Flag, str]:
    """Parses one `--name` argument, taking its value from `remaining` if necessary."""
    name, equals, value = word.partition("=")
    flag = known.get(name)
    if flag is None:
        raise Exit(f"unknown flag: {name}")
    return flag, value if equals else _value(flag, waiting, name)


def _short(word: str, known: dict[str, Flag], waiting: Iterator[str]) -> Iterator[tuple[Flag, str]]:
    """Parses one argument of combined short flags, such as `-iw json`."""
    rest = word[1:]
    while rest:
        letter, rest = rest[0], rest[1:]
        flag = known.get(f"-{letter}")
        if flag is None:
            raise Exit(f"unknown shorthand flag: '{letter}' in {word}")
        if rest.startswith("=") and len(rest) > 1:
            yield flag, rest[1:]
            return
        if flag.is_switch:
            yield flag, "true"
        else:
            yield flag, rest or _value(flag, waiting, f"'{letter}' in {word}")
            return


def _value(flag: Flag, waiting: Iterator[str], shown: str) -> str:
    if flag.is_switch:
        return "true"
    value = next(waiting, None)
    if value is None:
        raise Exit(f"flag needs an argument: {shown}")
    return value
