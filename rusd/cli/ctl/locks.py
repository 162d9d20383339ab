"""`lock` and `elect`: hold a lock or leadership while the command runs, by renewing a lease.

Like etcdctl, these commands run the protocol of Go's `concurrency` package themselves: each
contender puts a key under the name's prefix, and the oldest key wins. They do not call the Lock and
Election services, whose calls cannot be retried safely at another member: the first member deletes
the key when it notices that its caller is gone, even if the retry has acquired the lock by then.
"""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

import click

from rusd.cli.ctl.client import Client, Failure
from rusd.cli.ctl.commands import command
from rusd.cli.ctl.errors import Exit, bad_arguments
from rusd.cli.ctl.flags import INT, flag, switch
from rusd.cli.ctl.lease import renewals
from rusd.cli.ctl.methods import GRANT, RANGE, REVOKE, TXN
from rusd.cli.ctl.printing import Printer
from rusd.cli.ctl.session import Session
from rusd.cli.ctl.watch import Watcher, canceled_by
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.ranges import prefix_end

# Retrying these is harmless here: a duplicate lease has no keys and expires, a second revocation
# finds no lease, and the transaction only creates a key that does not exist.
_GRANT: Final = GRANT._replace(repeatable=True)
_REVOKE: Final = REVOKE._replace(repeatable=True)
_ENQUEUE: Final = TXN._replace(repeatable=True)

_ELECTION_TTL: Final = 60
_LEAVE_SECONDS: Final = 5.0
_FOREVER_SECONDS: Final = 10 * 365 * 24 * 3600.0
_SESSION_EXPIRED: Final = "session expired"


class Interrupted(Exception):  # noqa: N818
    """A signal ends the command."""


class _Lease(NamedTuple):
    number: int
    lost: threading.Event
    interrupted: threading.Event
    """Set by a signal, because its exception may be lost, as when it is raised in a __del__."""


@contextmanager
def _leased(session: Session, ttl: int) -> Iterator[_Lease]:
    """Hold a lease, and revoke it at the end, which deletes its key. SIGINT and SIGTERM raise
    Interrupted.
    """
    number = session.call(_GRANT, rpc.LeaseGrantRequest(TTL=ttl)).ID
    lost, interrupted, done = threading.Event(), threading.Event(), threading.Event()

    def renew() -> None:
        with suppress(Failure):
            for answer in renewals(session, number, done):
                if answer.TTL <= 0:
                    break
        lost.set()

    def interrupt(*_: object) -> None:
        interrupted.set()
        raise Interrupted

    previous = {each: signal.signal(each, interrupt) for each in (signal.SIGINT, signal.SIGTERM)}
    renewing = threading.Thread(target=renew, daemon=True)
    renewing.start()
    try:
        yield _Lease(number, lost, interrupted)
    finally:
        done.set()
        for each, handler in previous.items():
            signal.signal(each, handler)
        with suppress(Failure):
            session.call(_REVOKE, rpc.LeaseRevokeRequest(ID=number))
        renewing.join(_LEAVE_SECONDS)


def _wait(lease: _Lease) -> None:
    """Wait until the lease is lost, which raises Exit, or a signal, which raises Interrupted."""
    while not lease.lost.wait(1.0):
        if lease.interrupted.is_set():
            raise Interrupted
    raise Exit(_SESSION_EXPIRED)


class _Queue(NamedTuple):
    """The contenders for a lock or an election at one revision."""

    header: rpc.ResponseHeader
    contenders: dict[bytes, KeyValue]

    @property
    def owner(self) -> KeyValue | None:
        return min(self.contenders.values(), key=attrgetter("create_revision"), default=None)


def _queue_states(client: Client, prefix: bytes, timeout_s: float | None) -> Iterator[_Queue]:
    """Yield the queue under `prefix` as it is now and after each change, also across a failover.
    A queue is valid until the next one is yielded. `timeout_s` limits the first read.
    """
    end = prefix_end(prefix)
    while True:
        listed = client.call(RANGE, rpc.RangeRequest(key=prefix, range_end=end), timeout_s)
        timeout_s = _FOREVER_SECONDS
        contenders = {each.key: each for each in listed.kvs}
        yield _Queue(listed.header, contenders)
        start = listed.header.revision + 1
        create = rpc.WatchCreateRequest(key=prefix, range_end=end, start_revision=start)
        for response in Watcher(client, create, _FOREVER_SECONDS):
            if response.canceled and not response.compact_revision:
                raise Exit(canceled_by(response))
            for _, events in groupby(response.events, attrgetter("kv.mod_revision")):
                for event in events:
                    if event.type == Event.PUT:
                        contenders[event.kv.key] = event.kv
                    else:
                        contenders.pop(event.kv.key, None)
                yield _Queue(response.header, contenders)


