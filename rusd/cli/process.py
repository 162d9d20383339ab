"""Makes a subcommand behave as a process as etcdctl does: its signals, standard streams and
children.
"""

import io
import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, NoReturn

_CALLER_ENVIRONMENT: Final = dict(os.environ)
"""The environment for child processes, without the variables that this process sets for itself."""
if sys.flags.utf8_mode and not {"PYTHONUTF8", "LC_ALL"} & os.environ.keys():
    _CALLER_ENVIRONMENT.pop("LC_CTYPE", None)  # Python has replaced the C locale (PEP 538)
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
def dying_of_signals() -> Iterator[None]:
    """Unwinds the block on SIGINT, and then dies of that signal. A shell stops its script only if
    the command has died of Ctrl-C. A second signal skips the cleanup.
    """
    received: list[int] = []

    def unwind(number: int, _frame: object) -> None:
        received.append(number)
        signal.signal(number, signal.SIG_DFL)
        sys.exit(_SIGNAL_STATUS_BASE + number)

    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:  # as it is in a script's background jobs
        signal.signal(signal.SIGINT, unwind)
    if os.getpid() == 1:  # a container's first process gets only the signals that it handles
        signal.signal(signal.SIGTERM, unwind)
    try:
        yield
    finally:
        if received:
            die_of(received[0])


def die_of(number: int) -> NoReturn:
    """Dies of a signal. PID 1 cannot, and exits with the status that a shell would report."""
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
    import subprocess  # short commands do not need it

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
