"""The `lock` and `elect` commands, which hold a `rusd.client` lock or leadership while they run."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import click

from rusd.cli.ctl.base import command
from rusd.cli.ctl.errors import Exit, bad_arguments
from rusd.cli.ctl.flags import INT, flag, switch
from rusd.cli.ctl.printers import Printer
from rusd.cli.ctl.session import Session
from rusd.client import Client, Leadership, Lock, SessionLostError
from rusd.client.methods import RANGE
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import KeyValue

_DEFAULT_TTL: Final = 60
"""etcdctl's session TTL for elections, and for locks whose --ttl is not positive."""
_FOREVER_SECONDS: Final = 365 * 24 * 3600.0
_SESSION_EXPIRED: Final = "session expired"


class Interrupted(BaseException):
    """Raised by SIGINT or SIGTERM while a lock or leadership is awaited or held."""


@contextmanager
def _connected(session: Session) -> Iterator[Client]:
    """Yields a `rusd.client.Client` with the session's flags, and gives its errors etcdctl's
    messages.
    """
    adapter = session.client
    options = adapter.transport.options._asdict()
    try:
        db = Client(options.pop("endpoints"), **options)
    except ValueError as error:
        raise bad_arguments(str(error)) from None
    with adapter.translating(), db:
        try:
            yield db
        except SessionLostError:
            raise Exit(_SESSION_EXPIRED) from None


@contextmanager
def _holding(
    db: Client, claim: Lock | Leadership
) -> Iterator[tuple[rpc.RangeResponse, Callable[[], None]]]:
    """Acquires `claim` and releases it at the end. SIGINT and SIGTERM raise Interrupted.

    Yields a read of the holder's key, and a function that waits for a signal or the lock's loss.
    """
    # Also recorded, because the exception is lost if it is raised in a finalizer.
    interrupted = threading.Event()

    def interrupt(*_: object) -> None:
        interrupted.set()
        raise Interrupted

    def wait() -> None:
        while not claim.wait_lost(1.0):
            if interrupted.is_set():
                raise Interrupted
        raise Exit(_SESSION_EXPIRED)

    previous = {each: signal.signal(each, interrupt) for each in (signal.SIGINT, signal.SIGTERM)}
    try:
        claim.acquire()
        own = db.call(RANGE, rpc.RangeRequest(key=claim.key), timeout=claim.remaining)
        if interrupted.is_set():
            raise Interrupted
        if not own.kvs or not claim.is_valid:
            raise Exit(_SESSION_EXPIRED)
        yield own, wait
    finally:
        for each, handler in previous.items():
            signal.signal(each, handler)
        claim.release()


@command(
    "lock",
    "<lockname> [exec-command arg1 arg2 ...]",
    flag(
        "ttl",
        INT,
        10,
        "Session TTL in seconds: the lock is released this long after its holder is lost.",
    ),
)
def lock(session: Session, args: tuple[str, ...], ttl: int) -> None:
    """Acquire a lock, print its key, and hold it until interrupted.

    If a program is given, hold the lock while it runs instead. It gets ETCD_LOCK_KEY and
    ETCD_LOCK_REV in its environment.
    """
    if not args:
        raise bad_arguments("lock takes a lock name argument and an optional command to execute")
    name, *execute = args
    with suppress(Interrupted), _connected(session) as db:
        claim = db.lock(os.fsencode(name), ttl if ttl > 0 else _DEFAULT_TTL)
        with _holding(db, claim) as (held, wait):
            if execute:
                _execute(execute, held)
            else:
                click.echo(claim.key)
                wait()


def _execute(args: list[str], held: rpc.RangeResponse) -> None:
    """Runs a program under the lock. Raises `CommandError` with its exit status if it fails."""
    variables = {
        "ETCD_LOCK_KEY": os.fsdecode(held.kvs[0].key),
        "ETCD_LOCK_REV": str(held.header.revision),
    }
    sys.stdout.flush()
    try:
        code = subprocess.run(args, env={**os.environ, **variables}, check=False).returncode
    except OSError as error:
        raise Exit(f'exec: "{args[0]}": {(error.strerror or "").lower()}') from None
    if code:
        raise Exit(f"exit status {code}", code if code > 0 else 1)


@command(
    "elect",
    "<election-name> [proposal]",
    switch("listen", "Observe the leader without campaigning.", short="l"),
)
def elect(session: Session, args: tuple[str, ...], listen: bool) -> None:
    """Campaign in an election with a proposal, or observe its leader."""
    if not 1 <= len(args) <= 2:
        raise bad_arguments(
            "elect takes one election name argument and an optional proposal argument"
        )
    if listen and len(args) > 1:
        raise bad_arguments("proposal given but -l is set")
    if not listen and len(args) == 1:
        raise bad_arguments("no proposal argument but -l not set")
    with suppress(Interrupted), _connected(session) as db:
        election = db.election(os.fsencode(args[0]), _DEFAULT_TTL)
        if listen:
            for leader in filter(None, election.observe()):
                request = rpc.RangeRequest(key=leader.key, serializable=True, count_only=True)
                header = db.call(RANGE, request, timeout=_FOREVER_SECONDS).header
                _show_leader(session.printer, header, KeyValue(**leader._asdict()))
            return
        with _holding(db, election.campaign(os.fsencode(args[1]))) as (won, wait):
            _show_leader(session.printer, won.header, won.kvs[0])
            wait()


def _show_leader(printer: Printer, header: rpc.ResponseHeader, leader: KeyValue) -> None:
    printer.show(rpc.RangeResponse(header=header, kvs=[leader]), lambda: printer.pair(leader))
