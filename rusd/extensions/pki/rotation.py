"""Takes the steps of `rusd cert rotate-ca`.

1. New CAs are created, and shared with a quorum. They sign at once, and each machine replaces the
   keys of its client port and of its commands. No client is locked out, however long this lasts.
2. Once no member and no client depends on the previous CAs, the machines replace their peer keys.
3. Once all members have each other's new keys, the previous CAs are retired, with their records.
"""

from collections.abc import Iterator
from typing import Final

from rusd.diagnosis.findings import display_name
from rusd.extensions.pki.expiry import holder_of, renewal_advice, revoke_command
from rusd.extensions.pki.keeper import StateKeeper
from rusd.extensions.pki.sync import LedgerSync, Responses, is_complete
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.state import PkiError
from rusd.runtime.time_format import format_time_span
from rusd.statemachine.membership import Membership

_MAX_CLOCK_DIFFERENCE_S: Final = 600
"""It is well below the hour by which certificates are backdated."""
_MAX_OBSTACLES: Final = 1000


class Rotation:
    """Rotates the CAs. Its calls must not overlap."""

    def __init__(self, keeper: StateKeeper, sync: LedgerSync, membership: Membership) -> None:
        self._keeper = keeper
        self._ledger = keeper.ledger
        self._sync = sync
        self._membership = membership

    async def advance(self, generation: int) -> list[str]:
        """Goes as far towards the CAs of that number as it can. Returns `RotateResponse.obstacles`.
        Raises PkiError and RetryLaterError.
        """
        ledger = self._ledger
        await self._sync.require_quorum()
        self._check_clocks(await self._sync.share())
        if len(pki.trusted(ledger.cas, "client")) == 1:
            if generation != ledger.cas.generations[-1].number + 1:
                return []
            ledger.merge(pki.with_new_generation(ledger.cas, self._keeper.time()))
            await self._sync.share()
        if obstacles := await self._enter(pb.Generation.SHARED):
            return obstacles
        if obstacles := await self._enter(pb.Generation.LAST_KEYS):
            return obstacles
        ledger.merge(pki.with_previous_retired(ledger.cas))
        await self._sync.share()
        return []

    async def _enter(self, phase: "pb.Generation.Phase") -> list[str]:
        """Spreads a phase. Returns what keeps the rotation from leaving it."""
        cas = pki.without_records(self._ledger.cas)
        cas.generations[-1].phase = max(phase, cas.generations[-1].phase)
        self._ledger.merge(cas)
        # The first round makes the machines replace keys, and the second fetches their records.
        await self._sync.share()
        await self._sync.share()
        keys = set(self._ledger.machine_records)
        responses = await self._sync.share()
        # Safety: a member or client that still depends on a retired CA is locked out.
        obstacles = [*self._members(responses, phase), *self._clients(responses)]
        if not obstacles and (self._ledger.cas != cas or set(self._ledger.machine_records) != keys):
            obstacles.append("another member has changed the certificates at the same time")
        if (more := len(obstacles) - _MAX_OBSTACLES) > 0:
            obstacles[_MAX_OBSTACLES:] = [f"{more} more; `rusd cert list` shows all certificates"]
        return obstacles

    def _check_clocks(self, responses: Responses) -> None:
        """Safety: a wrong clock would take valid certificates for expired, and end their CA."""
        for member, response in responses.items():
            ahead_s = response.time - self._keeper.time() if response and response.time else 0
            if abs(ahead_s) > _MAX_CLOCK_DIFFERENCE_S:
                other, own = map(self._sync.name_of, (member, self._membership.local_id))
                raise PkiError(
                    f"the clock of {other} is {format_time_span(abs(ahead_s))} "
                    f"{'ahead of' if ahead_s > 0 else 'behind'} that of {own}, so the CAs were "
                    "left as they are. Correct the wrong clock, and repeat this command"
                )

    def _members(self, responses: Responses, phase: int) -> Iterator[str]:
        own = pb.SyncResponse(outdated_clients=self._sync.outdated_clients())
        responses = {**responses, self._membership.local_id: own}
        signing = pki.issuer_names(self._ledger.cas)[-1]
        rekeyed = {
            each.place.member_id
            for each in self._ledger.machine_records.values()
            if (each.file, each.issuer) == ("peer", signing)
        }
        needs_keys = phase == pb.Generation.LAST_KEYS and self._ledger.cas.requires_records
        for entry in self._membership.resolution.superseded:
            if entry.is_recovery:
                yield (
                    f"{display_name(entry.member)} has not returned since the cluster's recovery: "
                    f"start it, or run `rusd ctl member remove {entry.member.ID:x}`"
                )
        for member in self._membership.members:
            name = self._sync.name_of(member)
            response = responses.get(member)
            # Safety: only its member key admits a machine until its new peer key is recorded.
            is_known = self._membership.is_single_member or member in self._membership.keys
            is_ready = member in rekeyed if needs_keys else is_known
            if not (response and is_complete(response) and is_ready):
                yield (
                    f"the member {name} has not confirmed the new CAs: start it. If it is lost, or "
                    "was not set up by `rusd join`, remove it"
                )
                continue
            for user in response.outdated_clients:
                yield (
                    f"{user or 'a client'} is connected to {name} through the previous CA: give it "
                    "a new certificate if it has none, and restart it"
                )

    def _clients(self, responses: Responses) -> Iterator[str]:
        signing = pki.issuer_names(self._ledger.cas)[-1]
        now = self._keeper.time()
        records = [each for each in self._ledger.records.values() if not each.is_revoked]
        users = [each for each in records if each.kind == pb.Record.USER]
        renewed = {x.user for x in users if x.issuer == signing and not x.holder}
        for record in records:
            is_open = record.kind == pb.Record.INVITATION and pki.is_valid(record, now)
            if is_open and record.issuer != signing:
                yield f"a token is still open: use it, or run {revoke_command(record)}"
        has_second_clock = any(responses.values())
        for record in users:
            if record.issuer == signing or (has_second_clock and pki.has_expired(record, now)):
                continue
            # Safety: exports to the same file may have gone to different people.
            if record.holder:
                yield (
                    f"{holder_of(record)} has a certificate from the previous CA: run "
                    f"{renewal_advice(record)}, and then {revoke_command(record)}"
                )
            elif record.user not in renewed:
                yield (
                    f"{record.user} has no certificate from the new CA: run "
                    f"{renewal_advice(record)}, or run {revoke_command(record)}"
                )
