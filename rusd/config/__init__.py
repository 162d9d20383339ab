"""A member's configuration: `load` makes a `Config` from etcd's flags, ETCD_* variables or YAML
file, or raises a `ConfigError` with one line that names the flag.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rusd.config.errors import ConfigError
    from rusd.config.flags import Config
    from rusd.config.loader import load

__all__ = ["Config", "ConfigError", "load"]

_ROOMS = {"Config": "flags", "ConfigError": "errors", "load": "loader"}


def __getattr__(name: str) -> Any:
    """Import a name at its first use: `rusd ctl` needs only `literals` from this package."""
    if name not in _ROOMS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_ROOMS[name]}"), name)
