"""Reads flags as etcdctl does: anywhere in the line, `--name value` or `--name=value`, with Go's
error texts.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from rusd.cli.ctl.errors import Exit
from rusd.config.go_literals import parse_bool, parse_duration, parse_int, quote


class Kind(NamedTuple):
    """What a flag's value may be, in Go's syntax."""

    name: str
    parse: Callable[[str], Any]
    """Raises ValueError with Go's text."""


INT: Final = Kind("int", parse_int)
UINT: Final = Kind("uint", partial(parse_int, signed=False))
BOOL: Final = Kind("bool", parse_bool)
SECONDS: Final = Kind("duration", parse_duration)
TEXT: Final = Kind("string", str)

MOMENT: Final = (
    "a revision, a time (14:32, yesterday 14:32, 12-31T14:32, 2026-12-31T14:32), or how long ago "
    "(10m, 7d)"
)
"""What `rusd.cli.ctl.time_spec` reads. It is here because the help of `get` has it, and `put` is
loaded with `get`, but needs no moments."""


class Flag(NamedTuple):
    """A flag of a command."""

    names: tuple[str, ...]
    """With their dashes."""
    kind: Kind
    default: Any
    text: str
    """For the help."""
    values: Sequence[str] = ()
    """For the completion."""
    is_switch: bool = False
    """It is on when it is given, unless it says `=false`."""

    @property
    def name(self) -> str:
        """The name of its argument, in Python."""
        long = next(each for each in self.names if each.startswith("--"))
        return long[2:].replace("-", "_")

    def value(self, text: str) -> Any:
        """The value that the line gives; raises Exit with Go's text."""
        try:
            return self.kind.parse(text)
        except ValueError as error:
            shown = ", ".join(self.names)
            raise Exit(f'invalid argument {quote(text)} for "{shown}" flag: {error}') from None


def _names(name: str, short: str) -> tuple[str, ...]:
    return (f"-{short}", f"--{name}") if short else (f"--{name}",)


def switch(name: str, text: str, default: bool = False, *, short: str = "") -> Flag:
    """`--name`, `--name=true` or `--name=false`."""
    return Flag(_names(name, short), BOOL, default, text, is_switch=True)


def flag(
    name: str, kind: Kind, default: Any, text: str, *, short: str = "", values: Sequence[str] = ()
) -> Flag:
    """`--name value`; completion offers `values`."""
    return Flag(_names(name, short), kind, default, text, values)


HELP: Final = switch("help", "Show this message and exit.", short="h")

Given = list[tuple[Flag, str]]
"""The flags of a line, with their values."""


def read(
    args: Sequence[str], flags: Iterable[Flag], *, interspersed: bool
) -> tuple[Given, list[str]]:
    """Split `args` into flags and words; raise Exit with Go's errors.
    Flags end at `--`, which stays, and at the first word if they are not `interspersed`.
    """
    known = {name: flag for flag in flags for name in flag.names}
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
    name, equals, value = word.partition("=")
    flag = known.get(name)
    if flag is None:
        raise Exit(f"unknown flag: {name}")
    return flag, value if equals else _value(flag, waiting, name)


def _short(word: str, known: dict[str, Flag], waiting: Iterator[str]) -> Iterator[tuple[Flag, str]]:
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
