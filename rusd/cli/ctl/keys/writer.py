"""Shows a plan, asks for confirmation, and writes it in guarded transactions."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple

import click

from rusd.cli.ctl.errors import CommandError, CtlRequestError
from rusd.cli.ctl.flags import UINT, flag, switch
from rusd.cli.ctl.keys.comparison import KeyChange, key_of
from rusd.cli.ctl.keys.plan import Action, Plan, action_of, format_key_count
from rusd.cli.ctl.keys.progress import Progress
from rusd.cli.ctl.session import CommandSession
from rusd.cli.process import dying_of_signals
from rusd.client.errors import TOO_MANY_OPERATIONS
from rusd.client.methods import TXN
from rusd.config.go_literals import format_name
from rusd.pb import rpc_pb2 as rpc

_DEFAULT_MAX_TXN_OPS: Final = 128
"""The server's default for --max-txn-ops."""
_MAX_TXN_BYTES: Final = 1 << 20
"""The approximate size limit of a transaction. The server's --max-request-bytes is 1.5 MiB by
default.
"""
_WRITE_OVERHEAD_BYTES: Final = 40
_DIFFERS_EXIT_CODE: Final = 7
"""The exit status of a dry run that found something to write. No error has this status."""
PLAN_FLAGS: Final = (
    switch("diff", "Also show how the values change."),
    switch(
        "dry-run",
        f"Only list the keys, all of them; exit with {_DIFFERS_EXIT_CODE} if any would be written.",
    ),
    flag("max-txn-ops", UINT, _DEFAULT_MAX_TXN_OPS, "Maximum number of writes in a transaction."),
    switch("yes", "Do not prompt for confirmation."),
)


class PlanOptions(NamedTuple):
    """The values of `PLAN_FLAGS`."""

    diff: bool
    dry_run: bool
    max_txn_ops: int
    yes: bool


class _Batch(NamedTuple):
    request: rpc.TxnRequest
    actions: list[Action]


def carry_out(session: CommandSession, plan: Plan, options: PlanOptions, question: str) -> None:
    """Shows a plan, asks `question`, and writes it. Raises `CommandError` unless all was written,
    or nothing had to be.
    """
    plan.show(every_key=options.dry_run, values=options.diff)
    if not plan.write_count:
        return
    if options.dry_run:
        raise CommandError(code=_DIFFERS_EXIT_CODE)
    writer = _GuardedWriter(session, plan, max(1, options.max_txn_ops))
    if not options.yes:
        session.confirm(question)
        writer.check_guards()
    with dying_of_signals(deferred=True) as unwind_if_signalled:
        writer.write(unwind_if_signalled)


class _GuardedWriter:
    """Writes a plan in key order, each key only if it has not changed since it was read."""

    def __init__(self, session: CommandSession, plan: Plan, max_ops: int) -> None:
        self._session = session
        self._plan = plan
        self._max_ops = max_ops
        self._written = Counter[Action]()
        self._last_key = b""
        self._is_uncertain = False

    def check_guards(self) -> None:
        """Fails if any key has changed. A prompt can stay open for long, and a plan of several
        transactions would otherwise find that out only when it is partly written.
        """
        progress = Progress("checking", self._plan.write_count)
        for request, actions in _batches(self._plan.writes(), self._max_ops):
            request.ClearField("success")
            if not self._session.call(TXN, request).succeeded:
                raise self._changed_error()
            progress.advance(len(actions))

    def write(self, unwind_if_signalled: Callable[[], None]) -> None:
        """Writes the plan. However it ends early, it says what has been written."""
        try:
            self._send_batches(unwind_if_signalled)
        except CtlRequestError as error:
            remedy = ""
            if error.is_rejection:
                self._is_uncertain = False
                is_too_long = error.text == TOO_MANY_OPERATIONS
                remedy = "lower --max-txn-ops, and " if is_too_long else "remove the cause, and "
            raise CommandError(f"{error.text}\n{self._report(remedy)}") from None
        except CommandError:
            raise
        except BaseException:
            click.echo(f"interrupted: {self._report()}", err=True)
            raise

    def _send_batches(self, unwind_if_signalled: Callable[[], None]) -> None:
        progress = Progress("writing", self._plan.write_count)
        try:
            # One transaction is on its way while the next is built. Leaving the block waits for it,
            # also after a signal, so that the report is exact.
            with ThreadPoolExecutor(1) as thread:
                sending: Future[int] | None = None
                for batch in _batches(self._plan.writes(), self._max_ops):
                    if sending is not None:
                        progress.advance(sending.result())
                    unwind_if_signalled()
                    sending = thread.submit(self._send, batch)
                if sending is not None:
                    sending.result()
        finally:
            # A signal replaces the last transaction's error, because the process dies before an
            # error is printed.
            unwind_if_signalled()

    def _send(self, batch: _Batch) -> int:
        # A transaction that fails, for example with a timeout, may still be applied.
        self._is_uncertain = True
        is_applied = self._session.call(TXN, batch.request).succeeded
        self._is_uncertain = False
        if not is_applied:
            raise self._changed_error()
        self._written.update(batch.actions)
        self._last_key = batch.request.compare[-1].key
        return len(batch.actions)

    def _changed_error(self) -> CommandError:
        return CommandError(f"a key has changed meanwhile: {self._report()}")

    def _report(self, remedy: str = "") -> str:
        written = self._written
        text = (
            f"wrote {'at least ' if self._is_uncertain else ''}{written.total()} of "
            f"{format_key_count(self._plan.write_count)}"
        )
        if written:
            text += (
                f" ({written[Action.ADD]} added, {written[Action.CHANGE]} changed, "
                f"{written[Action.DELETE]} deleted), in key order up to "
                f"{format_name(self._last_key)}"
            )
        return f"{text}; {remedy}repeat the command to finish"


def _batches(changes: Iterable[KeyChange], max_ops: int) -> Iterator[_Batch]:
    """Groups writes into transactions of at most `max_ops` operations and about
    `_MAX_TXN_BYTES`.
    """
    request = rpc.TxnRequest()
    actions: list[Action] = []
    size = 0
    for current, wanted in changes:
        key = key_of(current, wanted)
        value = b"" if wanted is None else wanted.value
        write_bytes = 2 * len(key) + len(value) + _WRITE_OVERHEAD_BYTES
        if actions and (len(actions) == max_ops or size + write_bytes > _MAX_TXN_BYTES):
            yield _Batch(request, actions)
            request = rpc.TxnRequest()
            actions = []
            size = 0
        size += write_bytes
        actions.append(action_of(current, wanted))
        # Safety: write only if the key has not changed since it was read. A mod revision of 0
        # requires that the key is still absent.
        revision = 0 if current is None else current.mod_revision
        request.compare.add(key=key, target=rpc.Compare.MOD, mod_revision=revision)
        operation = request.success.add()
        if wanted is None:
            operation.request_delete_range.key = key
        else:
            put = operation.request_put
            put.key = key
            put.value = value
            put.lease = wanted.lease
    if actions:
        yield _Batch(request, actions)
