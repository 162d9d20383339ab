"""The keys of a work queue, and the IDs of its items.

The queue `<name>` has these keys:

    <name>/.items/<ID>              An item's value, from `put` until it is acknowledged.
    <name>/.scheduled/<time>/<ID>   Marks an item that waits for a time, in Unix milliseconds.
    <name>/.ready/<ID>              Marks an item that waits for a consumer.
    <name>/.taken/<ID>              Marks an item that has been claimed.
    <name>/.owners/~<ID>/<key>      A claim, with the consumer's lease. Its value is the item's ID.
    <name>/.line/<key>              A lock, at which the consumers wait for their turn.
    <name>/.ids/<the caller's ID>   Keeps a `put` from being repeated, until its lease expires.
    <name>/.dead/...                The queue of the items that were set aside.
    <name>/.dead/.causes/<unique>   An item's number of deliveries, and why it was set aside.

A marker's value is the number of deliveries so far. A marker that rusd 0.3 has stored is empty.

An ID is `<priority>-<sequence number>-<unique part>`, so that key order is the order of delivery.
It ends with a dot and the caller's ID in hexadecimal, if there is one. An item moves to
the end of the queue by getting a new ID, in which the ID that callers know takes that last place.
Consumers of every release understand such an item. The unique part never changes.
"""

import secrets
from itertools import count
from typing import Final

from rusd.client.clock import wall_time
from rusd.client.operations import Delete, Operation, Put
from rusd.client.results import KeyValue

_MAX_DELAY_S: Final = 1e12
_MAX_REASON_CHARACTERS: Final = 1000
_item_numbers: Final = count()


class QueueKeys:
    """The prefixes of one queue's keys."""

    def __init__(self, name: bytes, origin: "QueueKeys | None" = None) -> None:
        self.name = name
        self.origin = origin
        """The queue whose dead letters this one holds, if any."""
        self.items = name + b"/.items/"
        self.scheduled = name + b"/.scheduled/"
        self.ready = name + b"/.ready/"
        self.taken = name + b"/.taken/"
        self.owners = name + b"/.owners/"
        self.owners_by_item = self.owners + b"~"
        self.line = name + b"/.line"
        self.ids = name + b"/.ids/"
        self.causes = name + b"/.causes/"

    def dead_letters(self) -> "QueueKeys":
        """Returns the keys of the queue for the items that this one sets aside."""
        return QueueKeys(self.name + b"/.dead", self)

    def marker(self, item_id: bytes, delay: float, deliveries: int = 0) -> Put:
        """Returns the write that makes an item available after `delay` seconds."""
        check_delay(delay)
        prefix = self.scheduled_at(wall_time() + delay + 0.001) + b"/" if delay else self.ready
        return Put(prefix + item_id, b"%d" % deliveries if deliveries else b"")

    def scheduled_at(self, unix_time: float) -> bytes:
        """Returns the key that follows the markers of all earlier times."""
        return b"%s%016d" % (self.scheduled, unix_time * 1000)

    def due_time(self, marker: KeyValue) -> float:
        """Returns the Unix time from which the item of a `scheduled` marker counts as due."""
        return (int(marker.key.removeprefix(self.scheduled).partition(b"/")[0]) + 1) / 1000

    def cause(self, item_id: bytes) -> bytes:
        """Returns the key that says why an item is among these dead letters."""
        return self.causes + _unique_part(item_id)

    def remove(self, item_id: bytes) -> list[Operation]:
        """Returns the writes that remove an item, except for a `ready` marker."""
        keys = [self.items + item_id, self.taken + item_id]
        if self.origin is not None:
            keys.append(self.cause(item_id))
        return [Delete(each) for each in keys]

    def set_aside(
        self, item_id: bytes, value: bytes, deliveries: int, reason: str
    ) -> list[Operation]:
        """Returns the writes that move an item to the dead letters."""
        dead = self.dead_letters()
        cause = f"{deliveries} {reason[:_MAX_REASON_CHARACTERS]}"
        return [
            *self.remove(item_id),
            Delete(self.ready + item_id),
            Put(dead.items + item_id, value),
            Put(dead.cause(item_id), cause.encode(errors="backslashreplace")),
            dead.marker(item_id, 0),
        ]

    def deliveries(self, marker: KeyValue) -> int:
        """Returns how often the item of a marker has been claimed."""
        claims = marker.version if marker.key.startswith(self.taken) else 0
        return max(int(marker.value or 0), claims)


def check_delay(delay: float) -> None:
    """Raises ValueError unless a marker can hold a delay of so many seconds."""
    if not 0 <= delay <= _MAX_DELAY_S:
        raise ValueError("delay must be a finite number of seconds, and not negative")


def new_item_id(priority: int, sequence: int, given_id: str | None) -> bytes:
    """Returns a unique ID. With equal arguments, those of one process sort by their age."""
    unique = f"{next(_item_numbers) % (1 << 32):08x}{secrets.token_hex(8)}"
    given = "" if given_id is None else f".{given_id.encode().hex()}"
    return f"{priority:03}-{sequence:016x}-{unique}{given}".encode()


def moved_item_id(item_id: bytes, sequence: int) -> bytes:
    """Returns an item's ID at another place in the queue, with the same priority and public ID."""
    given = public_id(item_id).encode().hex().encode()
    return b"%03d-%016x-%s.%s" % (priority_of(item_id), sequence, _unique_part(item_id), given)


def priority_of(item_id: bytes) -> int:
    """Returns the priority in an item's ID."""
    return int(item_id.partition(b"-")[0])


def _unique_part(item_id: bytes) -> bytes:
    return item_id.partition(b".")[0].rpartition(b"-")[2]


def item_id_of(key: bytes) -> bytes:
    """Returns the ID in the key of an item or a marker."""
    return key.rpartition(b"/")[2]


def sequence_of(key: bytes) -> int:
    """Returns the sequence number in the key of an item or a marker."""
    return int(item_id_of(key).split(b"-")[1], 16)


def public_id(item_id: bytes) -> str:
    """Returns the ID that the caller gave to `put`, or else the item's own."""
    own, _, given = item_id.decode().partition(".")
    return bytes.fromhex(given).decode() if given else own
