"""Fake nodes that run no containers: as with KWOK, pods bound to them are ready immediately."""

import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPException

from tests.e2e.kubernetes.api import MERGE_PATCH, KubeApiClient, KubeApiError, KubeObject

NODES = ("n1", "n2", "n3")
_HEARTBEAT_INTERVAL_S = 10.0
_RETRY_DELAY_S = 0.2
_STRATEGIC_MERGE_PATCH = "application/strategic-merge-patch+json"


class FakeNodes:
    """Simulates kubelets with two threads that survive outages: one sends heartbeats, one watches
    pods.
    """

    def __init__(self, connect: Callable[[], KubeApiClient]) -> None:
        """Prepares the threads. Each calls `connect` to create its own API client."""
        self._connect = connect
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._repeat, args=(target,), daemon=True)
            for target in (self._send_heartbeats, self._watch_pods)
        ]

    def start(self) -> "FakeNodes":
        """Starts the threads and returns immediately."""
        for thread in self._threads:
            thread.start()
        return self

    def close(self) -> None:
        """Signals the threads to stop, at their next step or when the API server exits."""
        self._stopped.set()

    def _repeat(self, work: Callable[[KubeApiClient], None]) -> None:
        api = self._connect()
        while not self._stopped.is_set():
            with suppress(OSError, HTTPException, KubeApiError, ValueError):
                work(api)
            self._stopped.wait(_RETRY_DELAY_S)

    def _send_heartbeats(self, api: KubeApiClient) -> None:
        for name in NODES:
            _call_ignoring(409, api, "POST", "/api/v1/nodes", _node(name))
        while not self._stopped.is_set():
            for name in NODES:
                api.call(
                    "PATCH", f"/api/v1/nodes/{name}/status", _ready_status(), _STRATEGIC_MERGE_PATCH
                )
                _renew_lease(api, name)
            self._stopped.wait(_HEARTBEAT_INTERVAL_S)

    def _watch_pods(self, api: KubeApiClient) -> None:
        pods = api.get("/api/v1/pods")
        for pod in pods["items"]:
            _sync_pod(api, pod)
        with closing(self._connect()) as watching:
            for event in watching.watch("/api/v1/pods", pods["metadata"]["resourceVersion"]):
                if self._stopped.is_set() or event["type"] == "ERROR":
                    return
                if event["type"] in ("ADDED", "MODIFIED"):
                    _sync_pod(api, event["object"])


def _sync_pod(api: KubeApiClient, pod: KubeObject) -> None:
    """Updates or deletes one pod as a kubelet would."""
    metadata = pod["metadata"]
    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    if "nodeName" not in pod["spec"]:
        return
    if "deletionTimestamp" in metadata:
        delete_options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
        _call_ignoring(404, api, "DELETE", path, delete_options)
    elif pod["status"]["phase"] == "Pending":
        owners = metadata.get("ownerReferences", [])
        completes = any(owner["kind"] == "Job" for owner in owners)
        _call_ignoring(
            404,
            api,
            "PATCH",
            f"{path}/status",
            {"status": _pod_status(pod, completes)},
            _STRATEGIC_MERGE_PATCH,
        )


def _pod_status(pod: KubeObject, completes: bool) -> KubeObject:
    now = _now()
    state = (
        {"terminated": {"exitCode": 0, "reason": "Completed", "startedAt": now, "finishedAt": now}}
        if completes
        else {"running": {"startedAt": now}}
    )
    number = int(pod["metadata"]["uid"][:4], 16)
    ready = "False" if completes else "True"
    return {
        "phase": "Succeeded" if completes else "Running",
        "startTime": now,
        "podIP": f"10.244.{number >> 8}.{number & 255}",
        "podIPs": [{"ip": f"10.244.{number >> 8}.{number & 255}"}],
        "conditions": [
            {"type": name, "status": ready, "lastTransitionTime": now}
            for name in ("PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready")
        ],
        "containerStatuses": [
            {
                "name": container["name"],
                "image": container["image"],
                "imageID": "",
                "ready": not completes,
                "restartCount": 0,
                "state": state,
            }
            for container in pod["spec"]["containers"]
        ],
    }


def _node(name: str) -> KubeObject:
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {"podCIDR": f"10.244.{NODES.index(name)}.0/24"},
    }


def _ready_status() -> KubeObject:
    capacity = {"cpu": "64", "memory": "256Gi", "pods": "2000", "ephemeral-storage": "1Ti"}
    ready = {
        "type": "Ready",
        "status": "True",
        "reason": "KubeletReady",
        "lastHeartbeatTime": _now(),
    }
    return {"status": {"capacity": capacity, "allocatable": capacity, "conditions": [ready]}}


def _renew_lease(api: KubeApiClient, name: str) -> None:
    leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
    now = datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
    spec = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now}
    try:
        api.call("PATCH", f"{leases}/{name}", {"spec": spec}, MERGE_PATCH)
    except KubeApiError as error:
        if error.status != 404:
            raise
        api.call("POST", leases, {"metadata": {"name": name}, "spec": spec})


def _call_ignoring(
    status: int,
    api: KubeApiClient,
    method: str,
    path: str,
    body: KubeObject,
    content_type: str = "application/json",
) -> None:
    """Sends a request, ignoring an HTTP `status` that means there is nothing left to do."""
    try:
        api.call(method, path, body, content_type)
    except KubeApiError as error:
        if error.status != status:
            raise


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
