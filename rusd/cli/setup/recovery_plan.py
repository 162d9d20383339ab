"""Decides whether `rusd recover` may go ahead, and describes what it does."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Self

from rusd.cli.archive_end import ClusterArchive
from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup.machine import Machine
from rusd.cli.setup.recovery_sources import Backup
from rusd.cli.setup.stored_data import StoredData
from rusd.cli.setup.survey import Survey
from rusd.config import Config
from rusd.config.go_literals import format_name
from rusd.maintenance.setting_table import NO_ARCHIVE
from rusd.membership.probe import sorted_peer_urls
from rusd.membership.resolution_plan import has_longer_log
from rusd.node.identity import MemberIdentity
from rusd.pb.archive_pb2 import Position
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.membership_pb2 import ProcessState
from rusd.pb.rpc_pb2 import Member
from rusd.statemachine.ids import cluster_id, member_id


@dataclass(frozen=True, slots=True)
class Situation:
    """What this machine has, and what the members that respond have."""

    config: Config
    record: MachineRecord
    survey: Survey
    stored: StoredData

    @classmethod
    def find(cls, machine: Machine, settings: Mapping[str, str]) -> Self:
        config = machine.load_config()
        stored = StoredData.read(config, machine.host.time())
        survey = Survey.take(machine, settings)
        record = machine.record()
        found = {each.urls for each in survey.replies}
        expected = sorted({sorted_peer_urls(x.peerURLs) for x in record.expected} - found)
        further = [x for x in machine.host.probe(config, expected, survey.data) if x.is_running]
        return cls(config, record, replace(survey, replies=[*survey.replies, *further]), stored)

    @property
    def own(self) -> ProcessState:
        replies = (each.state for each in self.survey.replies if each.urls == self.survey.own_urls)
        return next(replies, self.stored.state)

    @property
    def others(self) -> list[ProcessState]:
        return [each.state for each in self.survey.replies if each.urls != self.survey.own_urls]

    @property
    def latest_recovery_us(self) -> int:
        return max(each.recovery_time_us for each in (self.own, self.stored.state, *self.others))

    @property
    def archive(self) -> ClusterArchive:
        flag = "" if self.config.archive_url == NO_ARCHIVE else self.config.archive_url
        stored = self.stored
        return (
            ClusterArchive.from_rows(stored.settings)
            if stored.membership.members
            else ClusterArchive(flag)
        )

    @property
    def identity(self) -> MemberIdentity:
        """The identity of restored data. Clients and the other machines know these IDs."""
        urls = self.survey.own_urls
        id_ = self.record.own.ID or self.stored.membership.local_id or member_id(urls, "")
        cluster = self.record.cluster_id or self.stored.membership.cluster_id or cluster_id([id_])
        return MemberIdentity(cluster, Member(ID=id_, name=self.config.name, peerURLs=urls))

    @property
    def invited(self) -> list[Member]:
        """The other machines, by the newest list, so that a removed one stays out."""
        newest = max((self.own, *self.others), key=_recency)
        members = [*self.record.others, *self.record.expected]
        if newest is not self.own and (newest.has_leader or not self.stored.problem):
            members = [*newest.members, *(each.member for each in newest.superseded)]
        elif not members and not self.record.cluster_id:
            members = list(self.stored.membership.members.values())
        by_urls = {sorted_peer_urls(each.peerURLs): each for each in reversed(members)}
        own = self.identity.member.ID
        return [
            x
            for urls, x in sorted(by_urls.items())
            if urls not in ((), self.survey.own_urls) and own != x.ID
        ]

    @property
    def known_ids(self) -> set[int]:
        """The IDs of all present and former members that are known."""
        membership = self.stored.membership
        listed = (member for state in self.others for member in state.members)
        members = (self.identity.member, *self.record.others, *self.record.expected, *listed)
        return {*membership.members, *membership.removed, *(each.ID for each in members)} - {0}


def _recency(state: ProcessState) -> tuple[int, int]:
    return state.recovery_time_us, state.position.index


def refuse_outsider(machine: Machine, situation: Situation) -> None:
    """Safety: a clone or a former machine must not replace the data of the cluster."""
    survey = situation.survey
    is_invited = any(
        sorted_peer_urls(entry.peer_urls) == survey.own_urls
        for state in situation.others
        for entry in state.superseded
    )
    is_unlisted = survey.members is not None and survey.own is None and not is_invited
    if situation.record.state != MachineRecord.MEMBER or survey.is_copy or is_unlisted:
        raise CommandError(
            "this machine is not a member of its cluster, or is a copy of one, and nothing was "
            f"changed. Run this command on a member. {machine.suggest('reset')} erases this machine"
        )


def refuse_foreign(situation: Situation, backup: Backup) -> None:
    """Safety: another cluster's keys and users would replace this one's.

    A snapshot has no cluster ID, but it lists all members that its cluster has ever had. A salvaged
    one may have lost that list, and the plan then leaves the question to the operator.
    """
    ids, urls = backup.reader.former_members()
    known_urls = {
        *situation.survey.own_urls,
        *(x for each in situation.invited for x in each.peerURLs),
    }
    # Without its data, a machine knows only the latest IDs, which may all be newer than the backup.
    is_at_known_urls = not situation.stored.membership.members and not known_urls.isdisjoint(urls)
    if ids and ids.isdisjoint(situation.known_ids) and not is_at_known_urls:
        raise CommandError(
            f"{backup.name} is from another cluster, and nothing was changed. To copy its keys, "
            "run `rusd ctl restore --snapshot`; otherwise see docs/operations/backup.md"
        )


def has_archive_more(situation: Situation, end: Position | None) -> bool:
    """Returns whether the archive, which ends at `end`, has writes that this machine lacks, and so
    does the quorum if there is one.
    """
    if end is None:
        return False
    if situation.survey.members is not None:
        return end.revision > max(each.state.revision for each in situation.survey.replies)
    stored = situation.stored
    is_in_log = (
        end.index <= stored.state.last_index and stored.history.epoch_at(end.index) == end.epoch
    )
    return bool(stored.problem) or (end.revision > situation.own.revision and not is_in_log)


def refuse_loss(machine: Machine, situation: Situation, archived: Backup | None) -> None:
    """Fails unless the `archived` state, or else this machine's data, is the best copy in reach."""
    own = situation.own
    problem = situation.stored.problem or "it is corrupt" * own.is_corrupt

    def has_more(other: ProcessState) -> bool:
        if archived is not None or problem:
            return other.revision >= (archived.revision if archived else 0)
        if other.position.incarnation == own.position.incarnation:
            return has_longer_log(other, own)
        return (other.recovery_time_us, other.revision) > (own.recovery_time_us, own.revision)

    if better := [x for x in situation.others if x.last_index and not x.is_corrupt and has_more(x)]:
        best = max(better, key=lambda x: (x.recovery_time_us, x.last_term, x.last_index))
        raise CommandError(
            f"{format_name(best.name)} has newer data than this machine, and nothing was changed. "
            "Run this command there"
        )
    if problem and archived is None:
        raise CommandError(
            f"this machine's data cannot be used: {problem}. Nothing was changed. Run this command "
            f"on another machine, or give it a backup: {machine.suggest('recover FILE')}. FILE may "
            "be this data directory, from which all that is readable is then taken"
        )


