"""Commands and groups of `rusd ctl`: they read their lines and run. click is loaded for their help
and completion alone (`rusd.cli.ctl.clicked`), since that takes nearly as long as a whole `put`.
"""

import importlib
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn

from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.flags import HELP, Flag, read
from rusd.cli.ctl.global_flags import GLOBAL_FLAGS, GLOBAL_NAMES, Settings

Values = dict[str, Any]
"""The flags that a line gives, by name."""
_NONE: Final[Mapping[str, Any]] = {}


class Runnable:
    """A command or a group: it takes the global flags beside its own."""

    def __init__(self, name: str, text: str | None, flags: Sequence[Flag]) -> None:
        self.name, self.help = name, text
        self.flags = tuple(flags)

    def all_flags(self) -> list[Flag]:
        """Its own, and the global ones that have other names."""
        taken = {name for each in self.flags for name in each.names}
        return [*self.flags, *(each for each in GLOBAL_FLAGS if taken.isdisjoint(each.names))]

    def _read(self, args: Sequence[str], *, interspersed: bool) -> tuple[Values, list[str]]:
        """Raises Exit, and _HelpWanted."""
        given, words = read(args, [HELP, *self.all_flags()], interspersed=interspersed)
        if any(flag is HELP for flag, _ in given):
            raise _HelpWanted
        return {flag.name: flag.value(text) for flag, text in given}, words

    def run(self, args: Sequence[str], place: "Place", before: Mapping[str, Any] = _NONE) -> None:
        """Run the line `args`; `before` has the flags that stood before the name."""
        raise NotImplementedError

    def main(self, args: Sequence[str] = (), prog_name: str = "", **_: object) -> NoReturn:
        """Run a line as a program of its own, which ends with it."""
        try:
            self.run(args, ((prog_name or self.name, self),))
        except Exit as error:
            error.show()
            raise SystemExit(error.exit_code) from None
        except (Exception, KeyboardInterrupt) as error:
            from rusd.cli.ctl.clicked import end

            end(error)
        raise SystemExit(0)


Place = tuple[tuple[str, Runnable], ...]
"""The names that a line has gone through, and what they stand for."""


class _HelpWanted(Exception):  # noqa: N818
    """The line has --help."""


def show_help(place: Place) -> None:
    from rusd.cli.ctl.clicked import help_of

    print(help_of(place))


class Command(Runnable):
    """A command whose function is given a Session, the words of the line, and its own flags."""

    def __init__(
        self,
        name: str,
        usage: str,
        function: Callable[..., None],
        flags: Sequence[Flag],
        keep_separator: bool,
    ) -> None:
        super().__init__(name, function.__doc__, flags)
        self.usage, self._function, self._keep_separator = usage, function, keep_separator

    def arguments(self, args: Sequence[str]) -> Values:
        """Return what the function gets for a line beside the session; raise Exit."""
        return self._arguments(*self._read(args, interspersed=True))

    def _arguments(self, given: Mapping[str, Any], words: list[str]) -> Values:
        if "--" in words and not self._keep_separator:
            words.remove("--")
        own = (each for each in self.flags if each.name not in GLOBAL_NAMES)
        return {
            "words": tuple(words),
            **{each.name: given.get(each.name, each.default) for each in own},
        }

    def run(self, args: Sequence[str], place: Place, before: Mapping[str, Any] = _NONE) -> None:
        """Call the function with an open session; raise Exit if it fails."""
        try:
            given, words = self._read(args, interspersed=True)
        except _HelpWanted:
            show_help(place)
            return
        from rusd.cli.ctl.session import Session
        from rusd.cli.ctl.terminal import say

        given = {**before, **given}
        settings = Settings.of(given)
        for name in settings.unknown_variables():
            say(f"unrecognized environment variable {name}={os.environ[name]}", err=True)
        with Session(settings, place) as session:
            self._function(session, **self._arguments(given, words))


def command(
    name: str, usage: str, *flags: Flag, keep_separator: bool = False
) -> Callable[[Callable[..., None]], Command]:
    """Turn a function into a command; its docstring is the help text."""
    return lambda function: Command(name, usage, function, flags, keep_separator)


class Group(Runnable):
    """A group of commands, whose names may be shortened. `rooms` maps those that are imported when
    they are used to their places: `module`, or `module:attribute`.
    """

    def __init__(
        self, name: str, text: str, rooms: Mapping[str, str] = _NONE, *, flags: Sequence[Flag] = ()
    ) -> None:
        super().__init__(name, text, flags)
        self.rooms = dict(rooms)
        self.commands: dict[str, Runnable] = {}

    def names(self) -> list[str]:
        return sorted({*self.commands, *self.rooms})

    def find(self, name: str) -> Runnable | None:
        """Return the command with this name, or with the only name that begins like this."""
        if name not in self.commands and name not in self.rooms:
            found = [each for each in self.names() if each.startswith(name)]
            if len(found) != 1 or not name:
                return None
            (name,) = found
        if name not in self.commands:
            module, _, attribute = self.rooms[name].partition(":")
            place = importlib.import_module(f"rusd.cli.ctl.{module}")
            self.commands[name] = getattr(place, attribute or name.replace("-", "_"))
        return self.commands[name]

    def run(self, args: Sequence[str], place: Place, before: Mapping[str, Any] = _NONE) -> None:
        """Run the command that the line names; raise Exit if there is none."""
        try:
            given, words = self._read(args, interspersed=False)
        except _HelpWanted:
            words = []
        if words[:1] == ["--"]:
            del words[0]
        if not words:
            show_help(place)
            return
        found = self.find(words[0])
        if found is None:
            import difflib

            near = difflib.get_close_matches(words[0], self.names())
            hint = "".join(["\n\nDid you mean this?", *(f"\n\t{each}" for each in near), "\n"])
            hint = hint if near else ""
            path = " ".join(name for name, _ in place)
            raise Exit(f'unknown command "{words[0]}" for "{path}"{hint}')
        found.run(words[1:], (*place, (found.name, found)), {**before, **given})


def group(name: str, text: str, *commands: Runnable, flags: Sequence[Flag] = ()) -> Group:
    """Return a group of these commands; their `flags` may also stand before the command's name."""
    made = Group(name, text, flags=flags)
    made.commands.update((each.name, each) for each in commands)
    return made


def as_bytes(words: Sequence[str]) -> list[bytes]:
    """Return words of the command line as their original bytes, which may not be UTF-8."""
    return [os.fsencode(each) for each in words]
