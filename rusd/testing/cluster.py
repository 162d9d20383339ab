"""A local cluster for tests."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, Unpack

from rusd.testing.member import Member
from rusd.testing.process_cluster import ProcessCluster

if TYPE_CHECKING:
    from rusd.client import Client, ClientOptions

_TIMING_FLAGS: Final = ("--heartbeat-interval=50", "--election-timeout=500")
"""Flags that halve the default heartbeat interval and election timeout, so that test clusters fail
over faster.
"""


class Cluster(ProcessCluster[Member]):
    """A local cluster for tests. Its `members` are named m1, m2 and so on, and tests may modify the
    list.
    """

    def __init__(
        self, directory: Path, size: int = 3, flags: Sequence[str] = (), *, fsync: bool = False
    ) -> None:
        """Prepares the members, but does not start them."""
        super().__init__(
            Member(
                directory / name,
                [*_TIMING_FLAGS, *flags],
                name=name,
                fsync=fsync,
                cluster_members=lambda: self.members,
            )
            for name in (f"m{number}" for number in range(1, size + 1))
        )

    def client(self, **options: "Unpack[ClientOptions]") -> "Client":
        """Returns a new `rusd.client.Client` with all members as its endpoints. Use it in a `with`
        statement, which closes it.
        """
        # Imported here because pytest loads this module in every session, even one without rusd.
        from rusd.client import Client

        return Client(self.client_urls, **options)
