"""The `watch` command, which prints events as they arrive, or runs a program for each."""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from rusd.cli.ctl.adapter import Client
from rusd.cli.ctl.base import as_bytes, command
from rusd.cli.ctl.errors import Code, Exit, Failure, bad_arguments
from rusd.cli.ctl.flags import INT, flag, switch
from rusd.cli.ctl.global_flags import WATCH_KEY, WATCH_RANGE_END
from rusd.cli.ctl.session import Session
from rusd.cli.ctl.txn import split
from rusd.client.errors import ClientError
from rusd.client.runtime import run
from rusd.client.watch_stream import Subscription, WatchStream
from rusd.config.go_literals import quote
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

_BAD_NUMBER: Final = "bad number of arguments"


class Watcher:
    """A watch that yields raw WatchResponse messages.

    It has its own stream, so it receives only the progress notifications that it requested.
    """

    def __init__(self, client: Client, create: rpc.WatchCreateRequest) -> None:
        """Nothing is sent before the iteration starts."""
        self._client, self._create = client, create
        self._stream = WatchStream(client.transport)
        self._subscription: Subscription | None = None

    def __iter__(self) -> Iterator[rpc.WatchResponse]:
        """Yields the responses. One that cancels the watch is the last. Raises
        `CtlRequestError`.
        """
        with self._client.translating():
            subscription = self._subscription = run(self._stream.subscribe(self._create))
            try:
                while (response := run(self._stream.take(subscription, None))) is not None:
                    yield response
            except ClientError:
                if subscription.cancellation is None:
                    raise
                yield subscription.cancellation
            finally:
                self._stream.unsubscribe(subscription)

    def ask_progress(self) -> None:
        """Requests a progress notification, which arrives among the responses."""
        if self._subscription is not None:
            self._stream.request_progress(self._subscription)


def create_request(
    args: Sequence[str], *, prefix: bool, prev_kv: bool, progress_notify: bool, rev: int
) -> rpc.WatchCreateRequest:
    """Builds the request for the arguments and flags of `watch`. Raises `CommandError`."""
    if not 1 <= len(args) <= 2:
        raise bad_arguments(_BAD_NUMBER)
    if prefix and len(args) > 1:
        raise bad_arguments("`range_end` and `--prefix` are mutually exclusive")
    key, *ends = as_bytes(args)
    end = ends[0] if ends else b""
    return rpc.WatchCreateRequest(
        key=(key or b"\0") if prefix else key,
        range_end=prefix_end(key) if prefix else end,
        start_revision=rev,
        prev_kv=prev_kv,
        progress_notify=progress_notify,
    )


@command(
    "watch",
    "[options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
    switch("interactive", "Read `watch` and `progress` commands from standard input.", short="i"),
    switch("prefix", "Watch all keys with the given prefix."),
    switch("prev-kv", "Also print the previous value of each key."),
    switch("progress-notify", "Request periodic progress notifications."),
    flag("rev", INT, 0, "Revision to start watching from."),
    keep_separator=True,
)
def watch(session: Session, args: tuple[str, ...], interactive: bool, **given: Any) -> None:
    """Watch a key or a range, and print each event or run a program for it.

    The program gets ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE
    in its environment. ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END can replace the arguments.
    """
    if interactive:
        _converse(session)
    named, execute = _parted(args)
    _follow(session, Watcher(session.client, create_request(named, **given)), execute)


def _parted(args: tuple[str, ...]) -> tuple[list[str], list[str]]:
    """Splits the arguments at `--` into the keys to watch and the program to run."""
    named, execute = list(args), []
    if "--" in args:
        place = named.index("--")
        named, execute = named[:place], named[place + 1 :]
        if not execute:
            raise bad_arguments(f"{_BAD_NUMBER} (found separator --, but no commands)")
    key = os.environ.get(WATCH_KEY, "")
    if key:
        if named:
            raise bad_arguments(f"{_BAD_NUMBER} (found conflicting environment key)")
        end = os.environ.get(WATCH_RANGE_END, "")
        named = [key, end] if end else [key]
    return named, execute


def _follow(session: Session, watcher: Watcher, execute: list[str]) -> None:
    """Prints the events and runs the program for each. Raises `CommandError` if the server cancels
    the watch.
    """
    for answer in watcher:
        if answer.canceled:
            click.echo(f"watch was canceled ({canceled_by(answer)})", err=True)
        session.printer.watched(answer)
        if answer.canceled:
            raise Exit("watch is canceled by the server", Code.INTERRUPTED)
        if execute:
            for event in answer.events:
                _execute(execute, answer.header.revision, event)


def canceled_by(answer: rpc.WatchResponse) -> str:
    """Returns why the server canceled a watch, with etcdctl's default if the response has no
    reason.
    """
    if answer.compact_revision:
        return "etcdserver: mvcc: required revision has been compacted"
    return answer.cancel_reason or "etcdserver: mvcc: required revision is a future revision"


def _execute(args: list[str], revision: int, event: kv.Event) -> None:
    """Runs the program for one event. Raises `CommandError` if it fails."""
    variables = {
        "ETCD_WATCH_REVISION": str(revision),
        "ETCD_WATCH_EVENT_TYPE": quote(kv.Event.EventType.Name(event.type)),
        "ETCD_WATCH_KEY": quote(event.kv.key),
        "ETCD_WATCH_VALUE": quote(event.kv.value),
    }
    sys.stdout.flush()
    try:
        code = subprocess.run(args, env={**os.environ, **variables}, check=False).returncode
        reason = f"exit status {code}" if code else ""
    except OSError as error:
        reason = f'exec: "{args[0]}": {(error.strerror or "").lower()}'
    if reason:
        shown = " ".join(map(quote, args))
        click.echo(f"command [{shown}] error ({reason})", err=True)
        raise Exit


def _converse(session: Session) -> None:
    """Runs `watch` and `progress` commands from stdin. Raises `CommandError` at the end of input,
    as etcdctl does.
    """
    _ = session.client
    watchers: list[Watcher] = []

    over = threading.Event()

    def follow(watcher: Watcher) -> None:
        try:
            _follow(session, watcher, [])
        except (Failure, Exit) as error:
            if not over.is_set():
                click.echo(f"Error: {error}", err=True)

    for text in iter(sys.stdin.readline, ""):
        args = split(text)
        if args == ["progress"]:
            for each in watchers:
                each.ask_progress()
        elif not args:
            click.echo("Invalid command:  (watch and progress supported)", err=True)
        elif args[0] != "watch":
            click.echo(f"Invalid command {text.strip()} (only support watch)", err=True)
        elif len(args) == 1:
            reason = "command type or key is not provided"
            click.echo(f"Invalid command {text.strip()} ({reason})", err=True)
        else:
            try:
                own = watch.parse_arguments(args[1:])
                own.pop("interactive")
                watcher = Watcher(session.client, create_request(own.pop("args"), **own))
            except Exit as error:
                reason = error.message
                click.echo(f"Invalid command {text.strip()} ({reason})", err=True)
                continue
            watchers.append(watcher)
            threading.Thread(target=follow, args=(watcher,), daemon=True).start()
    over.set()
    raise Exit("error reading watch request line: EOF", Code.INVALID_INPUT)
