"""Handles SIGTERM and SIGINT: the first signal stops the member in order, a second one at once."""

import asyncio
import os
import signal
from collections.abc import Callable
from typing import Final, NoReturn

from rusd.runtime.log import Logger

_NAMES: Final = {signal.SIGTERM: "terminated", signal.SIGINT: "interrupt"}


def stop_on_signals(
    loop: asyncio.AbstractEventLoop, log: Logger, stop: Callable[[int], None]
) -> None:
    """Calls `stop` at the first signal, with its negative number, for `end`. A second one kills the
    process; no acknowledged write is lost.
    """

    def interrupted(number: signal.Signals) -> None:
        log.info("received signal; shutting down", signal=_NAMES[number])
        for each in _NAMES:
            loop.remove_signal_handler(each)
            signal.signal(each, signal.SIG_DFL)
        stop(-number)

    for number in _NAMES:
        loop.add_signal_handler(number, interrupted, number)


def end(code: int) -> NoReturn:
    """Ends the process for `code`, the result of `rusd.server.run.run`. After a signal the process
    kills itself with the same, as etcd does, unless it is process 1, as in a container.
    """
    if code < 0:
        if os.getpid() != 1:
            os.kill(os.getpid(), -code)
        code = 0
    # Without the libraries' own ends: RocksDB's threads still merge files, and would crash there.
    os._exit(code)
