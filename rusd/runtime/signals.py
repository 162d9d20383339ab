"""Handles SIGTERM and SIGINT: the first signal starts a graceful shutdown, and a second one kills
the process. SIGHUP, which log rotation scripts send, has no effect.
"""

import asyncio
import os
import signal
from collections.abc import Callable
from typing import Final, NoReturn

from rusd.runtime.log import Logger

_SIGNAL_NAMES: Final = {signal.SIGTERM: "terminated", signal.SIGINT: "interrupt"}


def stop_on_signals(
    loop: asyncio.AbstractEventLoop, log: Logger, stop: Callable[[int], None]
) -> None:
    """Installs handlers that call `stop` with the negated number of the first signal.

    A second signal kills the process. No acknowledged write is lost.
    """

    def interrupted(number: signal.Signals) -> None:
        log.info("received signal; shutting down", signal=_SIGNAL_NAMES[number])
        for each in _SIGNAL_NAMES:
            loop.remove_signal_handler(each)
            signal.signal(each, signal.SIG_DFL)
        stop(-number)

    for number in _SIGNAL_NAMES:
        loop.add_signal_handler(number, interrupted, number)


def ignore_sighup() -> None:
    """Makes SIGHUP harmless, unless the process's terminal has really closed: that still stops a
    member in the foreground, as SIGTERM does.
    """

    def stop_if_hung_up(*_: object) -> None:
        if not _has_terminal():
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
            os.kill(os.getpid(), signal.SIGTERM)

    # If SIGHUP is already ignored, as under nohup, the member must outlive its terminal.
    is_attached = _has_terminal() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN
    signal.signal(signal.SIGHUP, stop_if_hung_up if is_attached else signal.SIG_IGN)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def exit_process(code: int) -> NoReturn:
    """Exits the process with `code`, the result of `rusd.server.run.run`.

    After a signal, the process kills itself with the same signal, as etcd does. As PID 1 in a
    container, it exits with 0 instead.
    """
    if code < 0:
        if os.getpid() != 1:
            os.kill(os.getpid(), -code)
        code = 0
    # Skip the libraries' exit handlers: RocksDB's compaction threads would crash in them.
    os._exit(code)
