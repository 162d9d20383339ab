"""Prints responses in each of etcdctl's output formats."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import click
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from rusd.cli.ctl import fields
from rusd.cli.ctl.errors import Code, Exit, unsupported
from rusd.cli.ctl.global_flags import FORMATS
from rusd.cli.table import Table
from rusd.config.go_literals import quote
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.fields import is_repeated

Simple = Callable[[], str | bytes]
"""Returns a command's output in the `simple` format."""


class Printer:
    """Prints the `simple` format, for which each command supplies the text. Base class of the other
    formats.
    """

    name = "simple"

    def __init__(self, hexadecimal: bool) -> None:
        self.hexadecimal = hexadecimal
        self.as_manifests = False
        """Whether Kubernetes objects are printed as manifests for `kubectl apply` (YAML only)."""

    def show(self, answer: Message, simple: Simple) -> None:
        """Prints a response. Raises `CommandError` if this format does not support its type."""
        del answer
        click.echo(simple(), nl=False)

    def watched(self, answer: rpc.WatchResponse) -> None:
        """Prints the events or the progress notification in a WatchResponse."""
        if not answer.events and not answer.canceled:
            click.echo(f"progress notify: {answer.header.revision}\n", nl=False)
        for event in answer.events:
            click.echo(f"{kv.Event.EventType.Name(event.type)}\n", nl=False)
            if event.HasField("prev_kv"):
                click.echo(self.pair(event.prev_kv), nl=False)
            click.echo(self.pair(event.kv), nl=False)

    def endpoints(self, table: Table, rows: Sequence[Mapping[str, Any]]) -> None:
        """Prints one row per endpoint. `rows` has the same data as `table`, for JSON and YAML."""
        del rows
        click.echo(table.lines(), nl=False)

    def text(self, data: bytes) -> bytes:
        """Returns a key or value unchanged, or in hexadecimal with --hex."""
        if not self.hexadecimal:
            return data
        return b"".join(b"\\x%02x" % each for each in data)

    def pair(self, each: kv.KeyValue, value_only: bool = False) -> bytes:
        """Returns a key and its value, on one line each."""
        value = self.text(each.value) + b"\n"
        return value if value_only else self.text(each.key) + b"\n" + value


class JsonPrinter(Printer):
    """Prints the `json` format: Go's JSON encoding of the response types of etcd's client."""

    name = "json"

    def show(self, answer: Message, simple: Simple) -> None:
        del simple
        click.echo(encoded(_structure(answer)), nl=False)

    def watched(self, answer: rpc.WatchResponse) -> None:
        view = {
            "Header": plain(answer.header),
            "Events": [plain(each) for each in answer.events],
            "CompactRevision": answer.compact_revision,
            "Canceled": answer.canceled,
            "Created": answer.created,
        }
        click.echo(encoded(view), nl=False)

    def endpoints(self, table: Table, rows: Sequence[Mapping[str, Any]]) -> None:
        del table
        click.echo(encoded(list(rows)), nl=False)


class FieldsPrinter(Printer):
    """Prints the `fields` format: lines of `"Name" : value`."""

    name = "fields"

    def show(self, answer: Message, simple: Simple) -> None:
        del simple
        click.echo(fields.lines(answer), nl=False)

    def watched(self, answer: rpc.WatchResponse) -> None:
        click.echo(fields.lines(answer), nl=False)

    def endpoints(self, table: Table, rows: Sequence[Mapping[str, Any]]) -> None:
        del rows
        click.echo("".join(f"{each}\n" for each in table.fields), nl=False)


class ProtobufPrinter(Printer):
    """Prints the `protobuf` format: the serialized response."""

    name = "protobuf"

    def show(self, answer: Message, simple: Simple) -> None:
        """Prints the serialized response. For lease responses it prints only the header, as etcdctl
        does.
        """
        del simple
        if type(answer) in _LEASES:
            answer = answer.header  # type: ignore[attr-defined]
        click.echo(answer.SerializeToString(deterministic=True), nl=False)

    def watched(self, answer: rpc.WatchResponse) -> None:
        click.echo(answer.SerializeToString(deterministic=True), nl=False)

    def endpoints(self, table: Table, rows: Sequence[Mapping[str, Any]]) -> None:
        del table, rows
        raise unsupported(self.name)


class TablePrinter(Printer):
    """Prints the `table` format, which supports only lists of members and endpoints."""

    name = "table"

    def show(self, answer: Message, simple: Simple) -> None:
        del answer, simple
        raise unsupported(self.name)

    def watched(self, answer: rpc.WatchResponse) -> None:
        del answer
        raise unsupported(self.name)

    def endpoints(self, table: Table, rows: Sequence[Mapping[str, Any]]) -> None:
        del rows
        click.echo(table.drawn(), nl=False)


