"""Tests an installed wheel on three members: `python -I tests/e2e/installed_cluster.py`.

It needs nothing but that wheel, so cibuildwheel runs it on every platform of a release.
"""

import os
import sys
from pathlib import Path

import rusd
import rusd.testing


def main() -> None:
    """Writes through a failover, and reads everything from the restarted member."""
    assert Path(rusd.__file__).is_relative_to(sys.prefix), f"{rusd.__file__} is not installed"
    assert rusd.is_compiled() or os.environ.get("RUSD_COMPILE") == "0"
    with rusd.testing.cluster(fsync=True) as cluster:
        old_leader = cluster.leader()
        with old_leader.client() as client:
            client.put("before", "1")
        old_leader.kill()
        with cluster.leader().client() as client:
            client.put("after", "2")
        with old_leader.start().client() as client:
            assert all(client.get(key) is not None for key in ("before", "after"))
    print("three members keep their writes through a failover")


if __name__ == "__main__":
    main()
