"""Manifests for `kubectl apply` omit the fields that the cluster assigned to the stored object."""

from typing import Any

import pytest

from rusd.console.kubernetes.manifests import to_manifest

OWNED = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "name": "web",
    "uid": "1",
    "controller": True,
}


def stored(kind: str, spec: dict[str, Any] | None = None, **metadata: Any) -> dict[str, Any]:
    """Returns an object with server-assigned fields, as a cluster stores it."""
    names = {
        "name": "web",
        "namespace": "shop",
        "uid": "9f",
        "resourceVersion": "1",
        "generation": 3,
    }
    made = {"kind": kind, "metadata": {**names, "managedFields": [{}], **metadata}}
    return {**made, "spec": spec, "status": {"ready": 1}} if spec is not None else made


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            stored(
                "Deployment",
                {"replicas": 3},
                annotations={"deployment.kubernetes.io/revision": "2"},
            ),
            {"kind": "Deployment", "spec": {"replicas": 3}},
        ),
        (stored("ConfigMap", labels={"a": "b"}), {"kind": "ConfigMap", "labels": {"a": "b"}}),
        (
            stored("Service", {"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7"], "ports": []}),
            {"kind": "Service", "spec": {"ports": []}},
        ),
        (
            stored("Service", {"clusterIP": "None", "ports": []}),
            {"kind": "Service", "spec": {"clusterIP": "None", "ports": []}},
        ),
        (
            stored(
                "Job",
                {
                    "selector": {"matchLabels": {"batch.kubernetes.io/controller-uid": "1"}},
                    "template": {"metadata": {"labels": {"controller-uid": "1", "app": "x"}}},
                },
            ),
            {"kind": "Job", "spec": {"template": {"metadata": {"labels": {"app": "x"}}}}},
        ),
        (stored("ReplicaSet", {}, ownerReferences=[OWNED]), None),
        (stored("ConfigMap", name="kube-root-ca.crt"), None),
        (stored("Endpoints"), None),
    ],
    ids=lambda each: str(each)[:30],
)
def test_a_manifest(before: dict[str, Any], after: dict[str, Any] | None) -> None:
    made = to_manifest(before)
    if after is None:
        assert made is None
        return
    labels = {"labels": after.pop("labels")} if "labels" in after else {}
    assert made == {**after, "metadata": {"name": "web", "namespace": "shop", **labels}}
