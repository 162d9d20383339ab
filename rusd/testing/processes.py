"""Member processes: `ForkedProcess` comes from the fork server, and `ExternalProcess` runs any
command.
"""

import atexit
import json
import os
import secrets
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from rusd import unsupported_python_message
from rusd.testing.forkserver import LOG_FILE_NAME

_READY_LINE: Final = b"ready to serve client requests"
_POLL_INTERVAL_S: Final = 0.02
_KILL_TIMEOUT_S: Final = 10.0
_MAX_QUOTED_LOG_CHARS: Final = 4000
"""How much of the end of a member's log a NotReadyError quotes, to show why it did not start."""
_FORK_SERVER_PROGRAM: Final = "from rusd.testing.forkserver import main; main({})"


class NotReadyError(RuntimeError):
    """A member exited or timed out before it was ready. The message includes the tail of
    its log.
    """


class ForkedProcess:
    """A rusd member process for tests. It starts quickly because it is forked from the fork server,
    a helper process that has already imported rusd.
    """

    def __init__(self, arguments: Sequence[str], directory: Path) -> None:
        """Starts `rusd` with `arguments`. Its log is written into `directory`."""
        self._server = fork_server()
        self._notify_socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        address = _notify_address(directory)
        self._notify_socket.bind("\0" + address[1:] if address.startswith("@") else address)
        self.log = directory / LOG_FILE_NAME
        (pid,) = self._server.request("start", [*arguments], str(directory), address)
        self.pid = int(pid)
        self._is_ready = False
        self._exit_status: int | None = None
        """The exit status, once the process is reaped."""
        self._pidfd: int | None = None
        """A pidfd, which becomes readable when the process exits. Without pidfds (outside Linux),
        the fork server is polled instead.
        """
        if hasattr(os, "pidfd_open"):
            # The PID cannot have been reused, because the fork server reaps the member only when
            # this object asks it to.
            self._pidfd = os.pidfd_open(self.pid)

    def wait_ready(self, seconds: float) -> None:
        """Waits up to `seconds` for the member to report that it is ready. Raises NotReadyError if
        it exits first. On timeout, kills it and raises NotReadyError.
        """
        deadline = time.monotonic() + seconds
        events = select.poll()
        events.register(self._notify_socket, select.POLLIN)
        while (remaining_s := deadline - time.monotonic()) > 0:
            if not self._is_ready and events.poll(min(remaining_s, _POLL_INTERVAL_S) * 1000):
                self._is_ready = self._notify_socket.recv(4096) == b"READY=1"
            if self.has_ended:
                status = self.wait(0)
                raise _not_ready_error(f"exited with status {status}", self.log)
            if self._is_ready:
                return
        self.send_signal(signal.SIGKILL)
        self.wait(_KILL_TIMEOUT_S)
        raise _not_ready_error(f"was not ready within {seconds} s", self.log)

    def send_signal(self, signal_number: int) -> None:
        """Sends a signal, unless the process has exited."""
        if not self.has_ended:
            os.kill(self.pid, signal_number)

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""
        if self._pidfd is not None:
            return self._exits_within(0)
        return self._reap() is not None

    def _exits_within(self, seconds: float) -> bool:
        """Returns whether the process exits within `seconds`, by polling its pidfd. Each call has
        its own poll object, because threads cannot share one.
        """
        events = select.poll()
        if self._pidfd is not None:
            events.register(self._pidfd, select.POLLIN)
        return bool(events.poll(seconds * 1000))

    def wait(self, seconds: float) -> int:
        """Waits up to `seconds` for the process to exit, and returns its exit status. Raises
        TimeoutError.

        Do not call it again after it has returned, because it closes the process's file
        descriptors.
        """
        deadline = time.monotonic() + seconds
        while not self.has_ended:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                raise TimeoutError(f"the member (pid {self.pid}) did not exit within {seconds} s")
            self._exits_within(min(remaining_s, _POLL_INTERVAL_S))
        status = self._reap()
        assert status is not None
        if self._pidfd is not None:
            os.close(self._pidfd)
        self._notify_socket.close()
        return status

    def _reap(self) -> int | None:
        """Returns the exit status, or None while the process is running."""
        if self._exit_status is None:
            (self._exit_status,) = self._server.request("reap", self.pid)
        return self._exit_status


