"""A client port whose responses a test chooses."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

from google.protobuf.message import Message


def respond(response: Message | Exception) -> bytes:
    if isinstance(response, Exception):
        raise response
    return response.SerializeToString()


@dataclass
class ScriptedServer:
    """The client port of every host but "down". Responses are by method name, or else empty."""

    responses: dict[str, Message | Exception]
    calls: dict[str, tuple[str, bytes, dict[str, str]]] = field(default_factory=dict)
    """The URL, request and metadata of the last call, by method name."""
    open_urls: list[str] = field(default_factory=list)

    def connect(self, url: str) -> Any:
        def call(path: str, body: bytes, _: float, metadata: Iterable[Any] = ()) -> bytes:
            name = path.rpartition("/")[2]
            self.calls[name] = url, body, dict(metadata)
            return respond(self.responses[name]) if name in self.responses else b""

        if "//down:" in url:
            raise TimeoutError
        self.open_urls.append(url)
        return SimpleNamespace(call=call, close=partial(self.open_urls.remove, url))
