"""Shows values and the differences between them, for people."""

import difflib
from collections.abc import Iterator
from typing import Final
from zlib import crc32

import click

from rusd.config.go_literals import quote
from rusd.console.kubernetes import as_yaml, decoded
from rusd.pb import kv_pb2 as kv

_QUOTED: Final = 200
"""Bytes of a value that are shown when they are no text."""


def name(key: bytes) -> str:
    """Return a key as text, quoted if a terminal cannot show it."""
    try:
        text = key.decode()
    except UnicodeDecodeError:
        return quote(key)
    return text if text.isprintable() else quote(key)


def lines(value: bytes) -> list[str]:
    """Return a value as lines: JSON and objects of Kubernetes as YAML, other bytes quoted."""
    data = decoded(value)
    try:
        found = (as_yaml(data) if data is not None else value.decode()).splitlines()
    except UnicodeDecodeError:
        return [_summary(value)]
    return (
        found if all(each.replace("\t", "").isprintable() for each in found) else [_summary(value)]
    )


def _summary(value: bytes) -> str:
    """Return bytes that are no text in quotes; of many, the first ones and a checksum of all."""
    if len(value) <= _QUOTED:
        return quote(value)
    return f"{quote(value[:_QUOTED])}... ({len(value)} bytes, CRC-32 {crc32(value):08x})"


def difference(before: kv.KeyValue | None, after: kv.KeyValue | None) -> Iterator[str]:
    """Yield the lines that were taken away and added, with those around them."""
    old, new = (lines(each.value) if each is not None else [] for each in (before, after))
    if before is not None and after is not None and before.lease != after.lease:
        yield click.style(f"  lease {before.lease:x} is now {after.lease:x}", fg="yellow")
    # Without the two lines that name files, and the first line with positions.
    for line in list(difflib.unified_diff(old, new, lineterm="", n=2))[3:]:
        if line.startswith("@@"):
            yield click.style("  ...", dim=True)
        else:
            colour = {"+": "green", "-": "red"}.get(line[0])
            yield click.style(f"  {line[0]} {line[1:]}", fg=colour)


def change(before: kv.KeyValue | None, after: kv.KeyValue | None) -> str:
    """Return what has happened to a key, in a word."""
    if before is None:
        return "added"
    return "deleted" if after is None else "changed"
