"""Gives a machine that has a token its name and its place among the members.

Whether the cluster can take or lose a member is for `MembershipChanger` to decide. This module
makes the changes, and explains a refusal.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from rusd.config.url import parse_url
from rusd.diagnosis.findings import display_name
from rusd.extensions.pki.sync import RetryLaterError
from rusd.membership.reconfiguration import MAX_READ_REPLICAS, MembershipChanger
from rusd.membership.rejoin import RETRYABLE_CHANGE_ERRORS
from rusd.node.errors import NotEnoughStartedError, UnhealthyError
from rusd.pb import pki_pb2 as pb
from rusd.pb.rpc_pb2 import Member
from rusd.peers.transport import PeerTransport
from rusd.pki.state import PkiError
from rusd.runtime.shell import quote_word
from rusd.statemachine.membership import Membership, TooManyLearnersError, TooManyReadReplicasError

_RETRY_DELAY_S: Final = 0.25
_MAX_TRIES: Final = 28
"""A change is tried for 7 s, because a member counts only once it has been connected for 5 s."""


class Admission:
    """Changes the members for `Pki.Join`, whose calls must not overlap."""

    def __init__(
        self, changer: MembershipChanger, membership: Membership, peers: PeerTransport
    ) -> None:
        self._changer = changer
        self._membership = membership
        self._peers = peers

    async def admit(
        self, request: pb.JoinRequest, redeem: Callable[[], Awaitable[None]], *, is_repeated: bool
    ) -> pb.JoinResponse:
        """Returns the response, without its state. It calls `redeem` to use up the token, if the
        machine is admitted. Raises PkiError if nothing has changed, and RetryLaterError.
        """
        members = self._changer.members()
        if request.is_returning:
            return await self._readmit(request, members, redeem)
        absent = [x.member for x in self._membership.resolution.superseded if x.is_recovery]
        if is_repeated and all(each.name != request.replaces for each in (*members, *absent)):
            request.replaces = ""  # The first attempt has already removed the lost member.
        response = plan_join(request, members, self._is_up, absent)
        lost = response.lost
        is_elsewhere = request.peer_url not in lost.peerURLs
        # At the address of its predecessor, the member replaces it as after a disk loss.
        needs_slot = is_elsewhere or lost not in members
        needs_removal = is_elsewhere and bool(lost.ID)
        if needs_removal and request.HasField("may_remove") and request.may_remove != lost.ID:
            return response
        changer = self._changer
        add = changer.add_read_replica if request.is_read_replica else changer.add_joining_learner
        if needs_removal:
            # The token is used up first, so that a repeated call is recognized after the removal.
            await redeem()
            try:
                await self._change(partial(changer.remove, lost.ID))
                await self._change(partial(add, [request.peer_url]))
            except PkiError as error:
                raise RetryLaterError(str(error)) from None
        else:
            if needs_slot:
                await self._change(partial(add, [request.peer_url]))
            await redeem()
        response.is_admitted = True
        return response

    async def _readmit(
        self,
        request: pb.JoinRequest,
        members: Sequence[Member],
        redeem: Callable[[], Awaitable[None]],
    ) -> pb.JoinResponse:
        own = next((each for each in members if request.peer_url in each.peerURLs), None)
        response = pb.JoinResponse(members=[each for each in members if each != own], lost=own)
        is_own_cluster = request.cluster_id in (0, self._membership.cluster_id)
        if own is not None and is_own_cluster and not self._is_up(own.ID):
            await redeem()
            response.name = own.name or request.name or request.host_name
            response.is_admitted = True
        return response

    async def _change(self, change: Callable[[], Awaitable[object]]) -> None:
        """Makes a change of the members. Raises PkiError if it is refused, and RetryLaterError."""
        for _ in range(_MAX_TRIES):
            try:
                await change()
                return
            except (UnhealthyError, NotEnoughStartedError):
                await asyncio.sleep(_RETRY_DELAY_S)
            except TooManyLearnersError:
                names = " and ".join(map(_describe, self._membership.learners))
                raise PkiError(
                    f"{names} have yet to become voters. Start them and wait for that, or remove "
                    "one with `rusd ctl member remove`"
                ) from None
            except TooManyReadReplicasError:
                raise PkiError(f"a cluster has at most {MAX_READ_REPLICAS} read replicas") from None
            except RETRYABLE_CHANGE_ERRORS as error:
                raise RetryLaterError(
                    f"the members cannot be changed now ({type(error).__name__})"
                ) from None
        down = [display_name(each) for each in self._membership.voters if not self._is_up(each.ID)]
        if not down:
            raise RetryLaterError("the connections between the members keep failing")
        raise PkiError(
            f"the cluster accepts no further member while {' and '.join(down)} cannot be reached. "
            f"Start it or, if its machine is lost, add --replace {quote_word(down[0])}"
        )

    def _is_up(self, member: int) -> bool:
        return member == self._membership.local_id or self._peers.active_since(member) is not None


def _describe(member: Member) -> str:
    return f"{display_name(member)} at {member.peerURLs[0]}"


def plan_join(
    request: pb.JoinRequest,
    members: Sequence[Member],
    is_up: Callable[[int], bool],
    absent: Sequence[Member] = (),
) -> pb.JoinResponse:
    """Returns the response, without its state. Raises PkiError if the machine could not join.

    A machine replaces the member that has its address or its chosen name, or that it names.
    `is_up` says whether a member is connected. Those that have not returned since a recovery
    (`absent`) are no members now, but are replaced in the same way.
    """
    try:
        url = parse_url(request.peer_url)
    except ValueError as error:
        raise PkiError(f"invalid peer URL: {error}") from None
    if url.text != request.peer_url:
        raise PkiError(f"invalid peer URL: write it as {url.text}")
    named = {request.replaces, request.name} - {""}
    listed = {url for each in members for url in each.peerURLs}
    known = [*members, *(each for each in absent if listed.isdisjoint(each.peerURLs))]
    matches = [each for each in known if url.text in each.peerURLs or each.name in named]
    if request.replaces and all(each.name != request.replaces for each in matches):
        names = ", ".join(sorted(each.name for each in known if each.name))
        raise PkiError(f"no member is named {request.replaces}; the members are {names}")
    for each in matches:
        # Safety: a mistyped address or name must not remove a member that works.
        if is_up(each.ID):
            raise PkiError(
                f"the member {each.name} at {each.peerURLs[0]} is running, so this machine cannot "
                "take its place: choose another --address or --name, or stop that member first"
            )
    if len(matches) > 1:
        names = " and ".join(each.name or each.peerURLs[0] for each in matches)
        raise PkiError(f"this machine would replace both {names}: choose another name or address")
    others = [each for each in members if each not in matches]
    # Cloned machines share their host name.
    host = request.host_name
    candidates = (request.name, host, f"{host}-{url.host}", f"{host}-{url.host}-{url.port}")
    taken = {"", *(each.name for each in known if each not in matches)}
    name = next((each for each in candidates if each not in taken), candidates[-1])
    unreachable = [display_name(each) for each in others if not is_up(each.ID)]
    lost = matches[0] if matches else None
    return pb.JoinResponse(name=name, members=others, lost=lost, unreachable=unreachable)
