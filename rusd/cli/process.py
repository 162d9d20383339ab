"""Handles a subcommand's signals, standard streams and child processes as etcdctl does."""

import io
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, NoReturn

_CALLER_ENVIRONMENT: Final = dict(os.environ)
"""The environment for child processes, without the variables that this process sets for itself."""
if sys.flags.utf8_mode and not {"PYTHONUTF8", "LC_ALL"} & os.environ.keys():
    # Under the C locale, Python sets LC_CTYPE in its own environment (PEP 538). The caller did not
    # set that value, so child programs must not inherit it.
    _CALLER_ENVIRONMENT.pop("LC_CTYPE", None)
_SIGNAL_STATUS_BASE: Final = 128
_KILLED_STATUS: Final = 255


def prepare_streams() -> None:
    """Opens /dev/null for each closed standard stream, so that no socket gets its descriptor. Gives
    stdout a buffer despite PYTHONUNBUFFERED, because a short write would otherwise lose output.
    """
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "r+"))  # noqa: SIM115
    if isinstance(raw := getattr(sys.stdout, "buffer", None), io.FileIO):
        sys.stdout = io.TextIOWrapper(
            io.BufferedWriter(raw), sys.stdout.encoding, sys.stdout.errors
        )


@contextmanager
def dying_of_signals(*, deferred: bool = False) -> Iterator[Callable[[], None]]:
    """Unwinds the block on SIGINT, and then kills the process with that signal.

    A shell stops its script only if the command has died of Ctrl-C, not if it has merely exited. A
    second signal skips the cleanup.

    `deferred` is for a block that must report how far it got. SIGTERM is then treated in the same
    way, and the block unwinds only when it calls the yielded function. A handler that raises by
    itself can leave a lock held, such as a `Future`'s, which a worker thread then waits for.
    """
    received: list[int] = []

    def unwind_if_signalled() -> None:
        if received:
            sys.exit(_SIGNAL_STATUS_BASE + received[0])

    def handle(number: int, _frame: object) -> None:
        received.append(number)
        signal.signal(number, signal.SIG_DFL)
        if not deferred:
            unwind_if_signalled()

    previous = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    # A shell script's background jobs start with SIGINT ignored. Keep ignoring it in that case.
    if previous[signal.SIGINT] != signal.SIG_IGN:
        signal.signal(signal.SIGINT, handle)
    # As PID 1 of a container, the process gets only the signals that it handles. Without a handler,
    # SIGTERM would not stop it.
    if deferred or os.getpid() == 1:
        signal.signal(signal.SIGTERM, handle)
    try:
        yield unwind_if_signalled
    finally:
        # The handlers are restored first, or a deferred signal could arrive after the last check.
        if deferred and not received:
            for number, handler in previous.items():
                signal.signal(number, handler)
        if received:
            die_of(received[0])


def die_of(number: int) -> NoReturn:
    """Kills this process with the signal `number`.

    PID 1 cannot kill itself that way, so it exits with the status that a shell would report.
    """
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    os._exit(_SIGNAL_STATUS_BASE + number)


class ProgramFailure(NamedTuple):
    """Why a child process failed, in Go's words, and the exit status for `lock` to pass on."""

    reason: str
    status: int


def run_program(args: Sequence[str], variables: Mapping[str, str]) -> ProgramFailure | None:
    """Runs a program with additional environment variables, and returns None if it succeeds.

    It inherits the caller's descriptors, except standard input, which belongs to the calling
    script. It is never killed, because its own children would continue.
    """
    import subprocess

    try:
        status = subprocess.Popen(
            args,
            stdin=subprocess.DEVNULL,
            env={**_CALLER_ENVIRONMENT, **variables},
            close_fds=False,
        ).wait()
    except OSError as error:
        if "/" in args[0] or not isinstance(error, FileNotFoundError | PermissionError):
            return ProgramFailure(f"fork/exec {args[0]}: {(error.strerror or '').lower()}", 1)
        return ProgramFailure(f'exec: "{args[0]}": executable file not found in $PATH', 1)
    if status < 0:
        return ProgramFailure(
            f"signal: {(signal.strsignal(-status) or '').lower()}", _KILLED_STATUS
        )
    return ProgramFailure(f"exit status {status}", status) if status else None
