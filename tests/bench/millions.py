"""Benchmarks one member with three million small keys: restart, restore, and put latency during
full scans.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from tests.bench import requests
from tests.bench.large import received
from tests.bench.load import LoadError
from tests.bench.testbed import STREAMS, Group, Site, Workload, one
from tests.bench.workloads import restart, worst_compaction, worst_defrag, worst_put

_PUT = "/etcdserverpb.KV/Put"


def _fill(site: Site) -> None:
    """Writes every key once, and a third of them again."""
    for share in (1, 3):
        count = site.sizes.millions // share
        site.generators.closed(site.port, _PUT, requests.put("millions"), 64, STREAMS, count=count)


def _backup(site: Site) -> Mapping[str, float]:
    file, data = site.generators.folder / "backup", site.generators.folder / "restored"
    # Discard the snapshot: WAL fsyncs would wait for a file written to the same disk.
    worst = worst_put(site, lambda: received(site.member, Path(os.devnull)))
    received(site.member, file)
    site.member.stop()
    command = (*site.tool("etcdutl"), "snapshot", "restore", str(file), f"--data-dir={data}")
    begin = time.monotonic()
    done = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    took = time.monotonic() - begin
    if done.returncode:
        raise LoadError(done.stderr)
    shutil.rmtree(data)
    site.member.start()
    return {"millions-backup": worst, "millions-restore": took}


GROUPS: tuple[Group, ...] = (
    Group(
        "millions",
        _fill,
        (
            one("millions-restart", restart),
            one("millions-compact", worst_compaction),
            one("millions-defrag", worst_defrag),
            Workload(("millions-backup", "millions-restore"), _backup),
        ),
        rounds=lambda _: 1,
    ),
)
