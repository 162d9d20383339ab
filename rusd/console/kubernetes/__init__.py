"""Shows the objects that Kubernetes stores as YAML. An object of 1 MB may take a second."""

from rusd.console.kubernetes.decode import decoded
from rusd.console.kubernetes.yaml_dump import as_yaml

__all__ = ["as_yaml", "decoded", "to_yaml"]


def to_yaml(value: bytes) -> str | None:
    """Return a stored object as YAML; None if the value is none, damaged, or too large."""
    found = decoded(value)
    is_object = isinstance(found, dict) and {"apiVersion", "kind"} <= found.keys()
    return as_yaml(found) if is_object else None
