"""The `txn` command, which reads comparisons and requests from stdin, one per line."""

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

import click

from rusd.cli.ctl import kv
from rusd.cli.ctl.base import CtlCommand, command
from rusd.cli.ctl.errors import Code, Exit, bad_arguments
from rusd.cli.ctl.flags import switch
from rusd.cli.ctl.printers import Printer
from rusd.cli.ctl.session import Session
from rusd.client.methods import TXN
from rusd.config.go_literals import parse_int, unquote
from rusd.pb import rpc_pb2 as rpc

_WORD: Final = re.compile(r"\"(?:\\.|[^\"\\])*\"|'[^']*'|[^'\"\s]\S*[^'\"\s]?")
_COMPARE: Final = re.compile(r'(\w+)\("((?:\\.|[^"\\])*)"\)\s*(\S+)\s*"((?:\\.|[^"\\])*)"')
_RESULTS: Final = {
    "=": rpc.Compare.EQUAL,
    "!=": rpc.Compare.NOT_EQUAL,
    ">": rpc.Compare.GREATER,
    "<": rpc.Compare.LESS,
}
_NUMBERS: Final = {
    "ver": ("version", rpc.Compare.VERSION),
    "version": ("version", rpc.Compare.VERSION),
    "c": ("create_revision", rpc.Compare.CREATE),
    "create": ("create_revision", rpc.Compare.CREATE),
    "m": ("mod_revision", rpc.Compare.MOD),
    "mod": ("mod_revision", rpc.Compare.MOD),
    "lease": ("lease", rpc.Compare.LEASE),
}
_VALUES: Final = ("val", "value")
_PROMPT: Final = "{} requests (get, put, del):"


_REQUESTS: Final[dict[str, tuple[str, CtlCommand, Callable[..., Any]]]] = {
    "get": ("request_range", kv.get, kv.get_request),
    "put": ("request_put", kv.put, kv.put_request),
    "del": ("request_delete_range", kv.delete, kv.delete_request),
}
"""For each request keyword: its RequestOp field, the command that parses it, and its request
builder.
"""


def _invalid(text: str) -> Exit:
    return Exit(text, Code.INVALID_INPUT)


def split(line: str) -> list[str]:
    """Splits a line into words. Quoted words may contain spaces, and double quotes allow
    escapes.
    """
    args = []
    for each in _WORD.findall(line):
        word = each
        if each[0] == "'":
            word = each[1:-1]
        elif each[0] == '"':
            with suppress(ValueError):
                word = os.fsdecode(unquote(each[1:-1]))
        args.append(word)
    return args


def compare(line: str) -> rpc.Compare:
    """Parses a comparison such as `mod("key") > "0"`. Raises `CommandError`."""
    found = _COMPARE.fullmatch(line.strip())
    if found is None:
        named, bracket, _ = line.strip().partition("(")
        seen = f'; got {named}("")  ""' if bracket else ""
        raise _invalid(f"malformed comparison: {line}{seen}")
    target, quoted_key, operator, quoted_value = found.groups()
    try:
        key, value = unquote(quoted_key), unquote(quoted_value)
    except ValueError:
        raise _invalid(f"malformed comparison: {line}") from None
    if operator not in _RESULTS:
        raise _invalid(f"malformed comparison: {line} (unknown operator {operator})")
    made = rpc.Compare(key=key, result=_RESULTS[operator])
    if target in _VALUES:
        made.target, made.value = rpc.Compare.VALUE, value
    elif target in _NUMBERS:
        field, made.target = _NUMBERS[target]
        try:
            setattr(
                made,
                field,
                parse_int(value.decode(errors="replace"), 16 if target == "lease" else 0),
            )
        except ValueError as error:
            raise _invalid(f"malformed comparison: {line} ({error})") from None
    else:
        raise _invalid(f"malformed comparison: {line} (unknown target {target})")
    return made


def request(line: str) -> rpc.RequestOp:
    """Parses a get, put or del line. Raises `CommandError`."""
    args = split(line)
    if len(args) < 2:
        raise _invalid(f"invalid txn compare request: {line}")
    name, *rest = args
    if name not in _REQUESTS:
        raise _invalid(f"invalid txn request: {line}")
    field, line_of, meant = _REQUESTS[name]
    try:
        own = line_of.parse_arguments(rest)
    except Exit:
        raise _invalid(f"invalid txn request: {line}") from None
    return rpc.RequestOp(**{field: meant(**own)})


def _lines(interactive: bool, prompt: str) -> Iterator[str]:
    """Yields the lines of stdin up to an empty one. Raises `CommandError` at the end of input."""
    if interactive:
        click.echo(prompt)
    for line in iter(sys.stdin.readline, ""):
        if not line.strip("\n"):
            return
        yield line.strip("\n")
    raise _invalid("EOF")


def done(printer: Printer, answer: rpc.TxnResponse) -> bytes:
    """Formats a TxnResponse for the `simple` output format."""
    parts = [b"SUCCESS\n" if answer.succeeded else b"FAILURE\n"]
    for each in answer.responses:
        parts.append(b"\n")
        match each.WhichOneof("response"):
            case "response_range":
                parts.append(kv.got(printer, each.response_range))
            case "response_put":
                parts.append(kv.was_put(printer, each.response_put))
            case "response_delete_range":
                parts.append(kv.deleted(printer, each.response_delete_range))
    return b"".join(parts)


@command(
    "txn", "[options]", switch("interactive", "Prompt for each part of the transaction.", short="i")
)
def txn(session: Session, args: tuple[str, ...], interactive: bool) -> None:
    """Run a transaction that is read from standard input.

    The input has three parts, each ending with an empty line: comparisons such as `mod("key") >
    "0"`, the get, put and del requests to run if all comparisons hold, and those to run otherwise.
    """
    if args:
        raise bad_arguments("txn command does not accept argument")
    asked = rpc.TxnRequest()
    asked.compare.extend(map(compare, _lines(interactive, "compares:")))
    asked.success.extend(map(request, _lines(interactive, _PROMPT.format("success"))))
    asked.failure.extend(map(request, _lines(interactive, _PROMPT.format("failure"))))
    answer = session.call(TXN, asked)
    session.printer.show(answer, lambda: done(session.printer, answer))
