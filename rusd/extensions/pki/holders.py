"""Ends a credential with its machine or its user: rules 4 and 5 of `rusd.pki.ledger`."""

from collections.abc import Callable, Iterator

from rusd.diagnosis.findings import Finding, display_name
from rusd.diagnosis.problems import Problem
from rusd.extensions.pki.keeper import StateKeeper
from rusd.pb import pki_pb2 as pb
from rusd.pb.rpc_pb2 import Member
from rusd.pki import state as pki
from rusd.server.extension import ReplicatedState


class HolderTracker:
    """Keeps the ledger in line with the members and the users."""

    def __init__(
        self,
        keeper: StateKeeper,
        state: ReplicatedState,
        peer_url: str,
        has_caught_up: Callable[[], bool],
        on_revoked: Callable[[], None],
    ) -> None:
        """`peer_url` is this member's. `on_revoked` is called while an entry is applied, and must
        schedule a `StateKeeper.commit`.
        """
        self._keeper = keeper
        self._ledger = keeper.ledger
        self._membership = state.membership
        self._auth_store = state.auth_store
        self._has_caught_up = has_caught_up
        self._on_revoked = on_revoked
        state.membership.on_retired.append(self._revoke_member)
        state.auth_store.on_user_deleted.append(self._revoke_user)
        state.auth_store.on_user_added.append(self._revoke_lost_user)
        # After a restore at another address, only the machine itself knows which member it is.
        keeper.place = pb.Place(member_id=state.membership.local_id, peer_url=peer_url)
        for record in self._machine_records():
            if record.key in keeper.own_keys:
                self._move(record, state.membership.local_id, peer_url)
        self._find_unlisted(is_complete=False)

    def follow(self) -> None:
        """Updates the machines' places, and finds the unlisted ones. The members must be current,
        and the ledger must have been exchanged with them.
        """
        # A machine may have moved just before a recovery, which invites it at its new address.
        superseded = self._membership.resolution.superseded
        invited = {each.member.ID: each.member for each in superseded if each.is_recovery}
        for record in self._machine_records():
            # A machine that was restored from an image has missed its own later places.
            is_own = record.key in self._keeper.own_keys
            member = self._member_at(self._keeper.place if is_own else record.place)
            member = member or invited.get(record.place.member_id)
            if member is not None:
                is_there = record.place.peer_url in member.peerURLs
                self._move(
                    record, member.ID, record.place.peer_url if is_there else member.peerURLs[0]
                )
        # A learner is never from a restore, so its machine's place is known, if it has a machine.
        self._find_unlisted(
            is_complete=all(x.isLearner for x in self._without_records(flagged=False))
        )

    def findings(self) -> Iterator[Finding]:
        """Reports what a former machine could still use."""
        ledger = self._ledger
        machines = ledger.machine_records.values()
        has_former = ledger.unlisted or any(x.is_revoked and x.file == "peer" for x in machines)
        for member in self._returned_members():
            yield Problem.REMOVED_MEMBER_RETURNED.found(
                f"{display_name(member)} was removed, but a recovery that had missed the removal "
                "has made it a member again",
                subject=member.ID,
                id=f"{member.ID:x}",
            )
        for member in self._without_records(flagged=True) if has_former else ():
            yield Problem.ADMITS_FORMER_MACHINES.found(
                f"{display_name(member)} runs with flags, so it still admits former machines",
                subject=member.ID,
            )
        if has_former and any(
            not (each.key or each.is_revoked) and each.kind in (pb.Record.USER, pb.Record.MEMBER)
            for each in ledger.records.values()
        ):
            yield Problem.KEYS_UNRECORDED.found(
                "a former machine could forge the certificates that version 0.4.0 has issued, "
                "because their keys are not recorded"
            )

    def _returned_members(self) -> list[Member]:
        """Returns the members whose machines were removed in a history that was given up."""
        returned = {
            (each.place.member_id, each.holder)
            for each in self._ledger.machine_records.values()
            if each.removed_member_id not in (0, each.place.member_id)
        }
        return [x for x in self._membership.members.values() if (x.ID, x.name) in returned]

    def _machine_records(self) -> list[pb.Record]:
        return [each for each in self._ledger.machine_records.values() if not each.is_revoked]

    def _without_records(self, *, flagged: bool) -> list[Member]:
        """Returns the members without a machine's records that are from `rusd cert member`, or
        else the others.
        """
        placed = {each.place.member_id for each in self._machine_records()}
        members = [each for each in self._membership.members.values() if each.ID not in placed]
        records = self._ledger.records.values() if members else ()
        names = {each.holder for each in records if each.kind == pb.Record.MEMBER}
        return [each for each in members if (each.name in names) == flagged]

    def _member_at(self, place: pb.Place) -> Member | None:
        members = self._membership.members
        by_url = (each for each in members.values() if place.peer_url in each.peerURLs)
        return members.get(place.member_id) or next(by_url, None)

    def _move(self, record: pb.Record, member_id: int, peer_url: str) -> None:
        old = record.place
        if (old.member_id, old.peer_url) != (member_id, peer_url):
            place = pb.Place(version=old.version + 1, member_id=member_id, peer_url=peer_url)
            self._ledger.add(pb.Record(serial=record.serial, place=place))

    def _find_unlisted(self, *, is_complete: bool) -> None:
        """Unless each voter's machine is known (`is_complete`), a machine without a place may be
        one of them. It is then unlisted only if it already was, or if its ID was removed.
        """
        membership = self._membership
        known = self._ledger.unlisted
        expected = {url for x in membership.awaiting_replacement.values() for url in x.peerURLs}
        expected.update(url for x in membership.resolution.superseded for url in x.peer_urls)
        unlisted = frozenset(
            each.serial
            for each in self._machine_records()
            if (is_complete or each.serial in known or each.place.member_id in membership.removed)
            and self._member_at(each.place) is None
            and each.place.peer_url not in expected
            and each.key not in self._keeper.own_keys
        )
        if unlisted != self._ledger.unlisted:
            self._ledger.unlisted = unlisted
            self._keeper.on_trust_change()

    def _revoke_member(self, member: Member) -> None:
        is_new = self._has_caught_up()

        def is_held(record: pb.Record) -> bool:
            if record.kind == pb.Record.MEMBER:
                # Safety: a replayed removal must not revoke a successor with the same name.
                return is_new and record.holder == member.name
            place = record.place
            # Safety: a replayed removal must not revoke a successor with the same address.
            return place.member_id == member.ID or (is_new and place.peer_url in member.peerURLs)

        machine = [each.serial for each in self._machine_records() if is_held(each)]
        self._ledger.add(*(pb.Record(serial=x, removed_member_id=member.ID) for x in machine))
        self._revoke(is_held)

    def _revoke_user(self, name: str) -> None:
        # Safety: a replayed deletion must not revoke a later user of that name. Otherwise the
        # revision is ignored, because a restore may have taken it back.
        self._revoke(
            lambda record: (
                pki.belongs_to(record, name)
                and (self._has_caught_up() or record.auth_revision <= self._auth_store.revision)
            )
        )

    def _revoke_lost_user(self, name: str, known_since: int) -> None:
        """Ends the certificates of an earlier user of that name, whom a restore has lost.

        The restore itself leaves them alone, because another one may bring that user back.
        """
        # Safety: `rusd cert issue` gets the new user's certificate before it creates that user.
        self._revoke(lambda x: pki.belongs_to(x, name) and x.auth_revision < known_since)

    def _revoke(self, is_held: Callable[[pb.Record], bool]) -> None:
        if held := [each.serial for each in self._ledger.records.values() if is_held(each)]:
            self._ledger.revoke(held)
            self._on_revoked()
