"""The replicated state depends on the log alone (docs/design.md, invariant 8).

Two state machines apply one random log. The reference forgets all its memory before each request,
and never runs a request in steps. The subject keeps its caches, runs most requests in steps, and
is restarted or given a snapshot wherever it yields. Their responses and tables must be equal.

Nothing here lists the state machine's fields, so a new cache or row needs no change to the checks.
"""

from contextlib import closing
from itertools import chain
from random import Random
from typing import Final

import pytest

from rusd.mvcc.store.backend import Backend, new_batch, scan, scan_prefix
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.limits import KEYSPACE_LIMITS, KeyspaceLimits
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.apply import Applier, ApplyContext
from rusd.statemachine.entry import EntryRequest, encode
from rusd.statemachine.entry import RequestKind as Kind
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.statemachine.membership import MemberChange, Membership
from rusd.storage.engine import Engine
from tests.support.limits import limits_with_rules
from tests.support.mvcc.keyspace_harness import fresh_directory
from tests.support.random_log import FEATURES, RandomLog

_ENTRIES: Final = 25


def _reraise(error: Exception, _kind: int, _message: bytes) -> None:
    raise error


def _load(
    tables: Backend, cache_bytes: int = 1 << 20, limits: KeyspaceLimits = KEYSPACE_LIMITS
) -> Applier:
    """Builds a state machine from its tables alone, as a restart does."""
    lessor = Lessor(lambda: 0.0)
    lessor.load(scan_prefix(tables.state, ROW_PREFIX))
    keyspace = Keyspace(tables, lessor, cache_bytes, lambda: 0.0, limits)
    keyspace.verify_totals()
    keyspace.discard_staged_deletes()
    membership = Membership.load(tables.state)
    if membership is None:
        membership = Membership(1, 1, {1: rpc.Member(ID=1)})
        for row in membership.rows():
            keyspace.set_state_row(*row)
        keyspace.write()
    return Applier(keyspace, lessor, membership, _reraise)


def _decode(applier: Applier, index: int, requests: list[EntryRequest]) -> ApplyContext:
    context = applier.decode_entry(1, index, encode(requests, 1, index))
    context.is_awaited = True
    for number, request in enumerate(context.requests):
        request.tag = number
    return context


def _responses(context: ApplyContext) -> dict[int, object]:
    return {
        **{tag: (revision, body) for _, tag, revision, body in context.results},
        **{tag: type(error) for _, tag, error in context.failures},
    }


def _apply_without_memory(
    tables: Backend, index: int, requests: list[EntryRequest]
) -> dict[int, object]:
    responses: dict[int, object] = {}
    for count, request in enumerate(requests, 1):
        if request.kind != Kind.IDENTITY:
            applier = _load(tables)
            context = _decode(applier, index, requests[:count])
            run_to_completion(applier.apply(context))
            responses |= _responses(context)
            if count < len(requests):
                applier.set_partial_progress(index, count)
                applier.keyspace.write()
    return responses


def _copy_tables(source: Backend, target: Backend) -> None:
    batch = new_batch()
    for name in ("state", "latest", "events", "history"):
        family = getattr(target, f"{name}_family", None)
        for row, _ in scan(getattr(target, name), b"", None):
            batch.delete(row, family)
        for row, value in scan(getattr(source, name), b"", None):
            batch.put(row, value, family)
    target.write(batch)


def _rows(tables: Backend) -> tuple[object, ...]:
    """Returns the stored data, whether or not its deletes are packed into blocks."""
    state = [row for row in scan(tables.state, b"", None) if not row[0].startswith(b"packs/")]
    events = scan_events(tables.events, bytes(12), b"\xff" * 12)
    return state, list(scan(tables.latest, b"", None)), list(events)


def _change_members(applier: Applier, index: int, change: MemberChange) -> type:
    error = applier.change_members(change)
    applier.finish_entry(1, index)
    return type(error)


class Comparison:
    """The two state machines, on empty tables."""

    def __init__(self, rng: Random, reference: Backend, tables: Backend) -> None:
        self._rng = rng
        self._reference = reference
        self._tables = tables
        self._cache_bytes = rng.choice((0, 1 << 20))
        self._small_steps = limits_with_rules(
            max_small_request_keys=rng.choice((1, 1, 3)),
            max_unprepared_keys=rng.choice((0, 1)),
            staged_keys_per_step=2,
        )
        self._subject = self._load_subject()
        self.successful_kinds: set[int] = set()

    def run(self, log: RandomLog) -> None:
        """Applies a log. Raises AssertionError at the first entry after which the two differ."""
        for index in range(1, _ENTRIES + 1):
            entry = log.entry(self._subject) if index > 1 else log.first_entry()
            if isinstance(entry, MemberChange):
                expected = _change_members(_load(self._reference), index, entry)
                assert _change_members(self._subject, index, entry) == expected, f"entry {index}"
            else:
                self._apply(index, entry)
            assert _rows(self._tables) == _rows(self._reference), f"entry {index}"

    def _load_subject(self) -> Applier:
        return _load(self._tables, self._cache_bytes, self._small_steps)

    def _apply(self, index: int, requests: list[EntryRequest]) -> None:
        rng = self._rng
        expected = _apply_without_memory(self._reference, index, requests)
        while self._subject.keyspace.consistent_index.log_index < index:
            context = _decode(self._subject, index, requests)
            steps = chain([None], self._subject.apply(context))  # it also yields between entries
            is_interrupted = any(rng.random() < 0.05 for _ in steps)
            for tag, response in _responses(context).items():
                kind = Kind(requests[tag].kind)
                assert response == expected[tag], f"entry {index}, request {tag}: {kind.name}"
            self.successful_kinds |= {requests[tag].kind for _, tag, _, _ in context.results}
            if is_interrupted and rng.random() < 0.5:
                self._subject = self._load_subject()
            elif is_interrupted:
                _copy_tables(self._reference, self._tables)
                received = self._load_subject()
                self._subject.restore_snapshot(received.keyspace, received.lessor)


@pytest.mark.soak_except("leases-few seeds", "expiry-few seeds", "standby-few seeds")
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(5), id="few seeds", marks=pytest.mark.slow),
        pytest.param(range(5, 100), id="more seeds", marks=pytest.mark.soak),
    ],
)
@pytest.mark.parametrize("feature", FEATURES)
def test_state_depends_only_on_the_log(feature: str, seeds: range) -> None:
    successful_kinds: set[int] = set()
    for seed in seeds:
        print("seed", seed)
        rng = Random(f"{feature} {seed}")
        with (
            fresh_directory() as directory,
            closing(Engine(directory / "reference")) as reference,
            closing(Engine(directory / "subject")) as subject,
        ):
            comparison = Comparison(rng, reference.tables, subject.tables)
            comparison.run(RandomLog(rng, feature))
        successful_kinds |= comparison.successful_kinds
    assert successful_kinds >= {Kind.IDENTITY, *FEATURES[feature]}


def test_random_logs_have_every_request_kind() -> None:
    assert {Kind.BATCH, Kind.IDENTITY, *chain(*FEATURES.values())} == set(Kind)
