"""The `watch` command, which prints events as they arrive, or runs a program for each."""

import os
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.base import as_bytes, command
from rusd.cli.ctl.errors import CommandError, CtlRequestError, ExitCode, bad_arguments_error
from rusd.cli.ctl.flags import INT, flag, switch
from rusd.cli.ctl.global_flags import FOREVER_S, WATCH_KEY_VARIABLE, WATCH_RANGE_END_VARIABLE
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.txn import split_quoted
from rusd.cli.process import run_program
from rusd.client.errors import ClientError
from rusd.client.runtime import run
from rusd.client.watch_stream import WatchMultiplexer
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
        """Starts a watch, and waits without a timeout until a member has confirmed or rejected it.
        Raises `CtlRequestError`.
        """
        self._client = client
        self._stream = WatchMultiplexer(client.transport)
        with client.translate_errors():
            self._subscription = run(self._stream.subscribe(create, FOREVER_S))

    def __iter__(self) -> Iterator[rpc.WatchResponse]:
        """Yields each WatchResponse. If the server cancels the watch, that response is yielded
        last. Raises `CtlRequestError`.
        """
        subscription = self._subscription
        with self._client.translate_errors():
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
        self._stream.request_progress(self._subscription)


def build_watch_request(
    args: Sequence[str], *, prefix: bool, prev_kv: bool, progress_notify: bool, rev: int
) -> rpc.WatchCreateRequest:
    """Builds the request for the arguments and flags of `watch`. Raises `CommandError`."""
    if not args:
        raise bad_arguments_error(_BAD_ARGUMENT_COUNT_ERROR)
    if prefix and len(args) == 2:
        raise bad_arguments_error("`range_end` and `--prefix` are mutually exclusive")
    key, *ends = as_bytes(args)
    # etcdctl uses a range end only if exactly one follows the key, and ignores two or more.
    end = ends[0] if len(ends) == 1 else b""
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
    if (end := os.environ.get(WATCH_RANGE_END_VARIABLE)) and not os.environ.get(WATCH_KEY_VARIABLE):
        raise bad_arguments_error(
            f"{WATCH_KEY_VARIABLE} is empty but got {WATCH_RANGE_END_VARIABLE}={quote(end)}"
        )
    if interactive:
        _run_interactive(session)
    keys, program = _split_keys_and_program(args)
    request = build_watch_request(keys, **flags)
    _print_events(session, CtlWatch(session.client, request), program)
    raise CommandError("watch is canceled by the server", ExitCode.INTERRUPTED)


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
    """Prints the events and runs the program for each, until the server cancels the watch."""
    for response in watcher:
        if response.canceled:
            click.echo(f"watch was canceled ({cancel_reason(response)})", err=True)
        elif not response.events:
            click.echo(f"progress notify: {response.header.revision}")
        session.printer.print_watch_response(response)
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
    if failure := run_program(args, variables):
        click.echo(f"command [{' '.join(map(quote, args))}] error ({failure.reason})", err=True)
        raise CommandError


def _run_interactive(session: CommandSession) -> None:
    """Runs `watch` and `progress` commands from stdin. Raises `CommandError` at the end of input,
    as etcdctl does.
    """
    _ = session.client
    watchers: list[CtlWatch] = []
    input_ended = threading.Event()

    def follow(watcher: CtlWatch, program: list[str]) -> None:
        """Prints one watch's events on a background thread, and exits the process on a failure.

        It uses `os._exit`, because the main thread is blocked reading stdin.
        """
        try:
            _print_events(session, watcher, program)
        except BrokenPipeError:
            os._exit(128 + signal.SIGPIPE)
        except (CtlRequestError, CommandError) as error:
            if not input_ended.is_set():
                CommandError(str(error)).show()
                os._exit(ExitCode.ERROR)

    for line in iter(sys.stdin.buffer.readline, b""):
        text = os.fsdecode(line)
        args = split_quoted(text)
        if args[:1] == ["progress"]:
            for each in watchers:
                each.request_progress()
        elif not args:
            click.echo("Invalid command:  (watch and progress supported)", err=True)
        elif args[0] != "watch":
            click.echo(f"Invalid command {text.strip()} (only support watch)", err=True)
        elif len(args) == 1 and not os.environ.get(WATCH_KEY_VARIABLE):
            reason = "command type or key is not provided"
            click.echo(f"Invalid command {text.strip()} ({reason})", err=True)
        else:
            try:
                flags = watch.parse_arguments(args[1:])
            except CommandError as error:
                raise bad_arguments_error(error.message) from None
            del flags["interactive"]
            keys, program = _split_keys_and_program(flags.pop("args"))
            try:
                request = build_watch_request(keys, **flags)
            except CommandError as error:
                click.echo(f"Invalid command {text.strip()} ({error.message})", err=True)
                continue
            watchers.append(CtlWatch(session.client, request))
            threading.Thread(target=follow, args=(watchers[-1], program), daemon=True).start()
    input_ended.set()
    raise CommandError("error reading watch request line: EOF", ExitCode.INVALID_INPUT)
