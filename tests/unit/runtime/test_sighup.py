"""SIGHUP stops a process only if its terminal has closed."""

import os
import pty
import signal
import subprocess
import sys

_SCRIPT = """if True:
    import fcntl, signal, termios, threading
    from rusd.runtime.signals import ignore_sighup
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    ignore_sighup()
    signal.raise_signal(signal.SIGHUP)
    print("alive", flush=True)
    for _ in range(600):
        threading.Event().wait(0.1)
"""


def test_sighup_stops_a_process_only_when_its_terminal_closes() -> None:
    terminal, device = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-c", _SCRIPT],
        stdin=device,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        os.close(device)
        assert process.stdout is not None
        assert process.stdout.readline() == b"alive\n"
        os.close(terminal)
    assert process.returncode == -signal.SIGTERM
