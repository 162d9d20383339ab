"""Times the recoveries of a cluster from `rusd init`: `python -m benchmarks.recovery`.

Three members have keys of 2 KB. Each figure is the time from the start of the command until the
recovered member has acknowledged a put.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path
from typing import Final

from rusd.client.methods import TXN
from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.setup import Machine, machines

_VALUE_BYTES: Final = 2048
_KEYS_PER_TXN: Final = 100


def _load(machine: Machine, keys: int) -> None:
    with machine.client() as client:
        for first in range(0, keys, _KEYS_PER_TXN):
            request = rpc.TxnRequest()
            for number in range(first, min(keys, first + _KEYS_PER_TXN)):
                put = rpc.PutRequest(key=b"data/%010d" % number, value=os.urandom(_VALUE_BYTES))
                request.success.add(request_put=put)
            client.call(TXN, request)


def _time(label: str, machine: Machine, *command: str) -> None:
    started_at = time.monotonic()
    machine.start(*command)
    with machine.client() as client:
        client.put("recovered", label)
    print(f"{label:40}{time.monotonic() - started_at:6.1f} s", flush=True)


def measure(directory: Path, keys: int) -> None:
    """Prints the time of each recovery."""
    snapshot = directory / "backup.db"
    with machines(directory, 4) as (m1, m2, m3, new):
        m1.init("--name=m1", "--quota-backend-bytes=-1")
        for each in m2, m3:
            each.join(m1.invite(), f"--name={each.home.name}")
        m1.wait_for_voters(m1, m2, m3)
        _load(m1, keys)
        m1.rusd("snapshot", "save", snapshot)
        print(f"{keys} keys")
        recover = "recover", f"--dir={m1.directory}", "--yes"
        _time("going back to a snapshot", m1, *recover, str(snapshot))
        m1.wait_for_voters(m1, m2, m3)
        m2.kill()
        m3.kill()
        _time("after the loss of two machines", m1, *recover)
        m1.kill()
        backup = f"--from={snapshot}", f"--recovery-key-file={m1.pki / 'recovery.key'}"
        _time("after the loss of all machines", new, "init", *new.options, *backup)


def main() -> None:
    """Runs the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    with tempfile.TemporaryDirectory(prefix="rusd-bench-") as directory:
        measure(Path(directory), parser.parse_args().keys)


if __name__ == "__main__":
    main()
