"""Checks of lists, watches, and their expiry."""

import subprocess
import time
from contextlib import closing

from tests.kubernetes import objects
from tests.kubernetes.api import MERGE, ApiError
from tests.kubernetes.control_plane import COMPACTION_SECONDS, EVENT_SECONDS
from tests.kubernetes.namespace import Site
from tests.members import wait_for


def watches(site: Site) -> None:
    """`kubectl get --watch` shows every change, once and in order."""
    changes = 200
    site.apply(objects.config_map("counter", n="0"))
    counter = f"{site.core}/configmaps/counter"
    shown = ("--watch", "-o=jsonpath={.data.n}{'\\n'}")
    command = site.plane.kubectl_command("get", "configmap/counter", "-n", site.name, *shown)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        assert watch.stdout is not None
        seen = [watch.stdout.readline()]
        for number in range(1, changes + 1):
            site.api.call("PATCH", counter, {"data": {"n": str(number)}}, MERGE)
        seen += [watch.stdout.readline() for _ in range(changes)]
        watch.terminate()
    assert [int(line) for line in seen] == list(range(changes + 1))


def pages(site: Site) -> None:
    """A paginated list is complete and at a single revision, despite concurrent writes."""
    names = [f"item-{number:04}" for number in range(1200)]
    site.create("configmaps", (objects.config_map(name) for name in names))
    begun = {*names, "kube-root-ca.crt"}
    read: list[str] = []
    revisions = set()
    with closing(site.plane.api()) as writer:
        for page in site.api.pages(f"{site.core}/configmaps", limit=100):
            read += [item["metadata"]["name"] for item in page["items"]]
            revisions.add(page["metadata"]["resourceVersion"])
            writer.call("POST", f"{site.core}/configmaps", objects.config_map(f"z-{len(read)}"))
    assert read == sorted(begun)
    assert len(revisions) == 1
    by_kubectl = site.kubectl("get", "configmaps", "--chunk-size=100", "-o=name").split()
    assert len(by_kubectl) == len(begun) + 13


def pages_of_events(site: Site) -> None:
    """Events, which bypass the API server's watch cache, can be listed in pages."""
    site.create("events", (objects.event(f"event-{n:04}", site.name) for n in range(400)))
    pages = site.api.pages(f"{site.core}/events", limit=50)
    read = [item["metadata"]["name"] for page in pages for item in page["items"]]
    assert read == [f"event-{number:04}" for number in range(400)]


def events_expire(site: Site) -> None:
    """An event expires after the API server's --event-ttl, and not before."""
    begin = time.monotonic()
    site.api.call("POST", f"{site.core}/events", objects.event("short", site.name))
    wait_for(lambda: not site.api.get(f"{site.core}/events")["items"], 3 * EVENT_SECONDS, "expiry")
    assert time.monotonic() - begin > EVENT_SECONDS


def compaction(site: Site) -> None:
    """After the API server compacts the store, an old continue token and an old watch expire."""
    site.create("configmaps", (objects.config_map(f"item-{number}") for number in range(20)))
    first = site.api.get(f"{site.core}/configmaps?limit=5")
    more = f"{site.core}/configmaps?limit=5&continue={first['metadata']['continue']}"

    def expired() -> bool:
        site.api.call("PATCH", f"{site.core}/configmaps/item-0", {"data": {"n": "1"}}, MERGE)
        time.sleep(0.5)
        try:
            site.api.get(more)
        except ApiError as error:
            if (error.status, error.reason) != (410, "Expired"):
                raise
            return True
        return False

    wait_for(expired, 5 * COMPACTION_SECONDS, "410 for an old page")
    revision = first["metadata"]["resourceVersion"]
    event = next(site.api.watch(f"{site.core}/events", revision))
    assert (event["type"], event["object"]["code"]) == ("ERROR", 410)
