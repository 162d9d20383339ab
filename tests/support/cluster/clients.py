"""What the workloads of the fault tests share: their threads, and a client that fails over."""

import threading
from collections.abc import Callable, Sequence
from typing import Final

from tests.support.cluster.calls import MemberChannel
from tests.support.members import Member

JOIN_TIMEOUT_S: Final = 30.0


class ClientThreads:
    """The base class of a workload. Each of its clients is a thread that runs until `stop`."""

    clients_may_block = False
    """Whether a client may still be waiting for a response at the end."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        """The broken guarantees that clients have seen, and the clients that crashed or hung."""
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []

    def stop(self) -> None:
        """Stops the clients, and waits for their last responses."""
        self._stopped.set()
        for thread in self._threads:
            thread.join(JOIN_TIMEOUT_S)
            if thread.is_alive() and not self.clients_may_block:
                self.violations.append(f"the client {thread.name} got no response and no error")

    def _spawn(self, client: Callable[..., None], *arguments: object) -> threading.Thread:
        """Starts a client. `stop` waits for it if the caller adds it to `_threads`."""

        def run() -> None:
            try:
                client(*arguments)
            except Exception as error:
                self.violations.append(f"the client {client.__name__} failed: {error!r}")
                raise

        thread = threading.Thread(target=run, name=client.__name__, daemon=True)
        thread.start()
        return thread


class FailoverClient:
    """A client that uses one member until a request fails, and then switches to the next."""

    def __init__(self, members: Sequence[Member], member_index: int) -> None:
        self._members = members
        self._member_index = member_index % len(members)
        self.connection = MemberChannel(members[self._member_index])
        """The channel to the current member. It connects on first use."""

    def fail_over(self) -> None:
        """Switches to the next member, with the certificates that are current now."""
        self.close()
        self._member_index = (self._member_index + 1) % len(self._members)
        self.connection = MemberChannel(self._members[self._member_index])

    def close(self) -> None:
        self.connection.close()
