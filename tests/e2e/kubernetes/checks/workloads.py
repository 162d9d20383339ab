"""Checks of objects that controllers and the scheduler turn into pods."""

from pathlib import Path

from tests.e2e.kubernetes import objects
from tests.e2e.kubernetes.namespace import CHECK_TIMEOUT_S, TIMEOUT_FLAG, CheckNamespace
from tests.e2e.kubernetes.nodes import NODES
from tests.support.members import wait_for

_MANIFESTS = Path(__file__).parents[4] / "cluster" / "kubernetes"


def deployments(namespace: CheckNamespace) -> None:
    """A Deployment can be created, scaled, updated and rolled back."""
    namespace.apply(objects.workload("Deployment", "web", replicas=4))
    namespace.wait_for_rollout("deployment/web")
    namespace.kubectl("scale", "deployment/web", "--replicas=12")
    namespace.wait_for_rollout("deployment/web")
    namespace.kubectl("set", "image", "deployment/web", "main=two")
    namespace.wait_for_rollout("deployment/web")
    namespace.kubectl("rollout", "undo", "deployment/web")
    namespace.wait_for_rollout("deployment/web")
    image = ".spec.containers[0].image"
    wait_for(
        lambda: namespace.find("pods", image) == ["one"] * 12,
        CHECK_TIMEOUT_S,
        "12 pods of the old image",
    )


def daemon_sets(namespace: CheckNamespace) -> None:
    """A DaemonSet runs one pod on every node."""
    namespace.apply(objects.workload("DaemonSet", "agent"))
    namespace.wait_for_rollout("daemonset/agent")
    nodes = sorted(namespace.find("nodes", ".metadata.name"))
    assert sorted(namespace.find("pods", ".spec.nodeName")) == nodes


def jobs(namespace: CheckNamespace) -> None:
    """A Job reaches all its completions, three pods at a time."""
    namespace.apply(objects.job("sum", completions=9))
    namespace.kubectl("wait", "--for=condition=complete", "job/sum", TIMEOUT_FLAG)
    assert namespace.find("jobs", ".status.succeeded") == ["9"]


def stateful_sets_and_volumes(namespace: CheckNamespace) -> None:
    """A StatefulSet's pods each get a bound volume claim, and a deleted pod is recreated."""
    namespace.apply(*(objects.volume(f"volume-{number}") for number in range(3)))
    namespace.apply(objects.stateful_set("db", replicas=3))
    namespace.wait_for_rollout("statefulset/db")
    assert namespace.find("pvc", ".status.phase") == ["Bound"] * 3
    old = set(namespace.find("pods", ".metadata.uid"))
    # kubectl may wait forever for a pod that is recreated at once (kubernetes/kubernetes#135562).
    namespace.kubectl("delete", "pod", "db-1", "--wait=false")
    wait_for(
        lambda: not old.issuperset(namespace.find("pods", ".metadata.uid")),
        CHECK_TIMEOUT_S,
        "a new pod",
    )
    namespace.wait_for_rollout("statefulset/db")
    assert namespace.find("pods", ".metadata.name") == ["db-0", "db-1", "db-2"]


def rusd_manifests(namespace: CheckNamespace) -> None:
    """cluster/kubernetes passes strict validation and restricted pod security, with one pod per
    node.
    """
    strictest = "pod-security.kubernetes.io/enforce=restricted"
    namespace.kubectl("label", "namespace", namespace.name, strictest)
    namespace.apply(*(objects.volume(f"member-{number}", "10Gi", "") for number in range(3)))
    namespace.kubectl("apply", "-k", str(_MANIFESTS), "--validate=strict", "--warnings-as-errors")
    namespace.wait_for_rollout("statefulset/rusd")
    assert sorted(namespace.find("pods", ".spec.nodeName")) == sorted(NODES)


def services(namespace: CheckNamespace) -> None:
    """Each Service gets its own cluster IP, and its ready pods as endpoints."""
    namespace.apply(objects.workload("Deployment", "web", replicas=3))
    namespace.apply(*(objects.service(name) for name in ("web", "other", "third")))
    assert len(set(namespace.find("services", ".spec.clusterIP"))) == 3
    ready = "{.items[*].endpoints[?(@.conditions.ready==true)].addresses[0]}"
    slices = ("get", "endpointslices", "-l=kubernetes.io/service-name=web", f"-o=jsonpath={ready}")
    wait_for(
        lambda: len(namespace.kubectl(*slices).split()) == 3, CHECK_TIMEOUT_S, "three endpoints"
    )


def garbage_collection(namespace: CheckNamespace) -> None:
    """Objects that a deleted object owned are deleted with it."""
    namespace.apply(objects.workload("Deployment", "web", replicas=5))
    namespace.wait_for_rollout("deployment/web")
    namespace.kubectl("delete", "deployment/web", "--cascade=foreground", TIMEOUT_FLAG)
    assert namespace.kubectl("get", "replicasets,pods", "-o=name") == ""
