"""Notifies systemd that the member waits, is ready or stops: sd_notify(3) without libsystemd."""

import os
import socket
from contextlib import suppress
from typing import Final

from rusd.runtime.terminal import escape_unprintable

READY: Final = "READY=1"
STOPPING: Final = "STOPPING=1"
WAITING_FOR_OPERATOR: Final = "waiting for the operator: "
"""The beginning of the status of a wait that may not end by itself. `rusd init` and `rusd join`
look for it, because a status has no field for a code.
"""
_MAX_STATUS_BYTES: Final = 4000
"""systemd ignores a message of more than 4,096 bytes."""


def sd_notify(state: str) -> None:
    """Sends `state` to the socket in NOTIFY_SOCKET: a path, or `@` and an abstract name.

    Does nothing without that variable. Raises OSError when no process listens on the socket.
    """
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        # Send without blocking, so that a service manager that does not read its socket cannot
        # stall the member.
        sender.setblocking(False)  # noqa: FBT003
        sender.sendto(state.encode(), socket_address(address))


def notify_wait(reason: str, *, needs_operator: bool = False) -> None:
    """Sets the status that `systemctl status` shows. An empty `reason` clears it."""
    prefix = WAITING_FOR_OPERATOR if needs_operator else "starting: "
    # A line break would begin another assignment, such as READY=1.
    status = escape_unprintable(prefix + reason if reason else "")
    # The log has the reason too, and reports a broken socket when the member is ready.
    with suppress(OSError):
        sd_notify(f"STATUS={status.encode()[:_MAX_STATUS_BYTES].decode(errors='ignore')}")


def socket_address(address: str) -> str:
    """Converts a value of NOTIFY_SOCKET to a Unix socket address. A leading `@` means the abstract
    namespace.
    """
    return "\0" + address[1:] if address.startswith("@") else address
