"""Adds a new member to a benchmark cluster and measures how long it takes to catch up."""

import shutil
import time
from collections.abc import Callable
from contextlib import suppress

import grpc

from rusd.pb import rpc_pb2 as rpc
from rusd.testing.member_process import initial_cluster
from tests.bench.load import LoadError
from tests.bench.testbed import Site, call, not_ready, status_of
from tests.members import Member, wait_for
from tests.methods import UNARY

_CATCH_UP_SECONDS = 600.0
_CHANGE_SECONDS = 60.0
_NOT_YET = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION)


def catch_up(site: Site, everything: rpc.RangeRequest, count: int, learner: bool = False) -> float:
    """Adds a member. Returns the seconds from its start until it has applied what the leader had
    applied at that time.

    `count_request` is a range over all keys, whose number must stay at `count`.
    """
    leader = site.leader()
    fresh = _added(site, learner)
    try:
        then = status_of(leader)
        begin = time.monotonic()
        fresh.launch()
        _wait_for_all(site, fresh, everything, then)
        took = time.monotonic() - begin
        found = call(fresh, everything).count
        if found != count:
            raise LoadError(f"the new member has {found:,} of {count:,} keys")
        return took
    except BaseException:
        leave(site, fresh)
        raise


def _wait_for_all(
    site: Site, fresh: Member, everything: rpc.RangeRequest, then: rpc.StatusResponse
) -> None:
    with fresh.channel() as channel:
        count = UNARY[rpc.RangeRequest].on(channel)

        def has_all() -> bool:
            if fresh not in site.running:
                raise not_ready(fresh, "the new member exited")
            with suppress(grpc.RpcError):
                if count(everything, timeout=5).header.revision >= then.header.revision:
                    return status_of(fresh).raftAppliedIndex >= then.raftAppliedIndex
            return False

        wait_for(has_all, _CATCH_UP_SECONDS, "the new member catches up")


def _added(site: Site, learner: bool) -> Member:
    """Registers a new member with the cluster and returns it, not yet started."""
    first = site.member
    name = f"infra{len(site.members) + 1}"
    fresh = Member(first.command, first.folder.with_name(name), first.flags, name=name)
    fresh.initial_cluster_state = "existing"
    fresh.initial_cluster = initial_cluster([*site.members, fresh])
    addition = rpc.MemberAddRequest(peerURLs=[fresh.peer_url], isLearner=learner)
    _changed(lambda: call(site.leader(), addition))
    site.members.append(fresh)
    return fresh


def promote(site: Site, member: Member) -> None:
    """Promotes a learner, retrying until the leader considers it in sync."""
    request = rpc.MemberPromoteRequest(ID=_identity(site, member))
    _changed(lambda: call(site.leader(), request))


def leave(site: Site, member: Member) -> None:
    """Removes a member from the cluster, stops it, and deletes its data."""
    request = rpc.MemberRemoveRequest(ID=_identity(site, member))
    # The removal is rejected until the members have been connected for some seconds.
    _changed(lambda: call(site.leader(), request))
    site.members.remove(member)
    member.close()
    shutil.rmtree(member.folder)


def _identity(site: Site, member: Member) -> int:
    listed = call(site.leader(), rpc.MemberListRequest())
    return next(int(each.ID) for each in listed.members if member.peer_url in each.peerURLs)


def _changed(change: Callable[[], object]) -> None:
    """Makes a membership change, retrying while the cluster is not ready for it."""

    def changes() -> bool:
        try:
            change()
        except grpc.RpcError as error:
            if error.code() not in _NOT_YET:
                raise
            return False
        return True

    wait_for(changes, _CHANGE_SECONDS, "the membership change")
