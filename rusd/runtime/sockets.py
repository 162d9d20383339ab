"""Transfers the ownership of a connected socket to the event loop."""

import socket


def for_event_loop(connected: socket.socket) -> socket.socket:
    """Detaches `connected`, and returns the `sock` argument for a call like `create_connection`.

    From then on only the loop closes the descriptor, even if that call fails or is cancelled.

    uvloop closes a descriptor by its number, and does not tell the socket object if the connection
    ends before the call returns. An ordinary socket would close that number again when it is freed,
    by which time it may belong to another connection or to the WAL.
    """
    return _UnownedSocket(connected.family, connected.type, connected.proto, connected.detach())


class _UnownedSocket(socket.socket):
    def __del__(self) -> None:
        self.detach()
