"""Formats the commands that rusd suggests, so that they are safe to paste into a shell.

Keys, names, paths and URLs come from other people. In a suggested command they must not run code,
turn into flags or control the terminal. Every command with a variable part therefore comes from
`format_command`. The output is one printable line, for sh, bash, zsh and fish.
"""

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Final

ShellValue = str | bytes | int | os.PathLike[str]
"""An argument of a command, or the value of a flag."""

_NUL_PLACEHOLDER: Final = "(no shell can pass a NUL byte)"
"""Replaces a word with a NUL byte. A shell would drop the byte and so act on another name, whereas
it rejects a command with this text.
"""
_CLIENT_COMMANDS: Final = (
    *("ctl", "doctor", "status", "quota", "standby", "upgrade", "invite", "config", "cert"),
    *("snapshot save", "archive status", "context export"),
)
"""The commands of `rusd` that take the connection flags. The others act on their own machine."""


def takes_connection_flags(arguments: Sequence[str]) -> bool:
    """Returns whether the `rusd` command with these arguments connects to a cluster."""
    is_client = any(" ".join(arguments[:count]) in _CLIENT_COMMANDS for count in (1, 2))
    return is_client and not any(each.startswith("--data-dir") for each in arguments)


def add_connection_flags(arguments: Sequence[str], flags: Sequence[str]) -> tuple[str, ...]:
    """Returns the arguments of a `rusd` command with the connection `flags`, if it takes them."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    added = flags if takes_connection_flags(arguments[:end]) else ()
    return (*arguments[:end], *added, *arguments[end:])


def format_command(
    command: str, *arguments: ShellValue, flags: Mapping[str, ShellValue] | None = None
) -> str:
    """Returns a command line from which a shell passes on exactly these flags and arguments.

    `command` is trusted text, such as `rusd ctl restore`, and is not quoted. `flags` maps names
    without dashes to values. A flag whose value is True is written without a value, and one whose
    value is False is left out. If an argument begins with a dash, `--` ends the flags before it.

    A `rusd ctl` command calls `CommandSession.suggest`, which adds the user's connection flags.
    """
    words = [command]
    for name, value in (flags or {}).items():
        if value is not False:
            words.append(f"--{name}" if value is True else f"--{name}={quote_word(value)}")
    if any(_to_text(each).startswith("-") for each in arguments):
        words.append("--")
    return " ".join([*words, *map(quote_word, arguments)])


def format_assignment(variable: str, value: str) -> str:
    """Returns a shell's assignment of `value` to a variable. An ordinary value is in double quotes,
    as etcdctl prints it and as systemd reads it.
    """
    is_ordinary = value.isprintable() and not re.search(r'["$`\\!]', value)
    return f'{variable}="{value}"' if is_ordinary else f"{variable}={quote_word(value)}"


def quote_word(value: ShellValue) -> str:
    """Returns printable text that a shell reads as one word with exactly the bytes of `value`."""
    text = _to_text(value)
    if "\0" in text:
        return _NUL_PLACEHOLDER
    # fish interprets backslashes inside single quotes, and messages put commands between backticks.
    if text.isprintable() and "\\" not in text and "`" not in text:
        quoted = shlex.quote(text)
        # zsh expands a word such as `=ls`, and fish expands `%self`.
        return f"'{text}'" if quoted.startswith(("=", "%")) else quoted
    # Command substitution drops trailing newlines, so they need `$'\n'`. That syntax is not used
    # for the rest, because dash and fish lack it.
    body = text.rstrip("\n")
    escaped = re.sub(r"[^\w ./:,=@+-]|^-", _octal_escapes, body, flags=re.ASCII)
    return f"\"$(printf '{escaped}')\"" + r"$'\n'" * (len(text) - len(body))


def _to_text(value: ShellValue) -> str:
    return str(value) if isinstance(value, int) else os.fsdecode(value)


def _octal_escapes(match: re.Match[str]) -> str:
    return "".join(f"\\{byte:03o}" for byte in os.fsencode(match[0]))