def describe_plan(situation: Situation, backup: Backup | None, end: Position | None) -> list[str]:
    """Returns what the recovery does, and all that it may lose."""
    own = situation.own
    source = backup or f"this machine's data (revision {own.revision}, and the rest of its log)"
    lines = [f"The cluster continues from {source}."]
    holders = {each.name: each.revision for each in situation.others}
    holders |= {"this machine": own.revision, "the archive": end.revision if end else 0}
    if backup is not None:
        newer = [f"{x} has revision {y}" for x, y in holders.items() if y > backup.revision]
        lines.append(
            "LOST: all later changes of keys, leases, users and roles"
            + (f": {', '.join(newer)}." if newer else ", if there are any.")
        )
        lines += (f"LOST: {each}." for each in backup.losses)
        if not backup.reader.former_members()[0]:
            lines.append("Caution: the backup lists no members, so it may be from another cluster.")
        lines.append("This machine's data moves to quarantine. Certificates and settings stay.")
        lines += [f"{backup.advice}."] if backup.advice else []
    elif situation.stored.membership.cluster_id != situation.identity.cluster_id:
        lines.append("Caution: that data has another cluster ID than this machine had.")
    responding = {each.urls for each in situation.survey.replies}
    for member in situation.invited:
        name = format_name(member.name or member.peerURLs[0])
        if sorted_peer_urls(member.peerURLs) in responding:
            lines.append(f"{name} moves its data to quarantine, and rejoins.")
        else:
            lines.append(
                f"LOST: any writes that only {name} has, which does not respond. When it returns, "
                "it moves its data to quarantine, and rejoins."
            )
    if situation.invited:
        lines.append("LOST: any writes that the others accept before they learn of this recovery.")
    lines.append(
        "The revision is bumped to 14 digits and the history is compacted, so that clients reload."
    )
    return lines
