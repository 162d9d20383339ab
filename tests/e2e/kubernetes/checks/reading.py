"""Checks of lists, watches, and their expiry."""

import subprocess
import time
from contextlib import closing

from tests.e2e.kubernetes import objects
from tests.e2e.kubernetes.api import MERGE_PATCH, KubeApiError
from tests.e2e.kubernetes.control_plane import COMPACTION_INTERVAL_S, EVENT_TTL_S
from tests.e2e.kubernetes.namespace import CHECK_TIMEOUT_S, CheckNamespace
from tests.support.members import wait_for


def watches(namespace: CheckNamespace) -> None:
    """`kubectl get --watch` shows every change, once and in order."""
    changes = 200
    namespace.apply(objects.config_map("counter", n="0"))
    counter = f"{namespace.api_path}/configmaps/counter"
    # kubectl watches a list from the list's revision. It watches a named object from the present,
    # and would miss the changes between its read and its watch.
    command = namespace.plane.kubectl_command(
        "get",
        "configmaps",
        f"--namespace={namespace.name}",
        "--field-selector=metadata.name=counter",
        "--watch",
        f"--request-timeout={CHECK_TIMEOUT_S}s",
        "-o=jsonpath={.data.n}{'\\n'}",
    )
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        assert watch.stdout is not None
        seen = [watch.stdout.readline()]
        for number in range(1, changes + 1):
            namespace.api.call("PATCH", counter, {"data": {"n": str(number)}}, MERGE_PATCH)
        seen += [watch.stdout.readline() for _ in range(changes)]
        watch.terminate()
    assert [int(line) for line in seen] == list(range(changes + 1))


def pages(namespace: CheckNamespace) -> None:
    """A paginated list is complete and at a single revision, despite concurrent writes."""
    names = [f"item-{number:04}" for number in range(1200)]
    namespace.create("configmaps", (objects.config_map(name) for name in names))
    initial_names = {*names, "kube-root-ca.crt"}
    read: list[str] = []
    revisions = set()
    with closing(namespace.plane.api()) as writer:
        for page in namespace.api.pages(f"{namespace.api_path}/configmaps", limit=100):
            read += [item["metadata"]["name"] for item in page["items"]]
            revisions.add(page["metadata"]["resourceVersion"])
            writer.call(
                "POST", f"{namespace.api_path}/configmaps", objects.config_map(f"z-{len(read)}")
            )
    assert read == sorted(initial_names)
    assert len(revisions) == 1
    by_kubectl = namespace.kubectl("get", "configmaps", "--chunk-size=100", "-o=name").split()
    assert len(by_kubectl) == len(initial_names) + 13


def pages_of_events(namespace: CheckNamespace) -> None:
    """Events, which bypass the API server's watch cache, can be listed in pages."""
    namespace.create("events", (objects.event(f"event-{n:04}", namespace.name) for n in range(400)))
    pages = namespace.api.pages(f"{namespace.api_path}/events", limit=50)
    read = [item["metadata"]["name"] for page in pages for item in page["items"]]
    assert read == [f"event-{number:04}" for number in range(400)]


def events_expire(namespace: CheckNamespace) -> None:
    """An event expires after the API server's --event-ttl, and not before."""
    started_at = time.monotonic()
    namespace.api.call(
        "POST", f"{namespace.api_path}/events", objects.event("short", namespace.name)
    )
    wait_for(
        lambda: not namespace.api.get(f"{namespace.api_path}/events")["items"],
        3 * EVENT_TTL_S,
        "expiry",
    )
    assert time.monotonic() - started_at > EVENT_TTL_S


def compaction(namespace: CheckNamespace) -> None:
    """After the API server compacts the store, an old continue token and an old watch expire."""
    namespace.create("configmaps", (objects.config_map(f"item-{number}") for number in range(20)))
    first = namespace.api.get(f"{namespace.api_path}/configmaps?limit=5")
    next_page = f"{namespace.api_path}/configmaps?limit=5&continue={first['metadata']['continue']}"

    def expired() -> bool:
        namespace.api.call(
            "PATCH", f"{namespace.api_path}/configmaps/item-0", {"data": {"n": "1"}}, MERGE_PATCH
        )
        time.sleep(0.5)
        try:
            namespace.api.get(next_page)
        except KubeApiError as error:
            if (error.status, error.reason) != (410, "Expired"):
                raise
            return True
        return False

    wait_for(expired, 5 * COMPACTION_INTERVAL_S, "410 for an old page")
    revision = first["metadata"]["resourceVersion"]
    event = next(namespace.api.watch(f"{namespace.api_path}/events", revision))
    assert (event["type"], event["object"]["code"]) == ("ERROR", 410)