def _notify_address(directory: Path) -> str:
    """Returns a NOTIFY_SOCKET address for a member: an abstract name on Linux, and a path
    elsewhere.
    """
    # Only Linux has `pidfd_open`, so its presence implies Linux, which has abstract socket names.
    if hasattr(os, "pidfd_open"):
        return f"@rusd-testing-{os.getpid()}-{secrets.token_hex(8)}"
    path = directory / "notify"
    path.unlink(missing_ok=True)
    return str(path)


class ExternalProcess(subprocess.Popen[bytes]):
    """A process of any command that accepts etcd's flags and logs as etcd does."""

    def __init__(
        self, command: Sequence[str], log: Path, environment: Mapping[str, str], **options: Any
    ) -> None:
        """Starts the command without this process's ETCD_* variables, appending its output to
        `log`.
        """
        inherited = {
            name: text for name, text in os.environ.items() if not name.startswith("ETCD_")
        }
        self.log = log
        with log.open("ab") as output:
            self._log_start = output.tell()
            super().__init__(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**inherited, **environment},
                **options,
            )

    def wait_ready(self, seconds: float) -> None:
        """Waits up to `seconds` for "ready to serve client requests" in the log. Raises
        NotReadyError if the process exits first. On timeout, kills it and raises NotReadyError.
        """
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            has_ended = self.has_ended
            with self.log.open("rb") as log:
                log.seek(self._log_start)
                if _READY_LINE in log.read():
                    return
            if has_ended:
                raise _not_ready_error(f"exited with status {self.returncode}", self.log)
            time.sleep(_POLL_INTERVAL_S)
        self.kill()
        self.wait()
        raise _not_ready_error(f"was not ready within {seconds} s", self.log)

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""
        return self.poll() is not None


def _not_ready_error(reason: str, log: Path) -> NotReadyError:
    with suppress(OSError):
        reason += f"; its log:\n{log.read_text(errors='replace')[-_MAX_QUOTED_LOG_CHARS:]}"
    return NotReadyError(f"the member {reason}")


class ForkServer:
    """A thread-safe handle to the fork server: a child process that imports rusd once, and forks
    test members on request so that they start quickly.
    """

    def __init__(
        self, program: str = _FORK_SERVER_PROGRAM, variables: Mapping[str, str] | None = None
    ) -> None:
        """Starts the fork server, which loads rusd while the caller continues.

        `program` calls `forkserver.main({})`. `variables` replaces the process environment. Raises
        NotReadyError if this Python cannot run a member.
        """
        if message := unsupported_python_message():
            raise NotReadyError(message)
        self.client_pid = os.getpid()
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-c", program.format(self.client_pid)],
            env=variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # In its own session, the fork server does not get the terminal's Ctrl-C. Only the tests
            # get it, and they stop their members in order.
            start_new_session=True,
        )
        self._base_directory: Path | None = None
        self._was_used = False
        atexit.register(self._close)

    def make_directory(self, name: str) -> Path:
        """Creates a temporary directory, which the fork server removes when it exits."""
        with self._lock:
            if self._base_directory is None:
                self._base_directory = Path(self._request_locked("mkdtemp")[0])
            return Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self._base_directory))

    def request(self, *request: object) -> list[Any]:
        """Sends one request to the fork server, and returns its response."""
        with self._lock:
            return self._request_locked(*request)

    def _close(self) -> None:
        if self.client_pid == os.getpid():
            # Leaving the `Popen` context closes the fork server's stdin, which makes it exit, and
            # then waits for it.
            with self._lock, self._process:
                if not self._was_used:
                    # An unused fork server has nothing to clean up, and may still be importing
                    # rusd. Terminate it instead of waiting for that.
                    self._process.terminate()

    def _request_locked(self, *request: object) -> list[Any]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._was_used = True
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            raise NotReadyError(f"the fork server exited with status {self._process.wait()}")
        response = json.loads(line)
        assert isinstance(response, list)
        return response


_current_fork_server: ForkServer | None = None
_start_lock = threading.Lock()


def fork_server(start: Callable[[], ForkServer] = ForkServer) -> ForkServer:
    """Returns this process's fork server, starting it on the first call."""
    global _current_fork_server
    with _start_lock:
        # After a fork without exec, the existing server belongs to the parent process.
        if _current_fork_server is None or _current_fork_server.client_pid != os.getpid():
            _current_fork_server = start()
        return _current_fork_server
