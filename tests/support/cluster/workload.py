"""Concurrent clients of a cluster, and the history of their requests and responses.

Each client uses one member until a request fails, then the next. Every request has a deadline. A
failed write has an unknown outcome, unless there was no connection to send it on.
"""

import itertools
import time
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any

import grpc
from google.protobuf.message import Message

from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from tests.sim.history import KeyspaceHistory
from tests.support.cluster.calls import ATTEMPT_TIMEOUT_S, MemberChannel
from tests.support.cluster.clients import JOIN_TIMEOUT_S, ClientThreads
from tests.support.cluster.write_ledger import KeyWrite, WriteLedger
from tests.support.members import Cluster, Member, wait_for
from tests.support.methods import UNARY_METHODS

PREFIX = b"w/"
"""The prefix of all keys that the workload writes."""
CLIENTS = 6
MAX_PAUSE_S = 0.02


class RandomWorkload(ClientThreads):
    """Client threads that send random operations, and the record of their results."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        """Starts the clients, and waits for their first writes."""
        super().__init__()
        self.ledger = WriteLedger()
        self._completed: list[tuple[float, float, Message, Any]] = []
        """The end time, start time, request and response of each successful call."""
        self._indeterminate: list[tuple[float, Message]] = []
        self.errors = Counter[str]()
        """The number of failed calls, by status code and message."""
        self._targets = [cluster.members] * CLIENTS
        """The members that each client should use."""
        self._in_use: list[list[Member] | None] = [None] * CLIENTS
        self._threads += [self._spawn(self._run, number, seed) for number in range(CLIENTS)]
        self.await_writes(20)

    def await_writes(self, count: int, seconds: float = 30.0) -> None:
        """Wait until `count` more writes are acknowledged."""
        acknowledged = self.ledger.acknowledged
        known = len(acknowledged)
        wait_for(
            lambda: len(acknowledged) >= known + count,
            seconds,
            f"{count} writes; errors: {self.errors}",
        )

    def move_client(self, number: int, members: list[Member]) -> None:
        """Points a client at other members, and waits until it has left the previous ones."""
        self._targets[number] = members
        wait_for(lambda: self._in_use[number] is members, JOIN_TIMEOUT_S, "a moved client")

    def check(self, events: Sequence[kv.Event]) -> None:
        """Checks all responses against the watch events of all keys. Call it after `stop`."""
        print(
            f"{len(self._completed)} responses, {len(self.ledger.acknowledged)} acknowledged "
            f"writes, {len(self._indeterminate)} of unknown outcome; errors: {self.errors}"
        )
        assert not self.violations, self.violations
        history = KeyspaceHistory()
        for revision, changes in itertools.groupby(events, lambda event: event.kv.mod_revision):
            history.add(revision, list(changes))
        for finished_at, started_at, request, response in sorted(
            self._completed, key=lambda each: each[:2]
        ):
            history.check_response(request, response, started_at, finished_at)
        for started_at, request in self._indeterminate:
            for _, value in changes_of(request):
                written = history.revision_of_value(value or b"")
                assert not 0 < written <= history.max_returned_revision(started_at), (
                    f"{value!r} came too early"
                )

    def _run(self, number: int, seed: int) -> None:
        random = Random(f"{seed}/{number}")
        connections: list[MemberChannel] = []
        member_index = number
        for count in itertools.count():
            if self._stopped.wait(random.uniform(0, MAX_PAUSE_S)):
                break
            if (members := self._targets[number]) is not self._in_use[number]:
                for connection in connections:
                    connection.close()
                connections = list(map(MemberChannel, members))
                self._in_use[number] = members
            value = f"{number}/{count} ".encode() + bytes(random.randrange(200))
            if not self._execute(connections[member_index % len(connections)], random, value):
                member_index += 1
        for connection in connections:
            connection.close()

    def _execute(self, connection: MemberChannel, random: Random, value: bytes) -> bool:
        """Executes one random operation. Returns False if it failed."""
        pair = PREFIX + b"%d" % random.randrange(6)
        first, second = random.sample([pair + b"a", pair + b"b"], 2)
        kind = random.random()
        put = rpc.PutRequest(key=first, value=value)
        get = rpc.RangeRequest(key=first)
        if kind < 0.3:
            return self._call(connection, put) is not None
        if kind < 0.4:
            return self._call(connection, rpc.DeleteRangeRequest(key=first)) is not None
        read = self._call(connection, get)
        if read is None or kind < 0.7:
            return read is not None
        # If the key is unchanged, write it, and write, delete or read the other key.
        mod = read.kvs[0].mod_revision if read.kvs else 0
        other = rpc.RequestOp(request_range=rpc.RangeRequest(key=second))
        change = random.choice(
            (
                rpc.RequestOp(request_put=rpc.PutRequest(key=second, value=value)),
                rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=second)),
                other,
            )
        )
        update = rpc.TxnRequest(
            compare=[rpc.Compare(key=first, target=rpc.Compare.MOD, mod_revision=mod)],
            success=[rpc.RequestOp(request_put=put), change],
            failure=[rpc.RequestOp(request_range=get), other],
        )
        return self._call(connection, update) is not None

    def _call(self, connection: MemberChannel, request: Message) -> Any:
        """Sends a request and records the outcome. Returns None if it failed."""
        self.ledger.attempt(changes_of(request))
        started_at = time.monotonic()
        try:
            response: Any = connection.call(
                request, UNARY_METHODS[type(request)].response, ATTEMPT_TIMEOUT_S
            )
        except grpc.RpcError as error:
            text = error.details() or ""
            self.errors[f"{error.code().name} {text.split(';')[0]}"] += 1
            if not (error.code() is grpc.StatusCode.UNAVAILABLE and "failed to connect" in text):
                self._indeterminate.append((started_at, request))
            return None
        self._completed.append((time.monotonic(), started_at, request, response))
        if changes := changes_of(request, response):
            self.ledger.acknowledge(response.header.revision, changes)
        return response


def changes_of(request: Message, response: Any = None) -> frozenset[KeyWrite]:
    """Returns the changes that a request made, or without a response, those that it may make."""
    match request:
        case rpc.PutRequest(key=key, value=value):
            return frozenset({(key, value)})
        case rpc.DeleteRangeRequest(key=key) if response is None or response.deleted:
            return frozenset({(key, None)})
        case rpc.TxnRequest(success=parts) if response is None or response.succeeded:
            responses = [None] * len(parts) if response is None else response.responses
            return frozenset[KeyWrite]().union(*map(_operation_changes, parts, responses))
    return frozenset()


def _operation_changes(
    operation: rpc.RequestOp, response: rpc.ResponseOp | None
) -> frozenset[KeyWrite]:
    ((_, request),) = operation.ListFields()
    return changes_of(request, None if response is None else response.ListFields()[0][1])
