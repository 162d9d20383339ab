"""Tests of how a committed entry reaches the state machine, its clients, the metrics and logs."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from rusd.api import errors
from rusd.mvcc.store.metadata import ConsistentIndex, DurableLogPosition
from rusd.node.after_entry import AfterEntryPhase
from rusd.node.entry_applier import EntryApplier
from rusd.node.environment import Environment
from rusd.node.pending import PendingConfChange, PendingProposals, ProposedBatch
from rusd.node.proposal import MEMBER_CALLER
from rusd.node.proposer import ProposalLimits
from rusd.node.recovery import RecoveredState
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from rusd.raft.confchange import ConfChange
from rusd.raft.history import Epoch
from rusd.raft.message import ConfState, Entry, EntryKind, RaftConfig
from rusd.raft.raw_node import RawNode
from rusd.runtime.log import Logger
from rusd.runtime.steps import Steps, run_to_completion
from rusd.statemachine.alarms import NotPrimaryError
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.epochs import load_epochs
from rusd.statemachine.membership import MemberAction, MemberChange, MemberExistsError
from tests.support.inprocess_member import ManualClock, ResponseRecorder
from tests.support.runtime.log.log_files import read_log_events
from tests.unit.node.test_recovery import INITIAL_MEMBER, MemberDirectory, member, put

HEADERS = ResponseHeaderEncoder(77, 2, 2)


class ApplyingMember:
    """The entry applier of member 2, whose WAL is durable up to index 3."""

    def __init__(self, recovered: RecoveredState, log: Logger) -> None:
        self.applier = recovered.applier
        self.keyspace = self.applier.keyspace
        state = replace(recovered.raft_state, entries=(put(2), put(3)))
        self.raw = RawNode(RaftConfig(2, bytes), state)
        self.pending = PendingProposals()
        self.clock = ManualClock()
        self.events: list[object] = []
        self.entry_applier = EntryApplier(
            applier=self.applier,
            raw=self.raw,
            pending=self.pending,
            on_conf_change=lambda: self.events.append("configuration"),
            divert=self.events.append,
            on_batch_applied=lambda _, cpu_s, times: self.events.append((cpu_s, len(times))),
            headers=HEADERS,
            status_of=errors.status_of,
            log=log,
            limits=ProposalLimits(slow_apply_s=1.0, slow_request_s=4.0),
            environment=Environment(
                now=self.clock,
                thread_time=lambda: self.clock.now / 2,
                is_backend_stalled=lambda _: self.keyspace.revision > 2,
            ),
        )
        self.entry_applier.on_epoch.append(lambda: self.events.append("epoch"))
        self.entry_applier.after_entry.subscribe(
            AfterEntryPhase.FLUSH, lambda: self.events.append("after")
        )

    def apply(self, data: bytes, kind: int = EntryKind.NORMAL) -> list[object]:
        """Applies the next entry, and returns the callbacks that it has caused."""
        self.events.clear()
        entry = Entry(2, self.keyspace.consistent_index.log_index + 1, data, kind)
        if (steps := self.entry_applier.apply(entry)) is not None:
            self.events.append("large")
            run_to_completion(steps)
        assert self.keyspace.consistent_index == ConsistentIndex(2, entry.index)
        assert not self.pending.is_applying
        return self.events.copy()

    def apply_own(
        self, requests: list[EntryRequest], wait_s: float = 0.0, *, is_from_backlog: bool = False
    ) -> list[object]:
        arrived_at = self.clock.now - wait_s
        self.pending.batches[1] = ProposedBatch(
            requests, arrived_at, 0.0, 0, 2, 1.0, is_from_backlog
        )
        self.pending.begin_entry(1)
        return self.apply(encode(requests, 2, 1))


@contextmanager
def applying_member(directory: Path) -> Iterator[ApplyingMember]:
    with (
        closing(Logger(outputs=[str(directory / "log")])) as log,
        MemberDirectory(directory / "member").recovered(INITIAL_MEMBER) as recovered,
    ):
        yield ApplyingMember(recovered, log)


def put_request(caller: object, tag: int, key: bytes = b"k", lease: int = 0) -> EntryRequest:
    request = PutRequest(key=key, lease=lease)
    return EntryRequest(RequestKind.PUT, request.SerializeToString(), request, caller, tag)


def test_each_request_is_completed_or_diverted_even_if_a_response_fails(tmp_path: Path) -> None:
    client = ResponseRecorder()
    broken = Mock(spec=ResponseRecorder)
    broken.reply.side_effect = broken.fail.side_effect = ValueError
    delete = EntryRequest(RequestKind.DELETE_RANGE, b"", DeleteRangeRequest(), client, 3)
    requests = [
        put_request(broken, 3),
        put_request(broken, 4, lease=9),
        put_request(client, 1),
        put_request(client, 2, lease=9),
        delete,
    ]
    with applying_member(tmp_path) as local:
        local.applier.handlers[RequestKind.DELETE_RANGE] = Mock(side_effect=NotPrimaryError)
        local.applier.on_internal_error = internal_errors = Mock()
        assert local.apply_own(requests) == [delete, "after", (0.0, 0)]
    assert client.responses == {1: HEADERS.encode(3), 2: errors.LEASE_NOT_FOUND}
    assert [each.args for each in broken.fail.mock_calls] == [
        (3, errors.INTERNAL),
        (4, errors.LEASE_NOT_FOUND),
        (4, errors.INTERNAL),
    ]
    assert internal_errors.call_count == 2


def test_entries_of_others_record_epochs_and_how_far_the_wal_lags(tmp_path: Path) -> None:
    epoch = Epoch(2, b"sixteen byte ID.")
    with applying_member(tmp_path) as local:
        keyspace = local.keyspace
        local.applier.on_internal_error = internal_errors = Mock()
        assert not local.entry_applier.is_write_stalled()
        keyspace.set_durable_log_position(DurableLogPosition(1, 1))
        assert local.apply(epoch.encode(), EntryKind.EPOCH) == ["epoch", "after"]
        assert load_epochs(keyspace.backend.state)[-1] == epoch
        positions = [keyspace.durable_log_position]
        for index in (3, 4):
            assert local.apply(put(index).data) == ["after"]
            positions.append(keyspace.durable_log_position)
        assert (positions, keyspace.revision) == ([None, None, DurableLogPosition(3, 2)], 3)
        assert local.entry_applier.is_write_stalled()
    assert not internal_errors.called


def test_own_batches_are_timed_and_the_largest_requests_of_slow_ones_logged(tmp_path: Path) -> None:
    with applying_member(tmp_path) as local:
        apply_s = 0.0

        def take_time(_: Any) -> Steps[tuple[int, bytes]]:
            yield None
            local.clock.now += apply_s
            return 1, b""

        local.applier.handlers[RequestKind.COMPACT] = take_time
        slow = EntryRequest(RequestKind.COMPACT, bytes(100), None, MEMBER_CALLER)
        for wait_s, apply_s, count in ((3.0, 1.0, 1), (3.5, 1.0, 1), (0.5, 2.0, 6)):
            puts = [put_request(ResponseRecorder(), 0, b"k" * (1 + n)) for n in range(count)]
            events = local.apply_own([slow, *puts], wait_s, is_from_backlog=True)
            assert events == ["large", "after", (apply_s / 2, count + 2)]
        metrics = local.entry_applier
        assert (metrics.apply_durations.total, metrics.write_latency.total) == (4, 11)
        assert metrics.slow_applies == 1
    fields = "msg", "took", "expected-duration", "waiting-and-syncing", "applying-the-batch"
    logged = read_log_events(tmp_path / "log")
    assert [tuple(event[name] for name in fields) for event in logged] == [
        ("request stats", "4.5s", "4s", "3.5s", "1s"),
        *[("apply request took too long", "2.5s", "1s", "500ms", "2s")] * 5,
    ]
    assert [event["request"] for event in logged] == [
        f"put key:b'{'k' * size}' size:{size + 2}" for size in (1, 6, 5, 4, 3, 2)
    ]


async def test_configuration_change_wakes_only_its_proposer(tmp_path: Path) -> None:
    with applying_member(tmp_path) as local:
        done: list[asyncio.Future[None]] = [asyncio.Future() for _ in range(4)]
        for sequence, future in enumerate(done):
            local.pending.conf_changes[sequence] = PendingConfChange(ConfChange(), future)
        done[3].cancel()
        changes = [
            MemberChange(MemberAction.ADD_LEARNER, member(4)).to_conf_change(2, 1),
            MemberChange(MemberAction.ADD, member(4)).to_conf_change(2, 2),
            MemberChange(MemberAction.REMOVE, member(3)).to_conf_change(2, 3),
            MemberChange(MemberAction.ADD, member(5)).to_conf_change(1, 0),
            ConfChange(),
        ]
        for change in changes:
            assert local.apply(change.encode(), EntryKind.CONF_CHANGE) == ["configuration", "after"]
        membership = local.applier.membership
        assert local.raw.conf_state == membership.conf_state == ConfState((1, 2, 5), (4,))
        assert (sorted(membership.members), list(local.pending.conf_changes)) == ([1, 2, 4, 5], [0])
        assert done[1].exception() is None
        assert isinstance(done[2].exception(), MemberExistsError)
