"""On the compiled build, everyday traffic runs no interpreted function of rusd's per request."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.everyday import load_command
from tests.support import count_calls
from tests.support.certificates import Certificates
from tests.support.members import Cluster, wait_for
from tests.support.requirements import COMPILED_RUN_VARIABLE

pytestmark = pytest.mark.skipif(
    COMPILED_RUN_VARIABLE not in os.environ, reason="needs the compiled members of `make slow`"
)

RATE = 500
MAX_CALLS_PER_SECOND = 150
"""Of one function, on three members. Timers reach 90, and applying the rarest write 210."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("calls")
    certificates = Certificates.generate(directory / "certificates")
    command = sys.executable, "-P", count_calls.__file__
    # A busy machine would otherwise log each request as slow.
    flags = "--warning-apply-duration=1h", "--warning-unary-request-duration=1h"
    with closing(Cluster(command, directory, flags=flags, certificates=certificates)) as members:
        yield members.start()


def read_counts(file: Path) -> Counter[str]:
    wait_for(file.exists, 30, "the counts")
    counts = Counter[str](json.loads(file.read_text()))
    file.unlink()
    return counts


@pytest.mark.soak
@pytest.mark.parametrize("load", ["mix", "keep-alive"])
def test_no_interpreted_function_runs_per_request(cluster: Cluster, load: str) -> None:
    command = load_command(cluster, f"-load={load}", f"-rate={RATE}", "-duration=3s")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        signalled_at = []
        for number in signal.SIGUSR1, signal.SIGUSR2:
            assert process.stdout.readline()
            signalled_at.append(time.monotonic())
            for member in cluster.members:
                os.kill(member.pid, number)
        counts = Counter[str]()
        for member in cluster.members:
            counts += read_counts(member.directory / "calls.json")
    print(*counts.most_common(30), sep="\n")
    limit = MAX_CALLS_PER_SECOND * (time.monotonic() - signalled_at[0])
    own = {name: count for name, count in counts.items() if name.startswith("rusd.")}
    own.pop("rusd.api.authenticator:Authenticator.user_of", None)  # only under a backlog
    assert own, "the timers are counted"
    assert not {name: count for name, count in own.items() if count > limit}
