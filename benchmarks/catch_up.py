"""Adds a new member to a benchmark cluster and measures how long it takes to catch up."""

import shutil
import time
from collections.abc import Callable
from contextlib import suppress

import grpc

from benchmarks.load import LoadError
from benchmarks.testbed import BenchmarkTestbed, call, not_ready_error, status_of
from rusd.pb import rpc_pb2 as rpc
from rusd.testing.member_process import initial_cluster
from tests.support.members import Member, wait_for
from tests.support.methods import UNARY_METHODS

_CATCH_UP_TIMEOUT_S = 600.0
_RECONFIG_TIMEOUT_S = 60.0
_RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION)


def catch_up(
    testbed: BenchmarkTestbed, count_request: rpc.RangeRequest, count: int, learner: bool = False
) -> float:
    """Adds a member. Returns the seconds from its start until it has applied what the leader had
    applied at that time.

    `count_request` is a range over all keys, whose number must stay at `count`.
    """
    leader = testbed.leader()
    new_member = _add_member(testbed, learner)
    try:
        leader_status = status_of(leader)
        started_at = time.monotonic()
        new_member.launch()
        _wait_caught_up(testbed, new_member, count_request, leader_status)
        elapsed = time.monotonic() - started_at
        found = call(new_member, count_request).count
        if found != count:
            raise LoadError(f"the new member has {found:,} of {count:,} keys")
        return elapsed
    except BaseException:
        remove_member(testbed, new_member)
        raise


def _wait_caught_up(
    testbed: BenchmarkTestbed,
    new_member: Member,
    count_request: rpc.RangeRequest,
    leader_status: rpc.StatusResponse,
) -> None:
    with new_member.channel() as channel:
        count = UNARY_METHODS[rpc.RangeRequest].bind(channel)

        def is_caught_up() -> bool:
            if new_member not in testbed.running:
                raise not_ready_error(new_member, "the new member exited")
            with suppress(grpc.RpcError):
                # After a snapshot, a new etcd 3.7 member serves only once it has applied an entry.
                call(testbed.member, rpc.PutRequest(key=b"catch-up"), seconds=5)
                revision = count(count_request, timeout=0.2).header.revision
                if revision >= leader_status.header.revision:
                    return status_of(new_member).raftAppliedIndex >= leader_status.raftAppliedIndex
            return False

        wait_for(is_caught_up, _CATCH_UP_TIMEOUT_S, "the new member catches up")


def _add_member(testbed: BenchmarkTestbed, learner: bool) -> Member:
    """Registers a new member with the cluster and returns it, not yet started."""
    first = testbed.member
    name = f"infra{len(testbed.members) + 1}"
    new_member = Member(first.command, first.directory.with_name(name), first.flags, name=name)
    new_member.initial_cluster_state = "existing"
    new_member.initial_cluster = initial_cluster([*testbed.members, new_member])
    addition = rpc.MemberAddRequest(peerURLs=[new_member.peer_url], isLearner=learner)
    _retry_reconfig(lambda: call(testbed.leader(), addition))
    testbed.members.append(new_member)
    return new_member


def remove_member(testbed: BenchmarkTestbed, member: Member) -> None:
    """Removes a member from the cluster, stops it, and deletes its data."""
    request = rpc.MemberRemoveRequest(ID=_member_id(testbed, member))
    # The removal is rejected until the members have been connected for some seconds.
    _retry_reconfig(lambda: call(testbed.leader(), request))
    testbed.members.remove(member)
    member.close()
    shutil.rmtree(member.directory)


def _member_id(testbed: BenchmarkTestbed, member: Member) -> int:
    listed = call(testbed.leader(), rpc.MemberListRequest())
    return next(int(each.ID) for each in listed.members if member.peer_url in each.peerURLs)


def _retry_reconfig(change: Callable[[], object]) -> None:
    """Makes a membership change, retrying while the cluster is not ready for it."""

    def succeeds() -> bool:
        try:
            change()
        except grpc.RpcError as error:
            if error.code() not in _RETRYABLE_CODES:
                raise
            return False
        return True

    wait_for(succeeds, _RECONFIG_TIMEOUT_S, "the membership change")
