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
from rusd.cli.ctl.errors import CommandError, ExitCode, bad_arguments_error
from rusd.cli.ctl.flags import switch
from rusd.cli.ctl.printers import Printer
from rusd.cli.ctl.session import CommandSession
from rusd.client.methods import TXN
from rusd.config.go_literals import parse_int, unquote
from rusd.pb import rpc_pb2 as rpc

_WORD_PATTERN: Final = re.compile(r"\"(?:\\.|[^\"\\])*\"|'[^']*'|[^'\"\s]\S*[^'\"\s]?")
_COMPARE_PATTERN: Final = re.compile(r'(\w+)\("((?:\\.|[^"\\])*)"\)\s*(\S+)\s*"((?:\\.|[^"\\])*)"')
_COMPARE_OPERATORS: Final = {
    "=": rpc.Compare.EQUAL,
    "!=": rpc.Compare.NOT_EQUAL,
    ">": rpc.Compare.GREATER,
    "<": rpc.Compare.LESS,
}
_NUMERIC_TARGETS: Final = {
    "ver": ("version", rpc.Compare.VERSION),
    "version": ("version", rpc.Compare.VERSION),
    "c": ("create_revision", rpc.Compare.CREATE),
    "create": ("create_revision", rpc.Compare.CREATE),
    "m": ("mod_revision", rpc.Compare.MOD),
    "mod": ("mod_revision", rpc.Compare.MOD),
    "lease": ("lease", rpc.Compare.LEASE),
}
_VALUE_TARGETS: Final = ("val", "value")
_PROMPT: Final = "{} requests (get, put, del):"


_REQUEST_TYPES: Final[dict[str, tuple[str, CtlCommand, Callable[..., Any]]]] = {
    "get": ("request_range", kv.get, kv.build_range_request),
    "put": ("request_put", kv.put, kv.build_put_request),
    "del": ("request_delete_range", kv.delete, kv.build_delete_request),
}
"""Maps `get`, `put` and `del` in a transaction's input to their RequestOp field, the command that
parses their arguments, and the function that builds the request.
"""


def _invalid_input_error(text: str) -> CommandError:
    return CommandError(text, ExitCode.INVALID_INPUT)


def split_quoted(line: str) -> list[str]:
    """Splits a line into words. Quoted words may contain spaces, and double quotes allow
    escapes.
    """
    args = []
    for each in _WORD_PATTERN.findall(line):
        word = each
        if each[0] == "'":
            word = each[1:-1]
        elif each[0] == '"':
            with suppress(ValueError):
                word = os.fsdecode(unquote(each[1:-1]))
        args.append(word)
    return args


def parse_compare(line: str) -> rpc.Compare:
    """Parses a comparison such as `mod("key") > "0"`. Raises `CommandError`."""
    match = _COMPARE_PATTERN.fullmatch(line.strip())
    if match is None:
        target_name, bracket, _ = line.strip().partition("(")
        detail = f'; got {target_name}("")  ""' if bracket else ""
        raise _invalid_input_error(f"malformed comparison: {line}{detail}")
    target, quoted_key, operator, quoted_value = match.groups()
    try:
        key = unquote(quoted_key)
        value = unquote(quoted_value)
    except ValueError:
        raise _invalid_input_error(f"malformed comparison: {line}") from None
    if operator not in _COMPARE_OPERATORS:
        raise _invalid_input_error(f"malformed comparison: {line} (unknown operator {operator})")
    comparison = rpc.Compare(key=key, result=_COMPARE_OPERATORS[operator])
    if target in _VALUE_TARGETS:
        comparison.target = rpc.Compare.VALUE
        comparison.value = value
    elif target in _NUMERIC_TARGETS:
        field, comparison.target = _NUMERIC_TARGETS[target]
        try:
            setattr(
                comparison,
                field,
                parse_int(value.decode(errors="replace"), 16 if target == "lease" else 0),
            )
        except ValueError as error:
            raise _invalid_input_error(f"malformed comparison: {line} ({error})") from None
    else:
        raise _invalid_input_error(f"malformed comparison: {line} (unknown target {target})")
    return comparison


def parse_request_op(line: str) -> rpc.RequestOp:
    """Parses a get, put or del line. Raises `CommandError`."""
    args = split_quoted(line)
    if len(args) < 2:
        raise _invalid_input_error(f"invalid txn compare request: {line}")
    name, *rest = args
    if name not in _REQUEST_TYPES:
        raise _invalid_input_error(f"invalid txn request: {line}")
    field, ctl_command, build_request = _REQUEST_TYPES[name]
    try:
        arguments = ctl_command.parse_arguments(rest)
    except CommandError:
        raise _invalid_input_error(f"invalid txn request: {line}") from None
    return rpc.RequestOp(**{field: build_request(**arguments)})


def _read_section(interactive: bool, prompt: str) -> Iterator[str]:
    """Yields the lines of stdin up to an empty one. Raises `CommandError` at the end of input."""
    if interactive:
        click.echo(prompt)
    for line in iter(sys.stdin.readline, ""):
        if not line.strip("\n"):
            return
        yield line.strip("\n")
    raise _invalid_input_error("EOF")


def format_txn_response(printer: Printer, response: rpc.TxnResponse) -> bytes:
    """Formats a TxnResponse for the `simple` output format."""
    parts = [b"SUCCESS\n" if response.succeeded else b"FAILURE\n"]
    for each in response.responses:
        parts.append(b"\n")
        match each.WhichOneof("response"):
            case "response_range":
                parts.append(kv.format_range_response(printer, each.response_range))
            case "response_put":
                parts.append(kv.format_put_response(printer, each.response_put))
            case "response_delete_range":
                parts.append(kv.format_delete_response(printer, each.response_delete_range))
    return b"".join(parts)


@command(
    "txn", "[options]", switch("interactive", "Prompt for each part of the transaction.", short="i")
)
def txn(session: CommandSession, args: tuple[str, ...], interactive: bool) -> None:
    """Run a transaction that is read from standard input.

    The input has three parts, each ending with an empty line: comparisons such as `mod("key") >
    "0"`, the get, put and del requests to run if all comparisons hold, and those to run otherwise.
    """
    if args:
        raise bad_arguments_error("txn command does not accept argument")
    txn_request = rpc.TxnRequest()
    txn_request.compare.extend(map(parse_compare, _read_section(interactive, "compares:")))
    txn_request.success.extend(
        map(parse_request_op, _read_section(interactive, _PROMPT.format("success")))
    )
    txn_request.failure.extend(
        map(parse_request_op, _read_section(interactive, _PROMPT.format("failure")))
    )
    response = session.call(TXN, txn_request)
    session.printer.print_response(response, lambda: format_txn_response(session.printer, response))
