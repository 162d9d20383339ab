"""A local cluster for tests."""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self, Unpack

from rusd.testing.gateway import CallFailedError
from rusd.testing.member import Member
from rusd.testing.member_process import START_TIMEOUT_S, initial_cluster

if TYPE_CHECKING:
    from rusd.client import Client, ClientOptions

_TIMING_FLAGS: Final = ("--heartbeat-interval=50", "--election-timeout=500")
"""Flags that halve the default heartbeat interval and election timeout, so that test clusters fail
over faster.
"""
_POLL_INTERVAL_S: Final = 0.02


class Cluster:
    """A local cluster for tests. Its `members` are named m1, m2 and so on, and tests may modify the
    list.
    """

    def __init__(
        self, directory: Path, size: int = 3, flags: Sequence[str] = (), *, fsync: bool = False
    ) -> None:
        """Prepares the members, but does not start them."""
        self.members = [
            Member(directory / name, [*_TIMING_FLAGS, *flags], name=name, fsync=fsync)
            for name in (f"m{number}" for number in range(1, size + 1))
        ]
        peers = initial_cluster(self.members)
        for member in self.members:
            member.initial_cluster = peers

    @property
    def endpoints(self) -> list[str]:
        """`host:port` of each member's client API."""
        return [member.endpoint for member in self.members]

    @property
    def client_urls(self) -> list[str]:
        """The client URL of each member."""
        return [member.client_url for member in self.members]

    @property
    def log(self) -> str:
        """The logs of all members, concatenated."""
        return "".join(member.log for member in self.members)

    def start(self, seconds: float = START_TIMEOUT_S) -> Self:
        """Starts the members that are not running, and waits until they are ready. Raises
        NotReadyError.
        """
        stopped = [member for member in self.members if not member.is_running]
        for member in stopped:
            member.launch()
        for member in stopped:
            member.wait_ready(seconds)
        return self

    def leader(self, seconds: float = START_TIMEOUT_S) -> Member:
        """Waits for a leader, and returns it. Raises TimeoutError."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for member in self.members:
                if not member.is_running:
                    continue
                with suppress(OSError, CallFailedError), member.gateway(1) as gateway:
                    if gateway.is_leader():
                        return member
            time.sleep(_POLL_INTERVAL_S)
        raise TimeoutError(f"no leader within {seconds} s")

    def client(self, **options: "Unpack[ClientOptions]") -> "Client":
        """Returns a new `rusd.client.Client` with all members as its endpoints. Use it in a `with`
        statement, which closes it.
        """
        from rusd.client import Client  # pytest loads this module in every session

        return Client(self.client_urls, **options)

    def close(self) -> None:
        """Kills all members, and releases their ports."""
        for member in self.members:
            member.close()
