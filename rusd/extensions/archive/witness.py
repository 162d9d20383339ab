"""Finds proof in the archive that the cluster had changes that its members have lost.

Raft cannot notice that all disks were lost or rolled back together, but the archive outlives them.

* Members without data do not bootstrap a cluster beside an archive with data (`BootstrapWitness`).
* `rusd config set` does not give such an archive to an empty cluster (`check_new_url`).
* A new leader compares the archive with its own log (`check_for_lost_history`). It commits what it
  finds, so that all members stop serving, and a restart does not forget it.

A copy of the members' disks may also have written changes that the cluster lacks. That must not
stop the original. So once a member has seen the archive agree with its cluster, it counts only the
changes that one of its own leaders wrote, as after the rollback of a running virtual machine.
"""

import asyncio
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

from rusd.extensions.archive.catalog import Catalog, StoredTimeline, fetch_segments
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.context import ArchiveContext, StoreClient, StoreOpener
from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.layout import list_segments
from rusd.extensions.archive.objectstore.interface import MissingRootError, ObjectStore, StoreError
from rusd.extensions.archive.writer import matches_applied_log
from rusd.maintenance.setting_table import ARCHIVE_URL
from rusd.node.environment import Environment
from rusd.pb import archive_pb2 as pb
from rusd.pb.settings_pb2 import Setting
from rusd.runtime.log import Logger
from rusd.runtime.shell import quote_word
from rusd.statemachine.archive import TIMELINE_ROW, ArchiveUpdate

_RECHECK_INTERVAL_S: Final = 5.0
_URL_CHECK_TIMEOUT_S: Final = 2.0
"""How long `rusd config set` waits for the store. The command's own timeout is 5 s."""
_OTHER_CLUSTER_REASON: Final = (
    "this cluster is empty, and the archive has another cluster's data. Choose another URL. To"
    " continue with that data instead, create the cluster with `rusd init --from URL`, or with"
    " `rusd archive restore`"
)
_HAS_DATA_REASON: Final = (
    "not bootstrapping an empty cluster, because its archive has data. Mount the members' volumes,"
    " or run `rusd archive restore` with each member's --name, --data-dir, --initial-cluster and"
    " --initial-advertise-peer-urls. To start afresh, choose another --archive-url, or destroy the"
    " backups with `rusd archive delete`. The member's log has both commands"
)
_UNREADABLE_REASON: Final = (
    "not bootstrapping an empty cluster before its archive can be read, because that may have the"
    " cluster's data. The member's log has the error. To start without it, remove --archive-url"
)


class BootstrapWitness:
    """Decides whether a new cluster may start beside the archive at `url`.

    Anyone may ask a waiting member for its reason, so only the log has the URL and the store's
    errors.
    """

    def __init__(self, url: str, open_store: StoreOpener, log: Logger) -> None:
        self._url = url
        self._open_store = open_store
        self._log = log
        self._reason = ""
        self._details: dict[str, str] = {}
        self._checked_at = -inf

    async def reason_to_wait(self, environment: Environment) -> str:
        """Returns why the cluster must not be bootstrapped now; empty if it may."""
        if not self._reason or environment.now() >= self._checked_at + _RECHECK_INTERVAL_S:
            reason, details = await self._check(environment)
            if reason and details != self._details:
                self._log.error("the archive keeps an empty cluster from starting", **details)
            self._reason = reason
            self._details = details
            self._checked_at = environment.now()
        return self._reason

    async def _check(self, environment: Environment) -> tuple[str, dict[str, str]]:
        threads = environment.create_executor(1, "archive-check")
        try:
            found = await asyncio.get_running_loop().run_in_executor(
                threads, _find_data_at, self._open_store, self._url
            )
        except (ArchiveError, StoreError) as error:
            return _UNREADABLE_REASON, {"error": str(error)}
        finally:
            threads.shutdown(wait=False)
        if found is None:
            return "", {}
        arguments = f"{quote_word(self._url)} --timeline {found.name}"
        return _HAS_DATA_REASON, {
            "restore": f"rusd archive restore {arguments}",
            "destroy": f"rusd archive delete {arguments} --force",
        }


async def check_new_url(context: ArchiveContext, url: str) -> None:
    """Raises ValueError if the cluster is empty, and the archive at `url` has data.

    A store that this member cannot read passes, because the leader checks again before it writes.
    """
    if _is_empty(context) and not context.role.is_standby and url != context.settings.url:
        with suppress(ArchiveError, StoreError, TimeoutError):
            async with asyncio.timeout(_URL_CHECK_TIMEOUT_S):
                found = await context.run_in_thread(partial(_find_data_at, context.open_store, url))
            # Safety: a later restore would take the empty cluster's timeline for the newest data.
            if found is not None:
                raise ValueError(_OTHER_CLUSTER_REASON)


def _is_empty(context: ArchiveContext) -> bool:
    """Returns whether the cluster has never had a key or a timeline."""
    timeline = context.timeline
    return context.keyspace.revision == 1 and not (timeline.name or timeline.parent.name)


