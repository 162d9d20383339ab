"""rusd: etcd in Python."""

import sys

__version__ = "0.5.0"
RELEASE_DATE = "2027-01-08"
"""The day of this version's release in UTC. A clock that shows an earlier one is wrong."""
ETCD_VERSION = "3.7.5"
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


def unsupported_python_message() -> str:
    """Returns why this Python cannot run a member, with the remedy, or "" if it can.

    pyproject.toml installs the server's dependencies only up to the same version (decision 0092).
    """
    major, minor = sys.version_info[:2]
    if (major, minor) <= (3, 14):
        return ""
    return (
        f"only the client works on Python {major}.{minor}, for which the server's dependency "
        "rocksdict has no wheel. Install rusd with Python 3.11 to 3.14, or use `make run` in a "
        "checkout, which downloads such a Python"
    )


def is_compiled() -> bool:
    """Returns whether the hot-path modules are compiled with mypyc."""
    from rusd.runtime import histogram

    return not histogram.__file__.endswith(".py")
