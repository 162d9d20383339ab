"""rusd logs the same lines as etcd where scripts wait for them."""

import re
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.compat.client import CompatClient
from tests.support.members import Member, wait_for

TIMEOUT_S = 30.0
EXPECTED_LOG_PATTERNS = (
    "starting an etcd server",
    '"snapshot-catchup-entries":1000',
    "--max-snapshots is deprecated in 3.6",
    r"raft\.node: [0-9a-f]+ elected leader [0-9a-f]+ at term 2",
    "serving client traffic insecurely; this is strongly discouraged!",
    "ready to serve client requests",
    '"grpc service status changed","service":"","status":"SERVING"',
    "request stats",
    "finished scheduled compaction",
    "starting defragment",
    "finished defragment",
    "received signal; shutting down",
    "closing etcd server",
    "closed etcd server",
)
"""Regular expressions that must each match the log."""


@pytest.mark.parametrize("server", ["etcd37", "subject"])
def test_log_has_etcd_lines_that_scripts_wait_for(
    server: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    command: Sequence[str] = request.getfixturevalue(f"{server}_command")
    flags = ("--snapshot-catchup-entries=1000", "--max-snapshots=10")
    member = Member(command, tmp_path, (*flags, "--warning-unary-request-duration=1us"))
    request.addfinalizer(member.close)
    as_in_container = member.client_url.replace("127.0.0.1", "0.0.0.0")
    member.flags = (*member.flags, f"--listen-client-urls={as_in_container}")
    member.start()
    client = CompatClient(member.channel())
    for _ in range(2):
        client.call("Put", rpc.PutRequest(key=b"k"))
    client.call("Compact", rpc.CompactionRequest(revision=3, physical=True))
    wait_for(lambda: "finished scheduled compaction" in member.log, TIMEOUT_S, "the compaction")
    client.call("Defragment", rpc.DefragmentRequest())
    client.close()
    member.terminate()
    assert member.wait_exit(TIMEOUT_S) == -signal.SIGTERM
    log = member.log
    assert [line for line in EXPECTED_LOG_PATTERNS if not re.search(line, log)] == []