def _find_data_at(open_store: StoreOpener, url: str) -> StoredTimeline | None:
    """Calls `_newest_timeline_with_data` without creating the archive's directory."""
    may_create = False
    try:
        with closing(open_store(url, 0, may_create)) as store:
            return _newest_timeline_with_data(store)
    except MissingRootError:
        return None


def _newest_timeline_with_data(store: ObjectStore) -> StoredTimeline | None:
    """Returns the newest timeline that has keys, leases or users, or may have. It needs no key."""
    catalog = Catalog(store, replace(Keyring(), skips_authentication=True))
    for timeline in reversed(catalog.timelines.values()):
        header = timeline.header
        if header is None or header.end.revision > 1:
            return timeline
        if header.summary.leases or header.summary.auth_revision > 1:
            return timeline
    return None


async def check_for_lost_history(
    context: ArchiveContext,
    client: StoreClient,
    keyring: Keyring,
    last: pb.Header | None,
    *,
    has_agreed: bool,
) -> None:
    """Records a `LostHistory` if the archive proves one. Only the leader calls it.

    `last` is the last valid segment of the cluster's timeline. `has_agreed` is whether this member
    has seen the archive agree with its cluster since it started. Raises StoreError, ArchiveError
    and `UNCONFIRMED_READ_ERRORS`.
    """
    timeline = context.timeline
    incarnation = context.replica.raw.commit_position().incarnation
    if context.role.is_standby or (timeline.name and timeline.url != client.url):
        # A standby copies what it lacks from its source again. Another URL is another archive.
        return
    proof: pb.Header | None = None
    if timeline.incarnation == incarnation and last is not None:
        proof = await find_lost_change(context, client, keyring, last, has_agreed=has_agreed)
    if not has_agreed:
        successor = await client.run(partial(_find_successor, keyring, timeline, last, incarnation))
        proof = successor or proof
    if _is_empty(context) and (found := await client.run(_newest_timeline_with_data)) is not None:
        # A setting from `rusd config set` would have been lost together with the data, so it proves
        # no loss. The members must keep serving, or the operator could not correct it.
        if context.cluster_settings.describe(ARCHIVE_URL).origin == Setting.SET:
            raise ArchiveError(_OTHER_CLUSTER_REASON)
        # Members without --archive-url have bootstrapped this cluster.
        proof = found.header or pb.Header(timeline=found.name)
    # If the row has changed, a newer leader has written the objects that were read.
    if proof is not None and timeline == context.timeline:
        expected = context.replicated_state.values[TIMELINE_ROW]
        timeline.lost.CopyFrom(
            pb.LostHistory(
                url=client.url,
                incarnation=incarnation,
                timeline=proof.timeline,
                revision=proof.end.revision,
            )
        )
        await context.update_row(
            ArchiveUpdate(TIMELINE_ROW, expected, timeline.SerializeToString())
        )


async def find_lost_change(
    context: ArchiveContext,
    client: StoreClient,
    keyring: Keyring,
    last: pb.Header,
    *,
    has_agreed: bool,
) -> pb.Header | None:
    """Returns the newest segment with changes up to `last`, if this member's log lacks it.

    The member must have made a linearizable read since `last` was read.
    """
    if matches_applied_log(context, last.end):
        return None
    change = await client.run(partial(_last_change, keyring, last))
    if matches_applied_log(context, change.end):
        return None
    shared_index = min(change.end.index, context.keyspace.consistent_index.log_index)
    is_own_epoch = context.replica.raw.position_at(shared_index).epoch == change.end.epoch
    # Safety: the changes of a clone must not stop the cluster from which it was copied.
    return change if is_own_epoch or not has_agreed else None


def _last_change(keyring: Keyring, last: pb.Header, store: ObjectStore) -> pb.Header:
    """Returns the oldest segment after which, up to `last`, nothing has provably changed.

    Elections and restarts add log entries too, but their loss harms no client.
    """
    change = last
    for listed in sorted(list_segments(store, last.timeline), key=lambda each: -each.last):
        if listed.first >= change.sequence:
            continue
        for segment in reversed(fetch_segments(store, keyring, last.timeline, listed).segments):
            earlier = segment.header
            if earlier.sequence < change.sequence:
                if change.content.size or earlier.end != change.start or earlier.is_partial:
                    return change
                change = earlier
    return change


def _find_successor(
    keyring: Keyring,
    timeline: pb.Timeline,
    last: pb.Header | None,
    incarnation: bytes,
    store: ObjectStore,
) -> pb.Header | None:
    """Returns the end of a timeline that this cluster has started, but does not remember."""
    is_started = timeline.incarnation == incarnation
    # A timeline's name begins with the time of its start, so a successor sorts after it.
    parent = timeline.name
    parent_sequence = 1 if last is None else last.sequence
    successor = None
    for each in Catalog(store, keyring, after=timeline.name).timelines.values():
        header = each.header
        if header is None or header.incarnation != incarnation:
            continue
        # A clone's timeline has the same incarnation, but does not continue the whole parent.
        continues = header.parent.name == parent and header.parent.superseded_at >= parent_sequence
        if continues or not is_started:
            successor = header
            parent = each.name
            parent_sequence = header.sequence
    return successor
