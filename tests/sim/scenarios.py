"""Named fault schedules that make rare situations frequent, and the seeds that `make test` runs.

Each mutation in `mutations.py` names the scenario that exposes it. `test_scenarios.py` runs the
scenarios on unmodified code, so `make test` fails if such a bug gets into the source.

A change to a member's messages, timers or random draws changes what a seed does. After one, run
`python -m tests.sim.search`, which checks `SEEDS` and prints replacements for outdated rows.
"""

from collections.abc import Mapping
from typing import Any, Final

SEEDS: Final[Mapping[str, tuple[int, ...]]] = {
    "power-loss-during-fsync": (0,),
    "crashes-under-load": (1,),
    "reads-during-snapshot-install": (8,),
    "failover-after-snapshot": (0,),
    "watches-and-leases-across-snapshots": (0,),
    "permissions-across-snapshots": (2,),
    "watches-resumed-when-idle": (0,),
    "failover-as-leases-expire": (1,),
    "failover-after-lease-checkpoints": (0,),
    "starved-leader": (0,),
    "clock-jumps": (0,),
    "upgrade-and-rollback": (1,),
    "member-replaced-during-upgrade": (0,),
    "quota-exceeded": (0,),
    "full-disk": (0,),
    "outdated-disk": (0,),
}
"""For each scenario, seeds that together expose all of its mutations."""

_BASE: Final = {
    "members": 3,
    "seconds": 30.0,
    "gap": 2.0,
    "writers": 1,
    "pause": 0.5,
    "patience": 0.2,
    "watchers": 0,
    "holders": 0,
    "guests": 0,
    "quota": 0,
    "has_archive": False,
    "is_old": False,
    "is_small": True,
    "snapshot_count": 20,
    "delay": 0.001,
    "snapshot_delay": 0.001,
    "late": 0.0,
    "lost": 0.0,
    "repeated": 0.0,
    "sync": 0.002,
    "turn": 0.0,
    "drift": 0.0,
}
"""A cheap, healthy cluster. The keys are fields of `cluster.Schedule`."""

_LAGGING: Final = {**_BASE, "faults": ("deafen", "cut off"), "gap": 3.0, "writers": 6, "pause": 0.1}
"""Members often need a snapshot, while clients read from them."""

_UPGRADING: Final = {**_BASE, "is_old": True, "seconds": 40.0}
"""Members are upgraded, rolled back, and upgraded again."""

SCENARIOS: Final[Mapping[str, Mapping[str, Any]]] = {
    "power-loss-during-fsync": {
        **_BASE,
        "faults": ("kill while writing",),
        "seconds": 60.0,
        "gap": 1.0,
        "writers": 2,
        "pause": 0.2,
        "sync": 0.05,
    },
    "crashes-under-load": {
        **_BASE,
        "faults": ("kill", "kill all"),
        "seconds": 15.0,
        "writers": 6,
        "pause": 0.05,
        "watchers": 6,
        "turn": 0.005,
    },
    "reads-during-snapshot-install": {
        **_BASE,
        "faults": ("lag",),
        "seconds": 60.0,
        "gap": 1.5,
        "writers": 3,
        "readers": 20,
        "pause": 0.3,
        "snapshot_delay": 0.1,
        "turn": 0.03,
    },
    "failover-after-snapshot": {**_LAGGING, "faults": ("deafen and depose",), "pause": 0.05},
    "watches-and-leases-across-snapshots": {
        **_LAGGING,
        "watchers": 6,
        "holders": 6,
        "ttls": (2, 5),
    },
    "permissions-across-snapshots": {
        **_LAGGING,
        "faults": ("lag",),
        "seconds": 60.0,
        "gap": 0.5,
        "writers": 2,
        "guests": 1,
    },
    "watches-resumed-when-idle": {**_BASE, "faults": ("kill",), "writers": 2, "watchers": 12},
    "failover-as-leases-expire": {
        **_BASE,
        "faults": ("stall and depose",),
        "seconds": 40.0,
        "gap": 3.0,
        "writers": 6,
        "pause": 0.05,
        "holders": 20,
        "ttls": (5,),
    },
    "failover-after-lease-checkpoints": {
        **_BASE,
        "faults": ("kill", "move leader"),
        "seconds": 60.0,
        "gap": 4.0,
        "holders": 20,
        "ttls": (12, 20),
    },
    "starved-leader": {
        **_BASE,
        "faults": ("starve",),
        "members": 1,
        "pause": 0.1,
        "holders": 12,
        "ttls": (2, 3),
    },
    "clock-jumps": {**_BASE, "faults": ("clock jumps",), "holders": 6, "ttls": (5, 12)},
    "upgrade-and-rollback": {**_UPGRADING, "faults": ("other release",)},
    "member-replaced-during-upgrade": {
        **_UPGRADING,
        "faults": ("other release", "other release", "replace"),
    },
    "quota-exceeded": {
        **_BASE,
        "faults": ("kill",),
        "members": 1,
        "gap": 8.0,
        "writers": 6,
        "pause": 0.1,
        "quota": 10_000,
    },
    "full-disk": {**_BASE, "faults": ("disk is full",), "writers": 2, "pause": 0.2},
    "outdated-disk": {**_BASE, "faults": ("old disk",), "writers": 2, "pause": 0.2},
}
