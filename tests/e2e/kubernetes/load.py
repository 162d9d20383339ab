"""Kubernetes clients that write continuously and record the acknowledged writes."""

import random
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPException
from typing import Any, Self

from tests.e2e.kubernetes.api import MERGE_PATCH, KubeApiClient, KubeApiError, KubeObject
from tests.e2e.kubernetes.objects import config_map

_WRITERS = 4
_SOCKET_TIMEOUT_S = 5.0
_RETRY_DELAY_S = 0.02
_REQUEST_ERRORS = (OSError, HTTPException, KubeApiError, ValueError)


class ConfigMapLoad:
    """Writers of ConfigMaps in a namespace, and a watcher that follows them as informers do."""

    def __init__(
        self, connect: Callable[..., KubeApiClient], path: str, timeout_s: float = _SOCKET_TIMEOUT_S
    ) -> None:
        """Prepares the threads. `path` is the namespace's API path, and `timeout_s` a write's."""
        self._timeout_s = timeout_s
        self._connect = connect
        self._path = f"{path}/configmaps"
        self._stop_writers = threading.Event()
        self._stop_watcher = threading.Event()
        self.written: dict[str, int] = {}
        """The latest acknowledged counter value, by ConfigMap name."""
        self._seen: dict[str, int] = {}
        self.last_write_at = time.monotonic()
        self.longest_gap = 0.0
        self.pause_s = 0.0
        """How long each writer waits between ConfigMaps, on average."""
        self.failed_writes = 0
        self.regressions: list[str] = []
        """Descriptions of resource versions that were not above those seen before."""
        self._newest_version = 0
        self._lock = threading.Lock()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._writers = [
            threading.Thread(target=self._write, args=(number,), daemon=True)
            for number in range(_WRITERS)
        ]

    def __enter__(self) -> Self:
        """Starts the writers and the watcher."""
        for thread in (self._watcher, *self._writers):
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stops the writers. The watcher stops when its stream next closes or times out."""
        self.stop_writing()
        self._stop_watcher.set()

    def stop_writing(self) -> None:
        """Stops the writers, and waits for their in-flight requests."""
        self._stop_writers.set()
        for thread in self._writers:
            thread.join()

    def lost(self) -> dict[str, int]:
        """Returns the acknowledged writes that the store has in neither this nor a newer
        version.
        """
        with closing(self._connect()) as api:
            items = [item for page in api.pages(self._path, limit=500) for item in page["items"]]
        return self._missing({item["metadata"]["name"]: _count(item) for item in items})

    def unseen(self) -> dict[str, int]:
        """Returns the acknowledged writes that the watcher has not received."""
        return self._missing(dict(self._seen))

    def _missing(self, observed: dict[str, int]) -> dict[str, int]:
        return {
            name: count for name, count in self.written.items() if observed.get(name, -1) < count
        }

    def _send(self, api: KubeApiClient, name: str, count: int, *request: Any) -> None:
        """Sends a write that sets a ConfigMap's counter, and records its acknowledgement."""
        before = self._newest_version
        version = int(api.call(*request)["metadata"]["resourceVersion"])
        with self._lock:
            if version <= before:
                self.regressions.append(f"{name} was written at {version}, after {before}")
            self._newest_version = max(self._newest_version, version)
            now = time.monotonic()
            self.longest_gap = max(self.longest_gap, now - self.last_write_at)
            self.last_write_at = now
            self.written[name] = count

    def _write(self, writer: int) -> None:
        """Creates ConfigMaps and updates each once. After an error, it moves on to a new one."""
        api = self._connect(seconds=self._timeout_s)
        number = 0
        while not self._stop_writers.wait(random.uniform(0, 2 * self.pause_s)):
            number += 1
            name = f"load-{writer}-{number}"
            try:
                self._send(api, name, 0, "POST", self._path, config_map(name, n="0"))
                patch = {"data": {"n": "1"}}
                self._send(api, name, 1, "PATCH", f"{self._path}/{name}", patch, MERGE_PATCH)
            except _REQUEST_ERRORS:
                self.failed_writes += 1
                self._stop_writers.wait(_RETRY_DELAY_S)
        api.close()

    def _watch(self) -> None:
        revision = ""
        while not self._stop_watcher.wait(_RETRY_DELAY_S):
            with suppress(*_REQUEST_ERRORS), closing(self._connect()) as api:
                if not revision:
                    listed = api.get(self._path)
                    for item in listed["items"]:
                        self._seen[item["metadata"]["name"]] = _count(item)
                    revision = listed["metadata"]["resourceVersion"]
                for event in api.watch(self._path, revision):
                    if event["type"] == "ERROR":  # expired: list again
                        revision = ""
                        break
                    metadata = event["object"]["metadata"]
                    if int(metadata["resourceVersion"]) < int(revision):
                        self.regressions.append(f"an event after {revision}: {metadata}")
                    revision = metadata["resourceVersion"]
                    if event["type"] != "BOOKMARK":
                        self._seen[metadata["name"]] = _count(event["object"])


def _count(item: KubeObject) -> int:
    """Returns a ConfigMap's counter, or -1 for the namespace's CA ConfigMap, which has none."""
    return int(item["data"].get("n", -1))
