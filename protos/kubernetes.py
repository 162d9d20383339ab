"""Generates rusd/kubernetes/fields.json, the schema of the objects that Kubernetes stores.

Field numbers and types come from the .proto files of Kubernetes' published Go modules. Field names,
and whether empty values are omitted, come from the tags of the Go structs. Run it for each
Kubernetes release, on a machine with Go: `python protos/kubernetes.py v0.38.0`.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Final

OUTPUT_FILE: Final = Path(__file__).parents[1] / "rusd" / "kubernetes" / "fields.json"
GO_MODULES: Final = ("k8s.io/apimachinery", "k8s.io/api")
METADATA_FIELD: Final = "metadata k8s.io.apimachinery.pkg.apis.meta.v1.ObjectMeta"
"""The first field of every object. Every stored kind also has a list kind, except
RangeAllocation.
"""

SPECIAL_TYPES: Final = {
    "int32": "int",
    "int64": "int",
    "k8s.io.apimachinery.pkg.api.resource.Quantity": "quantity",
    "k8s.io.apimachinery.pkg.apis.meta.v1.FieldsV1": "json",
    "k8s.io.apimachinery.pkg.apis.meta.v1.MicroTime": "microtime",
    "k8s.io.apimachinery.pkg.apis.meta.v1.Time": "time",
    "k8s.io.apimachinery.pkg.runtime.RawExtension": "json",
    "k8s.io.apimachinery.pkg.util.intstr.IntOrString": "intorstring",
}
"""Maps the types that rusd/kubernetes/ renders specially to its names for them."""

_PACKAGE_PATTERN: Final = re.compile(r"^package (.+);", re.M)
_MESSAGE_PATTERN: Final = re.compile(r"^message (\w+) \{\n(.*?)^\}", re.M | re.S)
_FIELD_PATTERN: Final = re.compile(
    r"^  (optional |repeated |map<string, )(\S+?)>? (\w+) = (\d+);", re.M
)
_GROUP_PATTERN: Final = re.compile(r'^const GroupName = "(.*)"', re.M)
_STRUCT_PATTERN: Final = re.compile(r"^type (\w+) struct \{\n(.*?)^\}", re.M | re.S)
_TAGS_PATTERN: Final = re.compile(r'(\S+)\s+`json:"([^",]*)(.*?)"[^`]* protobuf:"\w+,(\d+)')

FieldsByNumber = dict[str, str]
"""Maps a field number to "name type". After the type, `[]` means a list, `{}` a map with string
keys, and `?` that YAML omits an empty value. A field without a name is inlined into its parent.
"""


def main(version: str) -> None:
    """Writes fields.json for one version of the Kubernetes modules."""
    messages: dict[str, FieldsByNumber] = {}
    objects: dict[str, str] = {}
    for module in GO_MODULES:
        for group, name, fields in _read_messages(module, version):
            messages[name] = fields
            if name.startswith("k8s.io.api.") and fields.get("1") == METADATA_FIELD:
                objects[f"{group} {name.rpartition('.')[2]}"] = name

    table: dict[str, FieldsByNumber] = {}
    short_names: dict[str, str] = {}

    def add_message(name: str) -> str:
        """Adds a message and the messages that it contains to the table, and returns its name
        there. Identical messages of different API versions share one entry.
        """
        if name not in short_names:
            for number in count():
                # Registered before its fields are read, because a message may contain itself.
                short_name = short_names[name] = f"{name.rpartition('.')[2]}{number or ''}"
                fields = {
                    each: re.sub(r"k8s\.io[\w.]+", lambda match: add_message(match[0]), field)
                    for each, field in messages[name].items()
                }
                if table.setdefault(short_name, fields) == fields:
                    break
        return short_names[name]

    kinds = {
        kind: add_message(name)
        for kind, name in objects.items()
        if f"{name}List" in messages or kind == "v1 RangeAllocation"
    }
    rows = [f"{json.dumps(name)}: {json.dumps(fields)}" for name, fields in sorted(table.items())]
    OUTPUT_FILE.write_text(
        f'{{"version": "{version}",\n"kinds": {json.dumps(kinds, indent=0)},\n'
        '"messages": {\n' + ",\n".join(rows) + "\n}}\n"
    )


def _read_messages(module: str, version: str) -> Iterator[tuple[str, str, FieldsByNumber]]:
    """Downloads a Go module, and yields the API version, full name and fields of each of its
    messages.
    """
    command = ("go", "mod", "download", "-json", f"{module}@{version}")
    directory = json.loads(subprocess.check_output(command, cwd="/"))["Dir"]
    for path in sorted(Path(directory).rglob("generated.proto")):
        text = path.read_text()
        source = "".join(each.read_text() for each in path.parent.glob("*.go"))
        group = "".join(_GROUP_PATTERN.findall(source))
        structs = dict(_STRUCT_PATTERN.findall(source))
        (package,) = _PACKAGE_PATTERN.findall(text)
        for name, body in _MESSAGE_PATTERN.findall(text):
            fields = dict(_parse_fields(package, body, structs.get(name, "")))
            yield f"{group}/{path.parent.name}".lstrip("/"), f"{package}.{name}", fields


def _parse_fields(package: str, body: str, struct: str) -> Iterator[tuple[str, str]]:
    """Yields (number, "name type") for each field of a message. A named list type has no struct,
    and its field has no name.
    """
    tags = {number: tag for *tag, number in _TAGS_PATTERN.findall(struct)}
    for label, proto_type, name, number in _FIELD_PATTERN.findall(body):
        kind = proto_type[1:] if proto_type[0] == "." else proto_type
        if kind[0].isupper():
            kind = f"{package}.{kind}"
        go_type, json_name, options = tags.get(number, ("", "" if name == "items" else name, ""))
        suffix = {"optional ": "", "repeated ": "[]"}.get(label, "{}")
        by_value = "omitempty" in options and go_type[0] != "*" and "." not in kind
        if not suffix and (by_value or "omitzero" in options):
            suffix = "?"
        yield number, f"{json_name} {SPECIAL_TYPES.get(kind, kind)}{suffix}"


if __name__ == "__main__":
    main(*sys.argv[1:])
