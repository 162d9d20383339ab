"""Checks of objects that controllers and the scheduler turn into pods."""

from pathlib import Path

from tests.kubernetes import objects
from tests.kubernetes.namespace import SECONDS, TIMEOUT, Site
from tests.kubernetes.nodes import NODES
from tests.members import wait_for

_MANIFESTS = Path(__file__).parents[3] / "cluster" / "kubernetes"


def deployments(site: Site) -> None:
    """A Deployment can be created, scaled, updated and rolled back."""
    site.apply(objects.workload("Deployment", "web", replicas=4))
    site.rollout("deployment/web")
    site.kubectl("scale", "deployment/web", "--replicas=12")
    site.rollout("deployment/web")
    site.kubectl("set", "image", "deployment/web", "main=two")
    site.rollout("deployment/web")
    site.kubectl("rollout", "undo", "deployment/web")
    site.rollout("deployment/web")
    image = ".spec.containers[0].image"
    wait_for(lambda: site.find("pods", image) == ["one"] * 12, SECONDS, "12 pods of the old image")


def daemon_sets(site: Site) -> None:
    """A DaemonSet runs one pod on every node."""
    site.apply(objects.workload("DaemonSet", "agent"))
    site.rollout("daemonset/agent")
    nodes = sorted(site.find("nodes", ".metadata.name"))
    assert sorted(site.find("pods", ".spec.nodeName")) == nodes


def jobs(site: Site) -> None:
    """A Job reaches all its completions, three pods at a time."""
    site.apply(objects.job("sum", completions=9))
    site.kubectl("wait", "--for=condition=complete", "job/sum", TIMEOUT)
    assert site.find("jobs", ".status.succeeded") == ["9"]


def stateful_sets_and_volumes(site: Site) -> None:
    """A StatefulSet's pods each get a bound volume claim, and a deleted pod is recreated."""
    site.apply(*(objects.volume(f"volume-{number}") for number in range(3)))
    site.apply(objects.stateful_set("db", replicas=3))
    site.rollout("statefulset/db")
    assert site.find("pvc", ".status.phase") == ["Bound"] * 3
    site.kubectl("delete", "pod", "db-1")
    site.rollout("statefulset/db")
    assert site.find("pods", ".metadata.name") == ["db-0", "db-1", "db-2"]


def rusd_manifests(site: Site) -> None:
    """cluster/kubernetes passes strict validation and restricted pod security, with one pod per
    node.
    """
    strictest = "pod-security.kubernetes.io/enforce=restricted"
    site.kubectl("label", "namespace", site.name, strictest)
    site.apply(*(objects.volume(f"member-{number}", "10Gi", "") for number in range(3)))
    site.kubectl("apply", "-k", str(_MANIFESTS), "--validate=strict", "--warnings-as-errors")
    site.rollout("statefulset/rusd")
    assert sorted(site.find("pods", ".spec.nodeName")) == sorted(NODES)


def services(site: Site) -> None:
    """Each Service gets its own cluster IP, and its ready pods as endpoints."""
    site.apply(objects.workload("Deployment", "web", replicas=3))
    site.apply(*(objects.service(name) for name in ("web", "other", "third")))
    assert len(set(site.find("services", ".spec.clusterIP"))) == 3
    ready = "{.items[*].endpoints[?(@.conditions.ready==true)].addresses[0]}"
    slices = ("get", "endpointslices", "-l=kubernetes.io/service-name=web", f"-o=jsonpath={ready}")
    wait_for(lambda: len(site.kubectl(*slices).split()) == 3, SECONDS, "three endpoints")


def garbage_collection(site: Site) -> None:
    """Objects that a deleted object owned are deleted with it."""
    site.apply(objects.workload("Deployment", "web", replicas=5))
    site.rollout("deployment/web")
    site.kubectl("delete", "deployment/web", "--cascade=foreground", TIMEOUT)
    assert site.kubectl("get", "replicasets,pods", "-o=name") == ""
