"""The fork server: a process that has imported rusd and forks members, which then start in 0.1 s.

Its client is the process that started it. They exchange one JSON list per line on stdin and stdout:

* `["mkdtemp"]` creates a temporary directory, which the fork server removes when it exits. The
  response is `[directory]`.
* `["start", arguments, directory, notify address]` starts a member. The response is `[pid]`.
* `["reap", pid]` collects a member's exit status, once. The response is `[exit status]`, as in
  subprocess, or `[null]` while the member is running.

The fork server exits with its client, even if that is killed, and no member outlives it.
"""

import ctypes
import gc
import json
import os
import select
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pkgutil import resolve_name
from typing import Final, NoReturn

LOG_FILE_NAME: Final = "log"
"""The name of the log file in a member's directory."""
CONFIG_HOME_NAME: Final = "config"
"""The name of the directory, in a member's directory, in which `rusd init` stores its context."""
# The `prctl` option that signals a process when its parent exits, from <linux/prctl.h>.
_PR_SET_PDEATHSIG: Final = 1
_PARENT_POLL_INTERVAL_S: Final = 0.3

Command = Callable[[list[str]], NoReturn]
"""What a forked process runs, given its arguments."""


def _run_member(arguments: list[str]) -> NoReturn:
    if arguments[:1] == ["init"]:
        # The command becomes the member. It keeps this process's ID and its signal for the
        # parent's exit, and must not change the developer's current context.
        os.environ["XDG_CONFIG_HOME"] = os.path.abspath(CONFIG_HOME_NAME)
        os.execv(sys.executable, [sys.executable, "-P", "-m", "rusd", *arguments])
    from rusd.extensions import EXTENSIONS
    from rusd.server.start import start_member

    start_member(arguments, EXTENSIONS)


def main(client_pid: int, command: Command = _run_member) -> None:
    """Runs the fork server: imports rusd, and forks members on request from the parent process
    `client_pid`. On exit, it kills all members and removes their directories.
    """
    if os.getppid() != client_pid:
        return
    # Import the server's modules once, here. They are slow to load, and each forked member inherits
    # them.
    import rusd.server.run
    import rusd.server.start  # noqa: F401
    from rusd.extensions import EXTENSIONS

    for extension in EXTENSIONS.values():
        resolve_name(extension)
    gc.collect()
    gc.freeze()
    directories: list[str] = []
    members: set[int] = set()
    try:
        # The pipe breaks if the client exits before it has read a response, which is a normal end.
        with suppress(BrokenPipeError):
            _serve(client_pid, command, directories, members)
    finally:
        for pid in members:
            # The member has not been reaped yet, so its PID cannot belong to another process.
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        for directory in directories:
            shutil.rmtree(directory, ignore_errors=True)


def _serve(client_pid: int, command: Command, directories: list[str], members: set[int]) -> None:
    """Handles the fork server's requests from stdin, until the test process `client_pid` exits or
    closes the pipe. It records created `directories` and unreaped `members` for cleanup.
    """
    events = select.poll()
    events.register(0, select.POLLIN)
    received = b""
    while True:
        # Poll the parent's PID as well as stdin. Another process may have inherited the pipe, so
        # the client's exit does not always cause an end of file.
        while not events.poll(_PARENT_POLL_INTERVAL_S * 1000):
            if os.getppid() != client_pid:
                return
        chunk = os.read(0, 1 << 16)
        if not chunk:
            return
        *lines, received = (received + chunk).split(b"\n")
        for line in lines:
            name, *arguments = json.loads(line)
            if name == "mkdtemp":
                directories.append(directory := tempfile.mkdtemp(prefix="rusd-testing-"))
                _respond([directory])
            elif name == "start":
                members.add(pid := _fork_member(command, *arguments))
                _respond([pid])
            else:
                (pid,) = arguments
                exited_pid, status = os.waitpid(pid, os.WNOHANG)
                if exited_pid:
                    members.remove(pid)
                _respond([os.waitstatus_to_exitcode(status) if exited_pid else None])


def _respond(values: list[object]) -> None:
    os.write(1, json.dumps(values).encode() + b"\n")


def _fork_member(
    command: Command, arguments: list[str], directory: str, notify_address: str
) -> int:
    """Forks a member, and returns its process ID."""
    server_pid = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        exit_with_parent(server_pid)
        _set_up_child(directory, notify_address)
        code = _run_rusd(command, arguments)
    finally:
        os._exit(code)


def exit_with_parent(parent_pid: int) -> None:
    """Arranges for this process to be killed when its parent, whose ID is `parent_pid`, exits."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    else:
        threading.Thread(target=_poll_parent, args=(parent_pid,), daemon=True).start()
    if os.getppid() != parent_pid:
        os._exit(1)


def _poll_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(_PARENT_POLL_INTERVAL_S)
    os.kill(os.getpid(), signal.SIGKILL)


def _set_up_child(directory: str, notify_address: str) -> None:
    """Gives the forked process its own session, working directory, log and environment."""
    os.setsid()
    os.chdir(directory)
    log = os.open(LOG_FILE_NAME, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    devnull = os.open(os.devnull, os.O_RDONLY)
    for source, target in ((devnull, 0), (log, 1), (log, 2)):
        os.dup2(source, target)
    os.closerange(3, 256)
    for name in [name for name in os.environ if name.startswith("ETCD_")]:
        del os.environ[name]
    os.environ["NOTIFY_SOCKET"] = notify_address


def _run_rusd(command: Command, arguments: list[str]) -> int:
    """Runs a member with these flags, and returns its exit code."""
    sys.argv = sys.orig_argv = ["rusd", *arguments]
    try:
        command(arguments)
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else 1
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
