"""The request shapes that real clients send, as recorded in `shapes.yaml`.

`python -m tests.support.traffic.record` regenerates that file.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

import yaml
from google.protobuf import text_format
from google.protobuf.message import Message

from tests.support.methods import METHODS

SHAPES_FILE: Final = Path(__file__).with_name("shapes.yaml")


@dataclass(frozen=True, slots=True)
class RecordedShape:
    """The requests of one client that have the same method and set the same fields."""

    method: str
    fields: str
    """As `describe_fields` names them."""
    percent: float
    """Their share of the client's messages."""
    size_bytes: list[int]
    """The smallest, the median and the largest, as protobuf."""
    sample: str
    """The request of median size in protobuf's text format, with a placeholder for each value."""

    def request(self) -> Message:
        """Returns the sample as a message."""
        return text_format.Parse(self.sample, METHODS[self.method].request())


def describe_fields(message: Message) -> str:
    """Names the fields that are set. It gives the values of enums and limits, and zeros."""
    parts = []
    for field, value in message.ListFields():
        if field.message_type:
            nested = value if field.is_repeated else [value]
            parts += [f"{field.name}({describe_fields(each)})" for each in nested]
        elif field.enum_type and not field.is_repeated:
            parts.append(f"{field.name}={field.enum_type.values_by_number[value].name}")
        elif field.name == "limit" or value == 0:
            parts.append(f"{field.name}={value}")
        else:
            parts.append(field.name)
    return " ".join(parts)


def recorded_shapes() -> dict[str, list[RecordedShape]]:
    """Returns the shapes of each client, the most frequent first."""
    clients = yaml.safe_load(SHAPES_FILE.read_text())
    return {
        name: [RecordedShape(**shape) for shape in client["shapes"]]
        for name, client in clients.items()
    }
