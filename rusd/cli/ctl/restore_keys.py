"""The `restore` command, which reverts the keys under a prefix to a past point."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import click

from rusd.cli.ctl.base import command
from rusd.cli.ctl.diff_format import change, name
from rusd.cli.ctl.errors import Exit, bad_arguments
from rusd.cli.ctl.flags import MOMENT, TEXT, UINT, flag, switch
from rusd.cli.ctl.insight import changes, key_of, only_prefix, sides
from rusd.cli.ctl.session import Session
from rusd.cli.ctl.time_spec import moment
from rusd.client.methods import LEASES, TXN
from rusd.pb import insight_pb2 as pb
from rusd.pb import rpc_pb2 as rpc

_OPERATIONS: Final = 128
"""The server's default for --max-txn-ops."""
_BYTES: Final = 1 << 20
"""The approximate size limit of a transaction. The server's --max-request-bytes is 1.5 MiB by
default.
"""
_MOST: Final = 100_000
_SHOWN: Final = 50


class Step(NamedTuple):
    """The write that restores one key, the comparison that guards it against concurrent changes,
    and its size in bytes.
    """

    guard: rpc.Compare
    operation: rpc.RequestOp
    size: int


@command(
    "restore",
    "[options] [prefix]",
    flag("at", TEXT, "", f"The point to restore: {MOMENT}."),
    switch("deleted", "Restore only deleted keys, and keep later changes to the others."),
    flag("max-txn-ops", UINT, _OPERATIONS, "Maximum number of writes in a transaction."),
    switch("yes", "Do not prompt for confirmation."),
)
def restore(
    session: Session,
    args: tuple[str, ...],
    at: str,
    deleted: bool,
    max_txn_ops: int,
    yes: bool,
) -> None:
    """Restore the keys under a prefix to their values at a past point.

    It lists the keys, and prompts for confirmation. It stops instead of overwriting a key that
    changes in the meantime. Each transaction writes up to --max-txn-ops keys.
    """
    if not at:
        raise bad_arguments(f"restore command needs --at: {MOMENT}")
    client, prefix, found = session.client, only_prefix(args), list[pb.Change]()
    revision = 0
    for answer in changes(client, prefix, pb.Moment(), moment(at)):
        revision = answer.after_revision
        found += [each for each in answer.changes if not (deleted and each.HasField("before"))]
        if len(found) > _MOST:
            raise Exit(f"more than {_MOST} keys differ: restore longer prefixes one by one")
    leases = {each.ID for each in session.call(LEASES, rpc.LeaseLeasesRequest()).leases}
    lost = 0
    for each in found:
        if each.after.lease not in (0, *leases):
            each.after.lease = 0
            lost += 1
    found = [each for each in found if _differs(each)]
    if not found:
        click.echo(f"nothing differs from revision {revision}")
        return
    steps = [_step(each) for each in found]
    groups = list(_grouped(steps, max(1, max_txn_ops)))
    for each in found[:_SHOWN]:
        click.echo(f"{_DONE[change(*sides(each))]:8} {name(key_of(each))}")
    if len(found) > _SHOWN:
        click.echo(f"... and {len(found) - _SHOWN} more: see `diff --from {revision}`")
    if lost:
        click.echo(f"the leases of {_keys(lost)} no longer exist: restoring without a lease")
    together = "one transaction" if len(groups) == 1 else f"{len(groups)} transactions"
    if not yes:
        text = f"Restore {_keys(len(found))} as of revision {revision}, in {together}?"
        click.confirm(text, abort=True)
    done = 0
    for group in groups:
        request = rpc.TxnRequest(
            compare=[each.guard for each in group], success=[each.operation for each in group]
        )
        if not session.call(TXN, request).succeeded:
            raise Exit(
                f"a key has changed meanwhile: restored {done} of {_keys(len(found))}; "
                "the command can be repeated"
            )
        done += len(group)
    click.echo(f"restored {_keys(done)} as of revision {revision}")


def _keys(number: int) -> str:
    return "1 key" if number == 1 else f"{number} keys"


_DONE: Final = {"added": "add", "changed": "change", "deleted": "delete"}


def _differs(each: pb.Change) -> bool:
    before, after = sides(each)
    if before is None or after is None:
        return True
    return (before.value, before.lease) != (after.value, after.lease)


def _step(each: pb.Change) -> Step:
    """Returns the guarded write that changes a key from `before`, its current state, to `after`."""
    key = key_of(each)
    guard = rpc.Compare(
        key=key,
        target=rpc.Compare.MOD,
        result=rpc.Compare.EQUAL,
        mod_revision=each.before.mod_revision,  # 0 if the key does not exist
    )
    if not each.HasField("after"):
        delete = rpc.DeleteRangeRequest(key=key)
        return Step(guard, rpc.RequestOp(request_delete_range=delete), len(key))
    put = rpc.PutRequest(key=key, value=each.after.value, lease=each.after.lease)
    return Step(guard, rpc.RequestOp(request_put=put), len(key) + len(put.value))


def _grouped(steps: Sequence[Step], most: int) -> Iterator[list[Step]]:
    """Splits the writes into transactions of at most `max_ops` operations and about
    `_MAX_TXN_BYTES`.
    """
    group: list[Step] = []
    size = 0
    for each in steps:
        if group and (len(group) == most or size + each.size > _BYTES):
            yield group
            group, size = [], 0
        group.append(each)
        size += each.size
    yield group
