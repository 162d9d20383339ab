"""Turns stored Kubernetes objects into manifests that `kubectl apply` can recreate them from."""

from typing import Any, Final

_OF_THE_SERVER: Final = (
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "selfLink",
    "ownerReferences",  # these refer to objects by UID
)
_OF_CONTROLLERS: Final = (
    "kubectl.kubernetes.io/last-applied-configuration",
    "deployment.kubernetes.io/revision",
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
)
_LABELS_OF_JOBS: Final = (
    "controller-uid",
    "job-name",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
)
_CHOSEN: Final = {
    "Service": ("clusterIP", "clusterIPs"),
    "PersistentVolumeClaim": ("volumeName",),
    "Pod": ("nodeName",),
}
"""By kind, the fields of `spec` that the cluster assigns when an object is created."""
_MADE_AGAIN: Final = {
    ("ConfigMap", "kube-root-ca.crt"),
    ("ServiceAccount", "default"),
}
"""The (kind, name) of the objects that Kubernetes creates in every namespace."""


def manifest(found: dict[str, Any]) -> dict[str, Any] | None:
    """Returns an object without its status and server-assigned fields, or None if a controller
    creates it.
    """
    kind, metadata = found.get("kind"), dict(found.get("metadata") or {})
    if (
        any(owner.get("controller") for owner in metadata.get("ownerReferences") or ())
        or (kind, metadata.get("name")) in _MADE_AGAIN
        or kind in ("Endpoints", "Event")
        or found.get("type") == "kubernetes.io/service-account-token"
    ):
        return None
    for name in _OF_THE_SERVER:
        metadata.pop(name, None)
    _drop(metadata, "annotations", _OF_CONTROLLERS)
    made = {**found, "metadata": metadata}
    made.pop("status", None)
    spec = made["spec"] = dict(found.get("spec") or {})
    if kind != "Service" or spec.get("clusterIP") != "None":  # keep a Service headless
        for name in _CHOSEN.get(str(kind), ()):
            spec.pop(name, None)
    if kind == "Job" and not spec.get("manualSelector"):
        spec.pop("selector", None)
        template = spec["template"] = dict(spec.get("template") or {})
        template["metadata"] = dict(template.get("metadata") or {})
        _drop(template["metadata"], "labels", _LABELS_OF_JOBS)
    if not spec:
        del made["spec"]
    return made


def _drop(metadata: dict[str, Any], part: str, names: tuple[str, ...]) -> None:
    """Removes the labels or annotations `names` from `metadata[section]`, and the section if it
    becomes empty.
    """
    kept = {name: text for name, text in (metadata.get(part) or {}).items() if name not in names}
    if kept:
        metadata[part] = kept
    else:
        metadata.pop(part, None)
