"""The `watch` command, which prints events as they arrive, or runs a program for each."""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.base import as_bytes, command
from rusd.cli.ctl.errors import CommandError, CtlRequestError, ExitCode, bad_arguments_error
from rusd.cli.ctl.flags import INT, flag, switch
from rusd.cli.ctl.global_flags import WATCH_KEY_VARIABLE, WATCH_RANGE_END_VARIABLE
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.txn import split_quoted
from rusd.client.errors import ClientError
from rusd.client.runtime import run
from rusd.client.watch_stream import Subscription, WatchMultiplexer
from rusd.config.go_literals import quote
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

_BAD_ARGUMENT_COUNT_ERROR: Final = "bad number of arguments"


class CtlWatch:
    """A watch that yields raw WatchResponse messages.

    It has its own stream, so it receives only the progress notifications that it requested.
    """

    def __init__(self, client: CtlClient, create: rpc.WatchCreateRequest) -> None:
        """Prepares a watch for the request `create`, which is sent when iteration starts."""
        self._client = client
        self._create_request = create
        self._stream = WatchMultiplexer(client.transport)
        self._subscription: Subscription | None = None

    def __iter__(self) -> Iterator[rpc.WatchResponse]:
        """Starts the watch, and yields each WatchResponse. If the server cancels the watch, that
        response is yielded last. Raises `CtlRequestError`.
        """
        with self._client.translate_errors():
            subscription = self._subscription = run(self._stream.subscribe(self._create_request))
            try:
                while (response := run(self._stream.take(subscription, None))) is not None:
                    yield response
            except ClientError:
                if subscription.cancellation is None:
                    raise
                yield subscription.cancellation
            finally:
                self._stream.unsubscribe(subscription)

    def request_progress(self) -> None:
        """Requests a progress notification, which the iterator yields like any other watch
        response.
        """
        if self._subscription is not None:
            self._stream.request_progress(self._subscription)


def build_watch_request(
    args: Sequence[str], *, prefix: bool, prev_kv: bool, progress_notify: bool, rev: int
) -> rpc.WatchCreateRequest:
    """Builds the request for the arguments and flags of `watch`. Raises `CommandError`."""
    if not 1 <= len(args) <= 2:
        raise bad_arguments_error(_BAD_ARGUMENT_COUNT_ERROR)
    if prefix and len(args) > 1:
        raise bad_arguments_error("`range_end` and `--prefix` are mutually exclusive")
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
def watch(session: CommandSession, args: tuple[str, ...], interactive: bool, **flags: Any) -> None:
    """Watch a key or a range, and print each event or run a program for it.

    The program gets ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE
    in its environment. ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END can replace the arguments.
    """
    if interactive:
        _run_interactive(session)
    keys, program = _split_keys_and_program(args)
    _print_events(session, CtlWatch(session.client, build_watch_request(keys, **flags)), program)


def _split_keys_and_program(args: tuple[str, ...]) -> tuple[list[str], list[str]]:
    """Splits the arguments at `--` into the keys to watch and the program to run."""
    keys = list(args)
    program = []
    if "--" in args:
        index = keys.index("--")
        keys, program = keys[:index], keys[index + 1 :]
        if not program:
            raise bad_arguments_error(
                f"{_BAD_ARGUMENT_COUNT_ERROR} (found separator --, but no commands)"
            )
    key = os.environ.get(WATCH_KEY_VARIABLE, "")
    if key:
        if keys:
            raise bad_arguments_error(
                f"{_BAD_ARGUMENT_COUNT_ERROR} (found conflicting environment key)"
            )
        end = os.environ.get(WATCH_RANGE_END_VARIABLE, "")
        keys = [key, end] if end else [key]
    return keys, program


def _print_events(session: CommandSession, watcher: CtlWatch, program: list[str]) -> None:
    """Prints the events and runs the program for each. Raises `CommandError` if the server cancels
    the watch.
    """
    for response in watcher:
        if response.canceled:
            click.echo(f"watch was canceled ({cancel_reason(response)})", err=True)
        session.printer.print_watch_response(response)
        if response.canceled:
            raise CommandError("watch is canceled by the server", ExitCode.INTERRUPTED)
        if program:
            for event in response.events:
                _run_program(program, response.header.revision, event)


def cancel_reason(response: rpc.WatchResponse) -> str:
    """Returns why the server canceled a watch, with etcdctl's default if the response has no
    reason.
    """
    if response.compact_revision:
        return "etcdserver: mvcc: required revision has been compacted"
    return response.cancel_reason or "etcdserver: mvcc: required revision is a future revision"


def _run_program(args: list[str], revision: int, event: kv.Event) -> None:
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
        quoted = " ".join(map(quote, args))
        click.echo(f"command [{quoted}] error ({reason})", err=True)
        raise CommandError


def _run_interactive(session: CommandSession) -> None:
    """Runs `watch` and `progress` commands from stdin. Raises `CommandError` at the end of input,
    as etcdctl does.
    """
    _ = session.client
    watchers: list[CtlWatch] = []

    input_ended = threading.Event()

    def follow(watcher: CtlWatch) -> None:
        try:
            _print_events(session, watcher, [])
        except (CtlRequestError, CommandError) as error:
            if not input_ended.is_set():
                click.echo(f"Error: {error}", err=True)

    for text in iter(sys.stdin.readline, ""):
        args = split_quoted(text)
        if args == ["progress"]:
            for each in watchers:
                each.request_progress()
        elif not args:
            click.echo("Invalid command:  (watch and progress supported)", err=True)
        elif args[0] != "watch":
            click.echo(f"Invalid command {text.strip()} (only support watch)", err=True)
        elif len(args) == 1:
            reason = "command type or key is not provided"
            click.echo(f"Invalid command {text.strip()} ({reason})", err=True)
        else:
            try:
                arguments = watch.parse_arguments(args[1:])
                arguments.pop("interactive")
                watcher = CtlWatch(
                    session.client, build_watch_request(arguments.pop("args"), **arguments)
                )
            except CommandError as error:
                reason = error.message
                click.echo(f"Invalid command {text.strip()} ({reason})", err=True)
                continue
            watchers.append(watcher)
            threading.Thread(target=follow, args=(watcher,), daemon=True).start()
    input_ended.set()
    raise CommandError("error reading watch request line: EOF", ExitCode.INVALID_INPUT)