def _acquire(client: Client, prefix: bytes, lease: _Lease, value: bytes) -> rpc.RangeResponse:
    """Join the queue under `prefix` and wait to be its owner. Return a read of the own key.
    Raises Exit if the key or the lease is lost first.
    """
    key = prefix + b"%x" % lease.number
    enqueue = rpc.TxnRequest(
        compare=[rpc.Compare(key=key, target=rpc.Compare.CREATE, create_revision=0)],
        success=[
            rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease.number))
        ],
    )
    client.call(_ENQUEUE, enqueue, _FOREVER_SECONDS)
    for queue in _queue_states(client, prefix, _FOREVER_SECONDS):
        if key not in queue.contenders or queue.owner is queue.contenders[key]:
            break
    # The watch may be behind: the lease can have expired since the revision that it has reached.
    own = client.call(RANGE, rpc.RangeRequest(key=key), _FOREVER_SECONDS)
    if lease.interrupted.is_set():
        raise Interrupted
    # After a long outage the key can outlive the renewals; it would expire while it is held.
    if key not in queue.contenders or not own.kvs or lease.lost.is_set():
        raise Exit(_SESSION_EXPIRED)
    return own


@command(
    "lock",
    "<lockname> [exec-command arg1 arg2 ...]",
    flag("ttl", INT, 10, "Seconds that the lock outlives a lost holder."),
)
def lock(session: Session, words: tuple[str, ...], ttl: int) -> None:
    """Wait for a lock, print its key, and hold it until this command is interrupted.

    Or hold it while another command runs, which finds ETCD_LOCK_KEY and ETCD_LOCK_REV in its
    environment.
    """
    if not words:
        raise bad_arguments("lock takes a lock name argument and an optional command to execute")
    name, *execute = words
    with suppress(Interrupted), _leased(session, ttl) as lease:
        held = _acquire(session.client, os.fsencode(name) + b"/", lease, b"")
        if execute:
            _execute(execute, held)
        else:
            click.echo(held.kvs[0].key)
            _wait(lease)


def _execute(words: list[str], held: rpc.RangeResponse) -> None:
    variables = {
        "ETCD_LOCK_KEY": os.fsdecode(held.kvs[0].key),
        "ETCD_LOCK_REV": str(held.header.revision),
    }
    sys.stdout.flush()
    try:
        code = subprocess.run(words, env={**os.environ, **variables}, check=False).returncode
    except OSError as error:
        raise Exit(f'exec: "{words[0]}": {(error.strerror or "").lower()}') from None
    if code:
        raise Exit(f"exit status {code}", code if code > 0 else 1)


@command(
    "elect",
    "<election-name> [proposal]",
    switch("listen", "See who leads, and do not stand.", short="l"),
)
def elect(session: Session, words: tuple[str, ...], listen: bool) -> None:
    """Take part in an election with a proposal, or show the leader."""
    if not 1 <= len(words) <= 2:
        raise bad_arguments(
            "elect takes one election name argument and an optional proposal argument"
        )
    if listen and len(words) > 1:
        raise bad_arguments("proposal given but -l is set")
    if not listen and len(words) == 1:
        raise bad_arguments("no proposal argument but -l not set")
    prefix = os.fsencode(words[0]) + b"/"
    if listen:
        shown: KeyValue | None = None
        for queue in _queue_states(session.client, prefix, None):
            leader = queue.owner
            if leader is not None and leader != shown:
                _show_leader(session.printer, queue.header, leader)
                shown = leader
        return
    with suppress(Interrupted), _leased(session, _ELECTION_TTL) as lease:
        won = _acquire(session.client, prefix, lease, os.fsencode(words[1]))
        _show_leader(session.printer, won.header, won.kvs[0])
        _wait(lease)


def _show_leader(printer: Printer, header: rpc.ResponseHeader, leader: KeyValue) -> None:
    printer.show(rpc.RangeResponse(header=header, kvs=[leader]), lambda: printer.pair(leader))
