"""A standby of one member, which follows the main simulation's cluster through all of its faults.

`standby.py` injects faults into switchovers. Here the standby meets the other features instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from rusd.node.errors import BootstrapError
from rusd.pb import standby_pb2 as pb
from rusd.pb.rpc_pb2 import NOSPACE, PutRequest
from rusd.wire.grpc import Status
from tests.sim.network import SimulatedNetwork
from tests.sim.state_oracle import state_of
from tests.sim.testbed import client_url, initial_cluster
from tests.sim.violation import require
from tests.support.extensions import standby_of
from tests.support.methods import UNARY_METHODS

if TYPE_CHECKING:
    from tests.sim.cluster import SimulatedCluster

_NAME: Final = "s900"
_TIMEOUT_S: Final = 120.0
"""Twice the longest delay before a standby retries its watch."""
_LATE_ALARM_S: Final = 5.0
"""The time to commit an alarm that was proposed just before the compaction freed the space."""


class AttachedStandby:
    """The standby's machine, and the operator who promotes it at the end of a run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        """Starts the standby, so that faults may hit its first copy."""
        self._cluster = cluster
        self._source_names = list(cluster.members)
        network = SimulatedNetwork(cluster.world)  # the nemesis must not take it for a peer
        network.client_ports = cluster.network.client_ports
        self._member = member = cluster.add_machine(
            _NAME,
            initial_cluster([_NAME]),
            "--standby-of=" + ",".join(map(client_url, self._source_names)),
            "--standby-verify-interval=5s",
            network=network,
        )
        cluster.retired.append(cluster.members.pop(_NAME))
        member.on_open.clear()
        member.on_exit.append(self._on_exit)
        member.start()

    def _on_exit(self) -> None:
        # A new standby refuses to start while its source is unreachable.
        failure = self._member.failure
        require(isinstance(failure, BootstrapError), "the standby exits:", repr(failure))
        self._member.flags.append("--standby-of=" + ",".join(self._endpoints()))
        self._source_names = list(self._cluster.members)
        self._cluster.world.call_later(1.0, self._member.start)

    def _endpoints(self) -> list[str]:
        return [client_url(name) for name in self._cluster.members]

    def check_and_promote(self) -> None:
        """Requires that the standby has the healed cluster's state, that it can be promoted, and
        that the cluster then follows it.
        """
        # After four reseedings, a standby waits until the operator has deleted the previous copies.
        for copy in self._member.directory.glob("standby/before-reseed-*.db"):
            copy.unlink()
        # A standby uses only the endpoints that it was given, so one of them needs a quorum.
        if set(self._connected_names()).isdisjoint(self._source_names):
            self._call(pb.FollowRequest(remote=pb.Remote(endpoints=self._endpoints())))
        self._require_same_state("the standby differs from its source:")
        self._free_space()
        self._call(pb.PromoteRequest())
        self._call(PutRequest(key=b"promoted", value=b"promoted"))
        self._require_same_state("the former primary differs from the promoted standby:")
        self._cluster.network.gray_faults.clear()
        self._require_same_state("a member differs after its gray failure has ended:")
        self._cluster.count("promotions")

    def _free_space(self) -> None:
        """Compacts a source that has a quota, because a NOSPACE alarm prevents a promotion."""
        cluster = self._cluster
        operator = self._cluster.operator

        def recover() -> None:
            operator.recover_from_nospace()
            cluster.world.run_until(lambda: not operator.pending_task_count, _TIMEOUT_S)

        def has_alarm() -> bool:
            members = (cluster.members[name].member for name in self._connected_names())
            return any(NOSPACE in each.storage.alarms for each in members if each)

        if cluster.schedule.quota_bytes:
            recover()
            if cluster.world.run_until(has_alarm, _LATE_ALARM_S):
                recover()

    def _require_same_state(self, problem: str) -> None:
        is_same = self._cluster.world.run_until(self._has_same_state, _TIMEOUT_S)
        members = (self._member, *self._cluster.members.values())
        require(
            is_same, problem, [standby_of(each.member).problem for each in members if each.member]
        )

    def _connected_names(self) -> list[str]:
        """Returns the source's members, except one whose links all have the lasting gray failure:
        entries may not reach it.
        """
        links = self._cluster.network.gray_faults
        return [
            name
            for name in self._cluster.members
            if not links or not all(name in link for link in links)
        ]

    def _has_same_state(self) -> bool:
        members = [self._member, *(self._cluster.members[name] for name in self._connected_names())]
        if not all(each.is_serving for each in members):
            return False
        own, *others = (each.opened.storage for each in members)
        return all(each.keyspace.revision == own.keyspace.revision for each in others) and all(
            state_of(each.applier) == state_of(own.applier) for each in others
        )

    def _call(self, request: Any) -> None:
        """Sends a request to the standby, and requires that it succeeds."""
        method = UNARY_METHODS[type(request)]
        responses = list[bytes | Status]()
        self._member.call(method.path, request.SerializeToString(), responses.append, _TIMEOUT_S)
        self._cluster.world.run_until(lambda: bool(responses), _TIMEOUT_S)
        is_done = bool(responses) and isinstance(responses[0], bytes)
        require(is_done, method.name, "fails on the standby:", responses)
