"""Notifies systemd that the member is ready or stopping: sd_notify(3) without libsystemd."""

import os
import socket
from typing import Final

READY: Final = "READY=1"
STOPPING: Final = "STOPPING=1"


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


def socket_address(address: str) -> str:
    """Converts a value of NOTIFY_SOCKET to a Unix socket address. A leading `@` means the abstract
    namespace.
    """
    return "\0" + address[1:] if address.startswith("@") else address
