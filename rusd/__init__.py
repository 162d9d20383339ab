"""rusd: etcd in Python."""

__version__ = "0.2.0"
ETCD_VERSION = "3.7.4"
"""The etcd version whose API rusd implements, as reported by the Status RPC and /version."""
CLUSTER_VERSION = ETCD_VERSION.rpartition(".")[0] + ".0"
"""The etcd cluster and storage version that rusd reports, such as "3.7.0"."""
COMPILE_REMEDY = (
    "reinstall with `pip install .`, without RUSD_COMPILE=0 or -e, which `make run` uses. It "
    "compiles if it finds a C compiler and Python's headers (apt install gcc python3-dev)"
)
"""The advice that the log and `rusd doctor` give when a member runs without its compiled
modules.
"""


def is_compiled() -> bool:
    """Returns whether the hot-path modules are compiled with mypyc."""
    from rusd.runtime import histogram

    return not histogram.__file__.endswith(".py")
