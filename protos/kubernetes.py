"""Generates rusd/console/kubernetes/fields.json, the schema of the objects that Kubernetes stores.

Field numbers and types come from the .proto files of Kubernetes' published Go modules. Field names,
and whether empty values are omitted, come from the tags of the Go structs. Run it for each
Kubernetes release, on a machine with Go: `python protos/kubernetes.py v0.37.4`.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Final

TARGET: Final = Path(__file__).parents[1] / "rusd" / "console" / "kubernetes" / "fields.json"
MODULES: Final = ("k8s.io/apimachinery", "k8s.io/api")
METADATA: Final = "metadata k8s.io.apimachinery.pkg.apis.meta.v1.ObjectMeta"
"""The first field of every object. Every stored kind also has a list kind, except
RangeAllocation.
"""

KNOWN: Final = {
    "int32": "int",
    "int64": "int",
    "k8s.io.apimachinery.pkg.api.resource.Quantity": "quantity",
    "k8s.io.apimachinery.pkg.apis.meta.v1.FieldsV1": "json",
    "k8s.io.apimachinery.pkg.apis.meta.v1.MicroTime": "microtime",
    "k8s.io.apimachinery.pkg.apis.meta.v1.Time": "time",
    "k8s.io.apimachinery.pkg.runtime.RawExtension": "json",
    "k8s.io.apimachinery.pkg.util.intstr.IntOrString": "intorstring",
}
"""Maps the types that rusd/console/kubernetes/ renders specially to its names for them."""

_PACKAGE: Final = re.compile(r"^package (.+);", re.M)
_MESSAGE: Final = re.compile(r"^message (\w+) \{\n(.*?)^\}", re.M | re.S)
_FIELD: Final = re.compile(r"^  (optional |repeated |map<string, )(\S+?)>? (\w+) = (\d+);", re.M)
_GROUP: Final = re.compile(r'^const GroupName = "(.*)"', re.M)
_STRUCT: Final = re.compile(r"^type (\w+) struct \{\n(.*?)^\}", re.M | re.S)
_TAGS: Final = re.compile(r'(\S+)\s+`json:"([^",]*)(.*?)"[^`]* protobuf:"\w+,(\d+)')

Fields = dict[str, str]
"""Maps a field number to "name type". After the type, `[]` means a list, `{}` a map with string
keys, and `?` that YAML omits an empty value. A field without a name is inlined into its parent.
"""


def main(version: str) -> None:
    """Writes fields.json for one version of the Kubernetes modules."""
    messages: dict[str, Fields] = {}
    objects: dict[str, str] = {}
    for module in MODULES:
        for group, name, fields in _messages(module, version):
            messages[name] = fields
            if name.startswith("k8s.io.api.") and fields.get("1") == METADATA:
                objects[f"{group} {name.rpartition('.')[2]}"] = name

    kept: dict[str, Fields] = {}
    places: dict[str, str] = {}

    def keep(name: str) -> str:
        """Adds a message and the messages that it contains to the table, and returns its name
        there. Identical messages of different API versions share one entry.
        """
        if name not in places:
            for number in count():
                # Registered before its fields are read, because a message may contain itself.
                place = places[name] = f"{name.rpartition('.')[2]}{number or ''}"
                fields = {
                    each: re.sub(r"k8s\.io[\w.]+", lambda found: keep(found[0]), field)
                    for each, field in messages[name].items()
                }
                if kept.setdefault(place, fields) == fields:
                    break
        return places[name]

    kinds = {
        kind: keep(name)
        for kind, name in objects.items()
        if f"{name}List" in messages or kind == "v1 RangeAllocation"
    }
    rows = [f"{json.dumps(name)}: {json.dumps(fields)}" for name, fields in sorted(kept.items())]
    TARGET.write_text(
        f'{{"version": "{version}",\n"kinds": {json.dumps(kinds, indent=0)},\n'
        '"messages": {\n' + ",\n".join(rows) + "\n}}\n"
    )


def _messages(module: str, version: str) -> Iterator[tuple[str, str, Fields]]:
    """Downloads a Go module, and yields the API version, full name and fields of each of its
    messages.
    """
    command = ("go", "mod", "download", "-json", f"{module}@{version}")
    folder = json.loads(subprocess.check_output(command, cwd="/"))["Dir"]
    for path in sorted(Path(folder).rglob("generated.proto")):
        text = path.read_text()
        source = "".join(each.read_text() for each in path.parent.glob("*.go"))
        group = "".join(_GROUP.findall(source))
        structs = dict(_STRUCT.findall(source))
        (package,) = _PACKAGE.findall(text)
        for name, body in _MESSAGE.findall(text):
            fields = dict(_fields(package, body, structs.get(name, "")))
            yield f"{group}/{path.parent.name}".lstrip("/"), f"{package}.{name}", fields


def _fields(package: str, body: str, struct: str) -> Iterator[tuple[str, str]]:
    """Yields (number, "name type") for each field of a message. A named list type has no struct,
    and its field has no name.
    """
    tags = {number: tag for *tag, number in _TAGS.findall(struct)}
    for label, written, name, number in _FIELD.findall(body):
        kind = written[1:] if written[0] == "." else written
        if kind[0].isupper():
            kind = f"{package}.{kind}"
        form, shown, options = tags.get(number, ("", "" if name == "items" else name, ""))
        marks = {"optional ": "", "repeated ": "[]"}.get(label, "{}")
        by_value = "omitempty" in options and form[0] != "*" and "." not in kind
        if not marks and (by_value or "omitzero" in options):
            marks = "?"
        yield number, f"{shown} {KNOWN.get(kind, kind)}{marks}"


if __name__ == "__main__":
    main(*sys.argv[1:])
