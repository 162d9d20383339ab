"""Runs a short year on real processes: `python -m tests.year.processes SEED`."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from rusd import cli
from rusd.cli.ctl.adapter import CtlClient
from rusd.client.connection import SingleConnection
from rusd.client.errors import StatusError
from rusd.client.options import Options
from rusd.pki.directory import PkiDirectory
from tests.sim.violation import require
from tests.support.cluster.setup import TIMEOUT_S
from tests.support.members import free_ports, rusd_command, wait_for
from tests.year.driver import Outcome, reporting_steps
from tests.year.judge import Year

_CALL_TIMEOUT_S = 5.0
_BECOMES_MEMBER = "Starting the member."
_CRASHING = "import sys; from tests.year.processes import crash_at; crash_at(int(sys.argv.pop(1)))"


def crash_at(step):
    """Runs `rusd` with this process's arguments, and kills it at a step."""
    steps = count()

    def on_step():
        if next(steps) == step:
            signal.raise_signal(signal.SIGKILL)

    with reporting_steps(on_step, SingleConnection, CtlClient):
        cli.main()


class ProcessDriver:
    """A `Driver` whose machines are directories, and whose members run in the foreground."""

    is_simulated = False

    def __init__(self, directory):
        self.directory = directory
        self._members = {}
        """The latest member process of each machine, and the file with its log."""
        self._processes = []
        self._started_at = time.monotonic()

    def close(self):
        for each in self._processes:
            each.kill()
            each.wait()

    def new_ports(self):
        return free_ports(2)

    def _spawn(self, site, *command):
        inherited = {
            x: y for x, y in os.environ.items() if not x.startswith(("ETCD", "RUSD_C", "XDG"))
        }
        root = str(Path(__file__).parents[2])
        own = {"HOME": str(site.home), "TMPDIR": str(self.directory), "PYTHONPATH": root}
        own["ETCDCTL_COMMAND_TIMEOUT"] = "15s"
        # Without a context, a command would call whatever listens at etcd's default port.
        current = site.home / ".config/rusd/current-context"
        if not (current.exists() and current.read_text().strip()):
            own |= {"ETCDCTL_ENDPOINTS": site.url, "ETCDCTL_COMMAND_TIMEOUT": "1s"}
        out, err = (self.directory / f"{len(self._processes)}.{site}.{x}" for x in ("out", "err"))
        with out.open("wb") as stdout, err.open("wb") as stderr:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr,
                env=inherited | own, cwd=self.directory,
            )  # fmt: skip
        self._processes.append(process)
        return process, out, err

    def run_command(self, site, words, crash_step):
        crashing = sys.executable, "-c", _CRASHING, str(crash_step)
        program = rusd_command() if crash_step is None else crashing
        process, out, err = self._spawn(site, *program, *words)

        def has_ended():
            return process.poll() is not None or _BECOMES_MEMBER in out.read_text()

        wait_for(has_ended, TIMEOUT_S, f"the end of `rusd {words[0]}`")
        if _BECOMES_MEMBER in out.read_text():
            self._adopt(site, process, err)
            return Outcome(0, out.read_text(), "")
        require("Traceback" not in err.read_text(), err.read_text())
        code = None if process.returncode == -signal.SIGKILL else process.returncode
        return Outcome(code, out.read_text(), err.read_text())

    def start(self, site):
        process, _, err = self._spawn(site, *rusd_command(), f"--config-file={site.config_file}")
        self._adopt(site, process, err)

    def _adopt(self, site, process, log):
        """Waits until a member has loaded its code, which takes long on a busy machine."""
        self._members[site] = process, log
        wait_for(lambda: process.poll() is not None or log.read_bytes(), TIMEOUT_S, "a log line")

    def kill(self, site):
        if self.is_running(site):
            self._members[site][0].kill()
            self._members[site][0].wait()

    def is_running(self, site):
        return site in self._members and self._members[site][0].poll() is None

    def complaint(self, site):
        lines = self._members[site][1].read_text().splitlines() if site in self._members else []
        return "\n".join([each for each in lines if "\tinfo\t" not in each][-2:])

    def call(self, site, method, request, files=None):
        if not self.is_running(site):
            return None
        cacert, cert, key = files or PkiDirectory(site.pki).root_credentials()
        options = Options((site.url,), cacert=cacert, cert=cert, key=key, dial_timeout=2.0)
        with suppress(OSError, ValueError, StatusError), closing(SingleConnection(options)) as link:
            response = link.call(method.path, request.SerializeToString(), _CALL_TIMEOUT_S)
            return method.response.FromString(response)
        return None

    def sleep(self, seconds):
        time.sleep(seconds)

    def trace(self, *what):
        text = " ".join(map(str, what)).replace(str(self.directory), "")
        print(f"{time.monotonic() - self._started_at:6.1f}", text.strip(), flush=True)


def play(directory, seed):
    """Plays a year that takes about a minute. Raises ViolationError."""
    with closing(ProcessDriver(directory)) as driver:
        Year(driver, seed, machines=4).play(seasons=2, steps=3)


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    with tempfile.TemporaryDirectory(prefix="rusd-year-") as scratch:
        play(Path(scratch), int(sys.argv[1]))
