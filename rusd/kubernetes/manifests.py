"""Turns stored Kubernetes objects into manifests that `kubectl apply` can recreate them from."""

from typing import Any, Final

_SERVER_METADATA_FIELDS: Final = (
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "selfLink",
    # Owner references name their owners by UID, and a recreated owner has a new UID.
    "ownerReferences",
)
_CONTROLLER_ANNOTATIONS: Final = (
    "kubectl.kubernetes.io/last-applied-configuration",
    "deployment.kubernetes.io/revision",
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
)
_JOB_LABELS: Final = (
    "controller-uid",
    "job-name",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
)
_ASSIGNED_SPEC_FIELDS: Final = {
    "Service": ("clusterIP", "clusterIPs"),
    "PersistentVolumeClaim": ("volumeName",),
    "Pod": ("nodeName",),
}
"""Maps a Kubernetes kind to the fields of its `spec` that the cluster assigns at creation, and that
a manifest must therefore omit.
"""
_AUTO_CREATED_OBJECTS: Final = {
    ("ConfigMap", "kube-root-ca.crt"),
    ("ServiceAccount", "default"),
}
"""The (kind, name) of the objects that Kubernetes creates in every namespace."""


def to_manifest(stored: dict[str, Any]) -> dict[str, Any] | None:
    """Converts a stored Kubernetes object to a manifest for `kubectl apply`, by removing its status
    and server-assigned fields. Returns None for an object that Kubernetes recreates automatically.
    """
    kind = stored.get("kind")
    metadata = dict(stored.get("metadata") or {})
    if (
        any(owner.get("controller") for owner in metadata.get("ownerReferences") or ())
        or (kind, metadata.get("name")) in _AUTO_CREATED_OBJECTS
        or kind in ("Endpoints", "Event")
        or stored.get("type") == "kubernetes.io/service-account-token"
    ):
        return None
    for name in _SERVER_METADATA_FIELDS:
        metadata.pop(name, None)
    _remove_metadata_entries(metadata, "annotations", _CONTROLLER_ANNOTATIONS)
    result = {**stored, "metadata": metadata}
    result.pop("status", None)
    spec = result["spec"] = dict(stored.get("spec") or {})
    # Remove the fields that the cluster assigns. A headless Service keeps its `clusterIP: None`,
    # because it would otherwise be recreated with an IP address.
    if kind != "Service" or spec.get("clusterIP") != "None":
        for name in _ASSIGNED_SPEC_FIELDS.get(str(kind), ()):
            spec.pop(name, None)
    if kind == "Job" and not spec.get("manualSelector"):
        spec.pop("selector", None)
        template = spec["template"] = dict(spec.get("template") or {})
        template["metadata"] = dict(template.get("metadata") or {})
        _remove_metadata_entries(template["metadata"], "labels", _JOB_LABELS)
    if not spec:
        del result["spec"]
    return result


def _remove_metadata_entries(
    metadata: dict[str, Any], section: str, names: tuple[str, ...]
) -> None:
    """Removes the labels or annotations `names` from `metadata[section]`, and the section if it
    becomes empty.
    """
    kept = {name: text for name, text in (metadata.get(section) or {}).items() if name not in names}
    if kept:
        metadata[section] = kept
    else:
        metadata.pop(section, None)
