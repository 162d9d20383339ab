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
from contextlib import suppress
from typing import Final

LOG: Final = "log"
"""The name of the log file in a member's directory."""
_PR_SET_PDEATHSIG: Final = 1  # <linux/prctl.h>
_LOOK_SECONDS: Final = 0.3


def main(client: int) -> None:
    """Serves requests from the parent process, whose ID is `client_pid`, then kills all members."""
    if os.getppid() != client:
        return
    # These imports are slow, and forked members inherit them.
    import rusd.cli.server
    import rusd.server.run  # noqa: F401
    from rusd.server.preload import preload

    preload()
    gc.collect()
    gc.freeze()
    folders: list[str] = []
    members: set[int] = set()
    try:
        with suppress(BrokenPipeError):  # the client exited before it read a response
            _serve(client, folders, members)
    finally:
        for pid in members:
            os.kill(pid, signal.SIGKILL)  # not reaped yet, so no other process has this pid
            os.waitpid(pid, 0)
        for folder in folders:
            shutil.rmtree(folder, ignore_errors=True)


def _serve(client: int, folders: list[str], members: set[int]) -> None:
    """Handles requests until the client exits or closes stdin."""
    events = select.poll()
    events.register(0, select.POLLIN)
    received = b""
    while True:
        # Another process may keep stdin open after the client has exited.
        while not events.poll(_LOOK_SECONDS * 1000):
            if os.getppid() != client:
                return
        piece = os.read(0, 1 << 16)
        if not piece:
            return
        *lines, received = (received + piece).split(b"\n")
        for line in lines:
            name, *arguments = json.loads(line)
            if name == "mkdtemp":
                folders.append(folder := tempfile.mkdtemp(prefix="rusd-testing-"))
                _answer([folder])
            elif name == "start":
                members.add(pid := _fork(*arguments))
                _answer([pid])
            else:
                (pid,) = arguments
                ended, status = os.waitpid(pid, os.WNOHANG)
                if ended:
                    members.remove(pid)
                _answer([os.waitstatus_to_exitcode(status) if ended else None])


def _answer(values: list[object]) -> None:
    os.write(1, json.dumps(values).encode() + b"\n")


def _fork(arguments: list[str], folder: str, notify: str) -> int:
    """Forks a member, and returns its process ID."""
    server = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        end_with(server)
        _enter(folder, notify)
        code = _run(arguments)
    finally:
        os._exit(code)


def end_with(parent: int) -> None:
    """Arranges for this process to be killed when its parent, whose ID is `parent_pid`, exits."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    else:
        threading.Thread(target=_watch, args=(parent,), daemon=True).start()
    if os.getppid() != parent:
        os._exit(1)


def _watch(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_LOOK_SECONDS)
    os.kill(os.getpid(), signal.SIGKILL)


def _enter(folder: str, notify: str) -> None:
    """Gives the forked process its own session, working directory, log and environment."""
    os.setsid()
    os.chdir(folder)
    log = os.open(LOG, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    nothing = os.open(os.devnull, os.O_RDONLY)
    for source, target in ((nothing, 0), (log, 1), (log, 2)):
        os.dup2(source, target)
    os.closerange(3, 256)
    for name in [name for name in os.environ if name.startswith("ETCD_")]:
        del os.environ[name]
    os.environ["NOTIFY_SOCKET"] = notify


def _run(arguments: list[str]) -> int:
    """Runs the `rusd` command with these arguments, and returns its exit code."""
    from rusd.cli import main as command

    sys.argv = sys.orig_argv = ["rusd", *arguments]
    try:
        command()
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else 1
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
