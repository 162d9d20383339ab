"""The `rusd ctl restore` command, which reverts keys to their values at a past revision or time, or
in a snapshot file.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import lru_cache
from itertools import chain
from typing import Any, Final

import click

from rusd.cli.ctl.base import command
from rusd.cli.ctl.errors import CommandError, CtlRequestError, bad_arguments_error
from rusd.cli.ctl.flags import SOURCE, TIME_SPEC_HELP, flag, switch
from rusd.cli.ctl.historical_get import ARCHIVE_QUERY_TIMEOUT_S, LAST_DELETION_METHOD
from rusd.cli.ctl.insight import before_and_after, fetch_diff, prefix_argument
from rusd.cli.ctl.keys.comparison import KeyChange, compare
from rusd.cli.ctl.keys.key_table import KeyTable
from rusd.cli.ctl.keys.locks import is_lock_key
from rusd.cli.ctl.keys.plan import Plan, PlanRule, format_key_count
from rusd.cli.ctl.keys.progress import Progress
from rusd.cli.ctl.keys.snapshot_flags import SNAPSHOT_FLAGS, snapshot_source
from rusd.cli.ctl.keys.sources import cluster_keys
from rusd.cli.ctl.keys.writer import PLAN_FLAGS, PlanOptions, carry_out
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.time_spec import parse_time_spec
from rusd.client.methods import TIME_TO_LIVE
from rusd.pb import insight_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.ranges import KeyRange, key_range, prefix_range

_MAX_CACHED_LEASES: Final = 100_000


@command(
    "restore",
    "[options] [prefix]",
    flag("at", SOURCE, "", f"The point to restore: {TIME_SPEC_HELP}."),
    *SNAPSHOT_FLAGS,
    switch("deleted", "Restore only deleted keys, and keep later changes to the others."),
    switch("drop-leases", "Restore keys whose leases have ended too, as permanent keys."),
    switch("exact", "Restore only the key with this name, not the keys that begin with it."),
    *PLAN_FLAGS,
)
def restore(
    session: CommandSession,
    args: tuple[str, ...],
    at: str,
    snapshot: str,
    skip_hash_check: bool,
    deleted: bool,
    drop_leases: bool,
    exact: bool,
    **plan_flags: Any,
) -> None:
    """Restore the keys under a prefix to their values at a past point, or in a snapshot.

    It lists the keys, and prompts for confirmation. It stops instead of overwriting a key that
    changes in the meantime. Each transaction writes up to --max-txn-ops keys.

    With only --deleted, the point is just before the last deletion of a key that had no lease.
    """
    if not (at or snapshot or deleted):
        raise bad_arguments_error(f"restore command needs --snapshot, or --at: {TIME_SPEC_HELP}")
    prefix = prefix_argument(args)
    if exact and not prefix:
        raise bad_arguments_error("restore --exact needs a key")
    keys = key_range(prefix) if exact else prefix_range(prefix)
    point = parse_time_spec(at) if at else pb.HistoryPoint()
    source = snapshot_source(snapshot, skip_hash_check)
    client = session.client
    if not (at or snapshot):
        point.revision = _before_last_deletion(session, keys)
    with ExitStack() as stack:
        if source or exact:
            past = (
                stack.enter_context(source.keys(keys, point))
                if source
                else cluster_keys(client, keys, point)
            )
            revision = past.revision
            changes = compare(cluster_keys(client, keys).kvs, past.kvs)
        else:
            revision, changes = _changes_since(session, prefix, point)
        if deleted:
            changes = (each for each in changes if each[0] is None)
        plan = Plan(stack.enter_context(KeyTable()), changes, _lease_rule(session, drop_leases))
        what = f"{format_key_count(plan.write_count)} as of revision {revision}"
        carry_out(session, plan, PlanOptions(**plan_flags), f"Restore {what}?")
    click.echo(
        f"restored {what}" if plan.write_count else f"nothing to restore from revision {revision}"
    )


def _before_last_deletion(session: CommandSession, keys: KeyRange) -> int:
    """Returns the last readable revision before the last deletion in a range."""
    # Permissions are checked on the request's range, so request a single key as such.
    end = b"" if keys.end == keys.start + b"\0" else keys.range_end
    request = pb.LastDeletionRequest(key=keys.start, range_end=end)
    try:
        response = session.client.call(LAST_DELETION_METHOD, request, ARCHIVE_QUERY_TIMEOUT_S)
    except CtlRequestError as error:
        if error.code != "UNIMPLEMENTED":
            raise
        raise CommandError("this member cannot search for a deletion: give --at") from None
    if not response.revision_before:
        raise CommandError(
            "neither the history nor this member's local backups have a deletion of such a key "
            "without a lease: give --at, or --snapshot"
        )
    if response.is_in_gap:
        click.echo(
            "Caution: the deletion itself was compacted before a backup had it. These are the keys "
            f"of the last backup before it, at revision {response.revision_before}, and later "
            "changes to them are lost.",
            err=True,
        )
    return response.revision_before


def _changes_since(
    session: CommandSession, prefix: bytes, point: pb.HistoryPoint
) -> tuple[int, Iterator[KeyChange]]:
    """Returns the revision at `point`, and the changes that lead back to it. A member compares the
    two revisions itself, so the keys that are the same are not transferred.
    """
    pages = fetch_diff(session.client, prefix, pb.HistoryPoint(), point)
    first = next(pages)

    def changes() -> Iterator[KeyChange]:
        progress = Progress("reading the differences")
        for page in chain([first], pages):
            yield from map(before_and_after, page.changes)
            if page.more:
                progress.advance(len(page.changes))

    return first.after_revision, changes()


def _lease_rule(session: CommandSession, drop_leases: bool) -> PlanRule:
    """Returns the rule that keeps a restore from reviving what has ended."""

    # Look up each lease separately. Listing all leases would need permission to read the keys of
    # other users.
    @lru_cache(_MAX_CACHED_LEASES)
    def has_ended(lease: int) -> bool:
        return not session.call(TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=lease)).grantedTTL

    def rule(current: KeyValue | None, past: KeyValue | None) -> str | None:
        # Safety: the owner of a released lock never deletes its key again, even if its lease is
        # still alive. Deleting the key of a held lock would let a second owner in.
        if is_lock_key(current) or is_lock_key(past):
            return "it belongs to a lock or an election"
        if past is not None and past.lease and has_ended(past.lease):
            # Safety: without its lease the key would never expire.
            if not drop_leases:
                return "its lease has ended"
            past.lease = 0
        return None

    return rule
