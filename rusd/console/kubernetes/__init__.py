"""Converts stored Kubernetes objects to YAML. A 1 MB object can take a second."""

from rusd.console.kubernetes.decode import decoded
from rusd.console.kubernetes.yaml_dump import as_yaml

__all__ = ["as_yaml", "decoded", "to_yaml"]


def to_yaml(value: bytes) -> str | None:
    """Returns a stored Kubernetes object as YAML, or None if the value is not one, is corrupt, or
    is too large.
    """
    found = decoded(value)
    is_object = isinstance(found, dict) and {"apiVersion", "kind"} <= found.keys()
    return as_yaml(found) if is_object else None