class YamlPrinter(Printer):
    """Prints the `yaml` format. Each value in a range becomes a YAML document."""

    name = "yaml"

    def show(self, answer: Message, simple: Simple) -> None:
        del simple
        if isinstance(answer, rpc.RangeResponse):
            for each in answer.kvs:
                if self.as_manifests:
                    self._manifest(each)
                else:
                    self._document(each, "")
        else:
            self._print(_structure(answer))

    def watched(self, answer: rpc.WatchResponse) -> None:
        """Prints a document for each event, preceded by one for the previous value if there
        is one.
        """
        for event in answer.events:
            if event.HasField("prev_kv"):
                self._document(event.prev_kv, "before ")
            self._document(event.kv, f"{kv.Event.EventType.Name(event.type)} ")

    def endpoints(self, table: Table, rows: Sequence[Mapping[str, Any]]) -> None:
        del table
        self._print(list(rows))

    def _manifest(self, each: kv.KeyValue) -> None:
        """Prints a Kubernetes object without the fields that are specific to its original
        cluster.
        """
        from rusd.console.kubernetes import as_yaml, decoded
        from rusd.console.kubernetes.manifests import manifest

        found = decoded(each.value)
        if not (isinstance(found, dict) and {"apiVersion", "kind"} <= found.keys()):
            self._document(each, "")
        elif (made := manifest(found)) is not None:
            click.echo(f"---\n{as_yaml(made)}", nl=False)

    def _document(self, each: kv.KeyValue, event: str) -> None:
        """Prints a value as a document. The key goes into a comment, so that programs see only the
        value.
        """
        key = self.text(each.key).decode(errors="replace")
        if not key.isprintable() or "\ufffd" in key:
            key = quote(each.key)
        click.echo(f"---\n# {event}{key}\n", nl=False)
        self._print(each.value)

    def _print(self, data: Any) -> None:
        from rusd.console.kubernetes import as_yaml

        click.echo(as_yaml(self._readable(data)), nl=False)

    def _readable(self, data: Any) -> Any:
        """Recursively decodes bytes into objects or text where possible. The rest become YAML
        binary.
        """
        if isinstance(data, dict):
            return {name: self._readable(each) for name, each in data.items()}
        if isinstance(data, list):
            return [self._readable(each) for each in data]
        if not isinstance(data, bytes):
            return data
        if self.hexadecimal:
            return self.text(data).decode()
        from rusd.console.kubernetes import decoded

        found = decoded(data)
        if found is not None:
            return found
        with suppress(UnicodeDecodeError):
            if b"\0" not in data:
                return data.decode()
        return data


_PRINTERS: Final = {
    each.name: each
    for each in (Printer, FieldsPrinter, JsonPrinter, ProtobufPrinter, TablePrinter, YamlPrinter)
}


def printer(form: str, hexadecimal: bool) -> Printer:
    """Returns the printer for an output format. Raises `CommandError` if the format is unknown."""
    if form not in _PRINTERS:
        known = f"-w takes {', '.join(FORMATS)}"
        raise Exit(f"unsupported output format\n{known}", Code.BAD_FEATURE)
    return _PRINTERS[form](hexadecimal)


def plain(message: Message) -> dict[str, Any]:
    """Converts a message to a dict as Go's JSON encoder does, omitting zero and unset fields."""
    return {each.name: _value(each, value) for each, value in message.ListFields()}


def _structure(answer: Message) -> dict[str, Any]:
    """Converts a response to a dict with the structure that etcd's Go client gives it."""
    return _LEASES[type(answer)](answer) if type(answer) in _LEASES else plain(answer)


def _value(field: FieldDescriptor, value: Any) -> Any:
    if is_repeated(field):
        return [_one(each) for each in value]
    return _one(value)


def _one(value: Any) -> Any:
    if isinstance(value, rpc.ResponseOp):
        return {"Response": plain(value)}
    if isinstance(value, Message):
        return plain(value)
    return value


def _base64(data: bytes) -> str:
    from base64 import b64encode

    return b64encode(data).decode()


_ESCAPES: Final = str.maketrans(
    {each: f"\\u{ord(each):04x}" for each in ("<", ">", "&", "\u2028", "\u2029")}
)


def encoded(value: Any) -> str:
    """Encodes a value as Go's JSON encoder does, with a trailing newline."""
    import json  # only this format needs it

    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=_base64)
    return text.translate(_ESCAPES) + "\n"


# For leases, etcd's client returns its own structures, whose fields have other names.
_LEASES: Final[dict[type[Message], Callable[[Any], dict[str, Any]]]] = {
    rpc.LeaseGrantResponse: lambda answer: {
        **plain(answer.header),
        "ID": answer.ID,
        "TTL": answer.TTL,
        "Error": answer.error,
    },
    rpc.LeaseKeepAliveResponse: lambda answer: {
        **plain(answer.header),
        "ID": answer.ID,
        "TTL": answer.TTL,
    },
    rpc.LeaseTimeToLiveResponse: lambda answer: {
        **plain(answer.header),
        "id": answer.ID,
        "ttl": answer.TTL,
        "granted-ttl": answer.grantedTTL,
        "keys": [*answer.keys] or None,
    },
    rpc.LeaseLeasesResponse: lambda answer: {
        **plain(answer.header),
        "leases": [{"id": each.ID} for each in answer.leases],
    },
}
