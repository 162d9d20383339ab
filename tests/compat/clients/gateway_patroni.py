"""Exercises Patroni's etcd3 backend, including its watch-based cache, over the JSON gateway.

Takes the port as its argument, and exits with 0 on success.
"""

import sys
import time
from collections.abc import Callable

from patroni.dcs import Cluster, Leader, get_dcs


def wait_for_cluster(description: str, condition: Callable[[Cluster], object]) -> Cluster:
    """Returns the first view of the cluster that satisfies `condition`.

    A failed transaction makes Patroni rebuild its cache in the background, so a view may lack
    earlier writes until the watch has delivered them.
    """
    deadline = time.monotonic() + 30
    while not condition(view := store.get_cluster()):
        assert time.monotonic() < deadline, description
        time.sleep(0.05)
    return view


store = get_dcs(
    {
        "etcd3": {"hosts": [f"127.0.0.1:{sys.argv[1]}"]},
        "scope": "compat",
        "namespace": "/patroni/",
        "name": "one",
        "ttl": 30,
        "loop_wait": 10,
        "retry_timeout": 10,
    }
)
assert store.initialize(create_new=True, sysid="7000")
assert not store.initialize(create_new=True, sysid="7001")
assert store.set_config_value('{"ttl":30}')
assert store.touch_member({"conn_url": "postgres://one:5432", "role": "primary"})
assert store.attempt_to_acquire_leader()
cluster = wait_for_cluster(
    "the leader is seen", lambda view: view.leader and view.members and view.initialize
)
assert isinstance(cluster.leader, Leader)
assert cluster.leader.name == "one"
assert cluster.initialize == "7000"
assert [member.name for member in cluster.members] == ["one"]
assert store.update_leader(cluster, 123, None, None)
store.refresh_lease()
assert store.manual_failover("one", "two")
cluster = wait_for_cluster(
    "the failover is seen", lambda view: view.failover is not None and view.leader
)
failover = cluster.failover
assert failover is not None
assert failover.candidate == "two"
assert store.delete_leader(cluster.leader)
wait_for_cluster("the leader is gone", lambda view: view.leader is None)
assert store.delete_cluster()
