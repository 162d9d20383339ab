"""rusd: etcd in Python."""

__version__ = "0.2.0"
ETCD_VERSION = "3.7.4"
"""The etcd release whose API rusd implements; what Status and /version report."""
CLUSTER_VERSION = ETCD_VERSION.rpartition(".")[0] + ".0"
"""etcd's version of the cluster and of what it stores: "3.7.0"."""
COMPILE_REMEDY = (
    "install a C compiler and Python's headers (apt install gcc python3-dev), then reinstall with "
    "`pip install .`, without -e or RUSD_COMPILE=0"
)
"""What the log and `rusd doctor` advise for a member that runs interpreted."""


def is_compiled() -> bool:
    """Whether the modules that each request passes are compiled, which makes them faster."""
    from rusd.runtime import histogram

    return not histogram.__file__.endswith(".py")
