"""Fake nodes that run no containers: as with KWOK, pods bound to them are ready immediately."""

import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPException

from tests.kubernetes.api import MERGE, Api, ApiError, Object

NODES = ("n1", "n2", "n3")
_HEARTBEAT_SECONDS = 10.0
_RETRY_SECONDS = 0.2
_STATUS = "application/strategic-merge-patch+json"


class Nodes:
    """Simulates kubelets with two threads that survive outages: one sends heartbeats, one watches
    pods.
    """

    def __init__(self, connect: Callable[[], Api]) -> None:
        """Prepares the threads. Each calls `connect` to create its own API client."""
        self._connect = connect
        self._end = threading.Event()
        self._threads = [
            threading.Thread(target=self._repeat, args=(what,), daemon=True)
            for what in (self._beat, self._follow)
        ]

    def start(self) -> "Nodes":
        """Starts the threads and returns immediately."""
        for thread in self._threads:
            thread.start()
        return self

    def close(self) -> None:
        """Signals the threads to stop, at their next step or when the API server exits."""
        self._end.set()

    def _repeat(self, work: Callable[[Api], None]) -> None:
        api = self._connect()
        while not self._end.is_set():
            with suppress(OSError, HTTPException, ApiError, ValueError):
                work(api)
            self._end.wait(_RETRY_SECONDS)

    def _beat(self, api: Api) -> None:
        for name in NODES:
            _unless(409, api, "POST", "/api/v1/nodes", _node(name))
        while not self._end.is_set():
            for name in NODES:
                api.call("PATCH", f"/api/v1/nodes/{name}/status", _alive(), _STATUS)
                _renew(api, name)
            self._end.wait(_HEARTBEAT_SECONDS)

    def _follow(self, api: Api) -> None:
        pods = api.get("/api/v1/pods")
        for pod in pods["items"]:
            _run(api, pod)
        with closing(self._connect()) as watching:
            for event in watching.watch("/api/v1/pods", pods["metadata"]["resourceVersion"]):
                if self._end.is_set() or event["type"] == "ERROR":
                    return
                if event["type"] in ("ADDED", "MODIFIED"):
                    _run(api, event["object"])


def _run(api: Api, pod: Object) -> None:
    """Updates or deletes one pod as a kubelet would."""
    metadata = pod["metadata"]
    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    if "nodeName" not in pod["spec"]:
        return
    if "deletionTimestamp" in metadata:
        at_once = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
        _unless(404, api, "DELETE", path, at_once)
    elif pod["status"]["phase"] == "Pending":
        owners = metadata.get("ownerReferences", [])
        ends = any(owner["kind"] == "Job" for owner in owners)
        _unless(404, api, "PATCH", f"{path}/status", {"status": _pod_status(pod, ends)}, _STATUS)


def _pod_status(pod: Object, ends: bool) -> Object:
    now = _now()
    state = (
        {"terminated": {"exitCode": 0, "reason": "Completed", "startedAt": now, "finishedAt": now}}
        if ends
        else {"running": {"startedAt": now}}
    )
    number = int(pod["metadata"]["uid"][:4], 16)
    ready = "False" if ends else "True"
    return {
        "phase": "Succeeded" if ends else "Running",
        "startTime": now,
        "podIP": f"10.244.{number >> 8}.{number & 255}",
        "podIPs": [{"ip": f"10.244.{number >> 8}.{number & 255}"}],
        "conditions": [
            {"type": name, "status": ready, "lastTransitionTime": now}
            for name in ("Initialized", "ContainersReady", "Ready")
        ],
        "containerStatuses": [
            {
                "name": container["name"],
                "image": container["image"],
                "imageID": "",
                "ready": not ends,
                "restartCount": 0,
                "state": state,
            }
            for container in pod["spec"]["containers"]
        ],
    }


def _node(name: str) -> Object:
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {"podCIDR": f"10.244.{NODES.index(name)}.0/24"},
    }


def _alive() -> Object:
    room = {"cpu": "64", "memory": "256Gi", "pods": "2000", "ephemeral-storage": "1Ti"}
    ready = {
        "type": "Ready",
        "status": "True",
        "reason": "KubeletReady",
        "lastHeartbeatTime": _now(),
    }
    return {"status": {"capacity": room, "allocatable": room, "conditions": [ready]}}


def _renew(api: Api, name: str) -> None:
    leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
    now = datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
    spec = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now}
    try:
        api.call("PATCH", f"{leases}/{name}", {"spec": spec}, MERGE)
    except ApiError as error:
        if error.status != 404:
            raise
        api.call("POST", leases, {"metadata": {"name": name}, "spec": spec})


def _unless(
    status: int, api: Api, method: str, path: str, body: Object, kind: str = "application/json"
) -> None:
    """Sends a request, ignoring an HTTP `status` that means there is nothing left to do."""
    try:
        api.call(method, path, body, kind)
    except ApiError as error:
        if error.status != status:
            raise


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
