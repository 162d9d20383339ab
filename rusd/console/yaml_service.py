"""Insight.Yaml: converts stored Kubernetes objects to YAML for the console, which cannot decode
protobuf.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from rusd.api import errors
from rusd.api.decode import parse_calls
from rusd.pb.insight_pb2 import YamlRequest, YamlResponse
from rusd.wire.service import Call, Client, UnaryMethod

_MOST_BYTES: Final = 256 << 10
"""A request of this size takes a quarter of a second of CPU time on the worker thread."""
_MOST_WAITING: Final = 16


class Objects:
    """Converts values to YAML on a worker thread, one request at a time."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="yaml")
        self._waiting = 0

    def methods(self) -> list[UnaryMethod]:
        """Returns the gRPC methods of this service."""
        return [UnaryMethod("/rusd.Insight/Yaml", self.yaml)]

    def stop(self) -> None:
        """Cancels the queued conversions and shuts the worker thread down without waiting."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def yaml(self, calls: list[Call]) -> None:
        """Handles Insight.Yaml. Rejects a request if it is too large or the queue is full."""
        for client, tag, message, request in parse_calls(calls, YamlRequest.FromString):
            if len(message) > _MOST_BYTES:
                client.fail(tag, errors.TOO_LARGE_FOR_YAML)
            elif self._waiting >= _MOST_WAITING:
                client.fail(tag, errors.REQUEST_TOO_MANY_REQUESTS)
            else:
                self._waiting += 1
                work = asyncio.get_running_loop().run_in_executor(
                    self._thread, _yaml, list(request.values)
                )
                work.add_done_callback(partial(self._answer, client, tag))

    def _answer(self, client: Client, tag: int, work: "asyncio.Future[list[str]]") -> None:
        self._waiting -= 1
        if not work.cancelled():
            client.reply(tag, YamlResponse(texts=work.result()).SerializeToString())


def _yaml(values: list[bytes]) -> list[str]:
    from rusd.console.kubernetes import to_yaml  # on the thread: it loads a 200 kB table

    return [to_yaml(value) or "" for value in values]
