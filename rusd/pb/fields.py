"""Field descriptors across the supported versions of protobuf."""

from typing import Any


def is_repeated(field: Any) -> bool:
    """Returns whether a field is repeated. protobuf 6.32 added `is_repeated`; 7 removed `label`."""
    if hasattr(field, "is_repeated"):
        return bool(field.is_repeated)
    return bool(field.label == field.LABEL_REPEATED)
