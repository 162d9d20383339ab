"""Starts real rusd members for your tests: `server()` and `cluster()` work with any test runner.

The pytest plugin (`rusd.testing.plugin`) provides them as fixtures.

    with rusd.testing.server() as member, member.client() as db:
        db.put("key", "value")

Members listen on free ports of 127.0.0.1, by default without TLS or fsync. They exit with the
process that started them, even if it is killed. Linux only.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from rusd.testing.cluster import Cluster
from rusd.testing.credentials import Credentials
from rusd.testing.gateway import CallFailedError, Gateway
from rusd.testing.links import ClientLink
from rusd.testing.machines import CommandFailedError, Machine, User
from rusd.testing.member import Member
from rusd.testing.processes import NotReadyError, fork_server

__all__ = [
    "CallFailedError",
    "ClientLink",
    "Cluster",
    "CommandFailedError",
    "Gateway",
    "Machine",
    "Member",
    "NotReadyError",
    "User",
    "cluster",
    "fork_server",
    "machine",
    "server",
]


@contextmanager
def server(
    *flags: str, fsync: bool = False, tls: bool = False, auth: bool = False
) -> Iterator[Member]:
    """Starts one member, yields it once it is ready, and removes it and its data afterwards.

    The arguments and errors are those of `cluster`.
    """
    directory = fork_server().make_directory("server")
    member = Member(
        directory, flags, fsync=fsync, credentials=Credentials(directory, tls=tls, auth=auth)
    )
    try:
        yield member.start()
    finally:
        member.close()
        shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def cluster(
    size: int = 3,
    *flags: str,
    fsync: bool = False,
    tls: bool = False,
    auth: bool = False,
    partitions: bool = False,
) -> Iterator[Cluster]:
    """Starts a cluster of `size` members, yields it once all are ready, and removes it afterwards.

    Args:
        flags: etcd's flags for every member.
        fsync: Sync every write, as in production.
        tls: Require mutual TLS from clients and peers, with certificates from a new CA.
        auth: Enable authentication, with a random password for root.
        partitions: Connect the members through proxies, so that `Cluster.isolate` works.

    Raises:
        NotReadyError: A member did not start.
        ValueError: `flags` configure TLS, but `tls` is false.
    """
    directory = fork_server().make_directory("cluster")
    members = Cluster(
        directory, size, flags, fsync=fsync, tls=tls, auth=auth, partitions=partitions
    )
    try:
        yield members.start()
    finally:
        members.close()
        shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def machine(*flags: str, fsync: bool = False) -> Iterator[Machine]:
    """Runs `rusd init` in a temporary directory, yields its member once that is ready, and removes
    both afterwards. The arguments are those of `cluster`. Raises NotReadyError.
    """
    directory = fork_server().make_directory("machine")
    member = Machine(directory, flags, fsync=fsync)
    try:
        yield member.start()
    finally:
        member.close()
        shutil.rmtree(directory, ignore_errors=True)
