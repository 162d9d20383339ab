"""The fork server: a process that has loaded rusd and forks members, which start in 0.1 s.

Its client, the process that started it, talks to it on stdin and stdout, with one JSON list a line:

* `["folder"]` makes a temporary folder, which the fork server removes at its end; the answer is
  `[folder]`.
* `["start", arguments, folder, notify address]` starts a member; the answer is `[pid]`.
* `["reap", pid]` asks for a member's exit status, once; the answer is `[exit status]`, as in
  subprocess, or `[null]` while the member runs.

The fork server ends with its client, even if that is killed, and no member outlives it.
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
"""The name of the log file in a member's folder."""
_PR_SET_PDEATHSIG: Final = 1  # <linux/prctl.h>
_LOOK_SECONDS: Final = 0.3


def main(client: int) -> None:
    """Serves the process with the id `client`, which must be the parent."""
    if os.getppid() != client:
        return
    # These imports take long; forked members do not repeat them.
    import rusd.cli.server
    import rusd.server.run  # noqa: F401
    from rusd.server.preload import preload

    preload()
    gc.collect()
    gc.freeze()
    folders: list[str] = []
    members: set[int] = set()
    try:
        with suppress(BrokenPipeError):  # the client has ended before it read an answer
            _serve(client, folders, members)
    finally:
        for pid in members:
            os.kill(pid, signal.SIGKILL)  # not reaped yet, so no other process has this pid
            os.waitpid(pid, 0)
        for folder in folders:
            shutil.rmtree(folder, ignore_errors=True)


def _serve(client: int, folders: list[str], members: set[int]) -> None:
    """Answers requests until the client ends or closes stdin."""
    events = select.poll()
    events.register(0, select.POLLIN)
    received = b""
    while True:
        # Another process may keep stdin open when the client has ended.
        while not events.poll(_LOOK_SECONDS * 1000):
            if os.getppid() != client:
                return
        piece = os.read(0, 1 << 16)
        if not piece:
            return
        *lines, received = (received + piece).split(b"\n")
        for line in lines:
            name, *arguments = json.loads(line)
            if name == "folder":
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
    """Has this process killed when its parent ends; `parent` is the parent's id."""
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
    """Gives the forked process its own session, folder, log and environment."""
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
    """Runs the command `rusd` with these arguments; returns its exit code."""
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
