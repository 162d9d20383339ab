"""A member's configuration.

`load` builds a `Config` from etcd's flags, ETCD_* variables or YAML file, or raises a `ConfigError`
whose one-line message names the flag.
"""

from rusd.config.errors import ConfigError
from rusd.config.flags import Config
from rusd.config.loader import load

__all__ = ["Config", "ConfigError", "load"]
