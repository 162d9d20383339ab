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
from rusd.cli.ctl.errors import CommandError, bad_arguments_error
from rusd.cli.ctl.flags import INT, flag, switch
from rusd.cli.ctl.printers import Printer
from rusd.cli.ctl.session import CommandSession
from rusd.client import Client, Leadership, Lock, SessionLostError
from rusd.client.methods import RANGE
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import KeyValue

_DEFAULT_TTL_S: Final = 60
"""etcdctl's session TTL for elections, and for locks whose --ttl is not positive."""
_FOREVER_S: Final = 365 * 24 * 3600.0
_SESSION_EXPIRED_ERROR: Final = "session expired"


class Interrupted(BaseException):
    """Raised by SIGINT or SIGTERM while a lock or leadership is awaited or held."""


@contextmanager
def _open_client(session: CommandSession) -> Iterator[Client]:
    """Yields a `rusd.client.Client` configured from the global flags. Client errors inside the
    `with` block are converted to etcdctl's messages.
    """
    adapter = session.client
    options = adapter.transport.options._asdict()
    try:
        db = Client(options.pop("endpoints"), **options)
    except ValueError as error:
        raise bad_arguments_error(str(error)) from None
    with adapter.translate_errors(), db:
        try:
            yield db
        except SessionLostError:
            raise CommandError(_SESSION_EXPIRED_ERROR) from None


@contextmanager
def _hold_lock_or_leadership(
    db: Client, claim: Lock | Leadership
) -> Iterator[tuple[rpc.RangeResponse, Callable[[], None]]]:
    """Holds `claim`, a lock or an election leadership, for the duration of a `with` block. SIGINT
    and SIGTERM raise Interrupted.

    Yields the RangeResponse for the claim's key, and a function that blocks until a signal arrives
    or the claim is lost, and then raises.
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
        raise CommandError(_SESSION_EXPIRED_ERROR)

    previous = {each: signal.signal(each, interrupt) for each in (signal.SIGINT, signal.SIGTERM)}
    try:
        claim.acquire()
        holder_key = db.call(RANGE, rpc.RangeRequest(key=claim.key), timeout=claim.remaining)
        if interrupted.is_set():
            raise Interrupted
        if not holder_key.kvs or not claim.is_valid:
            raise CommandError(_SESSION_EXPIRED_ERROR)
        yield holder_key, wait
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
def lock(session: CommandSession, args: tuple[str, ...], ttl: int) -> None:
    """Acquire a lock, print its key, and hold it until interrupted.

    If a program is given, hold the lock while it runs instead. It gets ETCD_LOCK_KEY and
    ETCD_LOCK_REV in its environment.
    """
    if not args:
        raise bad_arguments_error(
            "lock takes a lock name argument and an optional command to execute"
        )
    name, *program = args
    with suppress(Interrupted), _open_client(session) as db:
        claim = db.lock(os.fsencode(name), ttl if ttl > 0 else _DEFAULT_TTL_S)
        with _hold_lock_or_leadership(db, claim) as (held, wait):
            if program:
                _run_program(program, held)
            else:
                click.echo(claim.key)
                wait()


def _run_program(args: list[str], held: rpc.RangeResponse) -> None:
    """Runs a program under the lock. Raises `CommandError` with its exit status if it fails."""
    variables = {
        "ETCD_LOCK_KEY": os.fsdecode(held.kvs[0].key),
        "ETCD_LOCK_REV": str(held.header.revision),
    }
    sys.stdout.flush()
    try:
        code = subprocess.run(args, env={**os.environ, **variables}, check=False).returncode
    except OSError as error:
        raise CommandError(f'exec: "{args[0]}": {(error.strerror or "").lower()}') from None
    if code:
        raise CommandError(f"exit status {code}", code if code > 0 else 1)


@command(
    "elect",
    "<election-name> [proposal]",
    switch("listen", "Observe the leader without campaigning.", short="l"),
)
def elect(session: CommandSession, args: tuple[str, ...], listen: bool) -> None:
    """Campaign in an election with a proposal, or observe its leader."""
    if not 1 <= len(args) <= 2:
        raise bad_arguments_error(
            "elect takes one election name argument and an optional proposal argument"
        )
    if listen and len(args) > 1:
        raise bad_arguments_error("proposal given but -l is set")
    if not listen and len(args) == 1:
        raise bad_arguments_error("no proposal argument but -l not set")
    with suppress(Interrupted), _open_client(session) as db:
        election = db.election(os.fsencode(args[0]), _DEFAULT_TTL_S)
        if listen:
            for leader in filter(None, election.observe()):
                request = rpc.RangeRequest(key=leader.key, serializable=True, count_only=True)
                header = db.call(RANGE, request, timeout=_FOREVER_S).header
                _print_leader(session.printer, header, KeyValue(**leader._asdict()))
            return
        with _hold_lock_or_leadership(db, election.campaign(os.fsencode(args[1]))) as (won, wait):
            _print_leader(session.printer, won.header, won.kvs[0])
            wait()


def _print_leader(printer: Printer, header: rpc.ResponseHeader, leader: KeyValue) -> None:
    printer.print_response(
        rpc.RangeResponse(header=header, kvs=[leader]), lambda: printer.format_key_value(leader)
    )
