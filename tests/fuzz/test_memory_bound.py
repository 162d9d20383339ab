"""Random mixes of costly calls keep a member within its memory, and leave nothing reserved.

The member samples, audits and traces the calls.
"""

import json
import re
from collections.abc import Iterable
from pathlib import Path
from random import Random

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.insight_pb2 import DiffRequest, Grouping, HistoryPoint, TopRequest, UsageRequest
from tests.support.members import Member, rusd_command, wait_for
from tests.support.methods import UNARY_METHODS
from tests.support.overload import (
    JSON_RANGE,
    KV,
    MIB,
    WATCH,
    Flood,
    flooding,
    load_keys,
    memory_bytes,
    observer_flags,
)

_MEMORY_BYTES = 512 * MIB
_TIMEOUT_S = 120
_DATA = {b"s": (5000, 10), b"m": (5000, 4000), b"l": (30, MIB)}
"""The number of keys and the size of their values, by prefix."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Uses the seeds from --seed, or a fixed one. `make soak` runs others."""
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", metafunc.config.getoption("--seed") or (1,))


def _random_range(random: Random) -> rpc.RangeRequest:
    prefix = random.choice(list(_DATA))
    if random.random() < 0.2:
        return rpc.RangeRequest(key=prefix + b"1")
    return rpc.RangeRequest(
        key=prefix,
        range_end=random.choice((prefix + b"~", b"\0")),
        limit=random.choice((0, 0, 1, 500)),
        revision=random.choice((0, 0, 110)),
        sort_target=random.choice(("KEY", "KEY", "MOD", "VALUE")),
        serializable=random.random() < 0.5,
    )


def _random_flood(random: Random) -> Flood:
    read = _random_range(random)
    value = random.randbytes(random.choice((10, 15_000, 60_000, MIB)))
    put = rpc.PutRequest(key=b"l0", value=value, prev_kv=random.random() < 0.5)
    reads = [rpc.RequestOp(request_range=_random_range(random))] * random.choice((1, 3, 20))
    watch = rpc.WatchCreateRequest(
        key=read.key, range_end=read.range_end, start_revision=read.revision, prev_kv=put.prev_kv
    )
    calls: list[tuple[str, Message]] = [
        (KV + "Range", read),
        (KV + "RangeStream", read),
        (KV + "Put", put),
        (KV + "Txn", rpc.TxnRequest(success=reads)),
        (KV + "Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_put=put), *reads])),
        (WATCH, rpc.WatchRequest(create_request=watch)),
        (JSON_RANGE, read),
    ]
    path, request = random.choice(calls)
    message = (
        json.dumps(MessageToDict(request)).encode()
        if path == JSON_RANGE
        else request.SerializeToString()
    )
    return Flood(
        path,
        [message] * (random.choice((1, 1000)) if path == WATCH else 1),
        connections=random.choice((2, 20)),
        depth=random.choice((5, 200)),
        reads=random.random() < 0.6,
        withheld_bytes=int(random.random() < 0.1),
    )


def _metric(member: Member, name: str) -> float:
    return float(re.findall(rf"^{name} (.*)$", member.get("/metrics").decode(), re.MULTILINE)[0])


@pytest.mark.soak
def test_random_floods_stay_within_the_memory(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    _check_floods(tmp_path, ([_random_flood(random) for _ in range(4)] for _ in range(3)))


_SHORT_RESPONSES: dict[str, Message] = {
    "large later events": rpc.RangeRequest(key=b"s", range_end=b"t", limit=1, revision=110),
    "many later events": rpc.RangeRequest(key=b"s1", revision=2),
    "filtered large values": rpc.RangeRequest(key=b"l", range_end=b"m", max_mod_revision=1),
    "keys of old large values": rpc.RangeRequest(
        key=b"l", range_end=b"m", revision=130, keys_only=True
    ),
    "diff": DiffRequest(
        prefix=b"s1", before=HistoryPoint(revision=110), after=HistoryPoint(revision=120)
    ),
}


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.parametrize("name", _SHORT_RESPONSES)
def test_reads_that_hold_more_than_they_return_stay_within_the_memory(
    tmp_path: Path, name: str
) -> None:
    message = _SHORT_RESPONSES[name].SerializeToString()
    path = "/rusd.Insight/Diff" if name == "diff" else KV + "Range"
    _check_floods(tmp_path, [[Flood(path, [message], connections=20, depth=50)]])


@pytest.mark.slow
def test_scans_of_all_keys_stay_within_the_memory(tmp_path: Path) -> None:
    scan = UsageRequest(grouping=Grouping(depth=9, delimiter=b"7")).SerializeToString()
    _check_floods(tmp_path, [[Flood("/rusd.Insight/Usage", [scan], connections=20, depth=200)]])


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.parametrize(
    "flood",
    [
        Flood(KV + "Put", [bytes(MIB)], connections=20, depth=5, withheld_bytes=1),
        Flood(JSON_RANGE, [bytes(2_000_000)], connections=300),
        Flood(WATCH, [bytes(MIB)], connections=60, depth=5, withheld_bytes=1),
    ],
    ids=["grpc", "http1", "stream"],
)
def test_flood_without_an_account_is_rejected_or_disconnected_instead_of_a_user(
    tmp_path: Path, flood: Flood
) -> None:
    member = Member(rusd_command(), tmp_path, (f"--memory-limit={_MEMORY_BYTES}",))
    try:
        member.start()
        load_keys(member, b"l", 60, MIB)
        with member.channel() as channel:
            for request in (
                rpc.AuthUserAddRequest(name="root", password="secret"),
                rpc.AuthUserGrantRoleRequest(user="root", role="root"),
                rpc.AuthEnableRequest(),
                rpc.AuthenticateRequest(name="root", password="secret"),
            ):
                response = UNARY_METHODS[type(request)].bind(channel)(request, timeout=_TIMEOUT_S)
            with flooding(member.port, [flood]) as counts:
                wait_for(
                    lambda: counts.disconnected or counts.rejected >= 300,
                    _TIMEOUT_S,
                    "the flood to be rejected, or to fill the anonymous clients' share",
                )
                for _ in range(3):
                    listed = UNARY_METHODS[rpc.RangeRequest].bind(channel)(
                        rpc.RangeRequest(key=b"l", range_end=b"m"),
                        timeout=_TIMEOUT_S,
                        metadata=[("token", response.token)],
                    )
                    assert len(listed.kvs) == 60
        assert 0 < memory_bytes(member.pid, "VmHWM") <= _MEMORY_BYTES
        closed_count = _metric(member, 'rusd_client_refusals_total{limit="memory"}')
        assert bool(closed_count) == (flood.path == WATCH), "the uploads' bodies are not kept"
        assert not _metric(member, 'rusd_client_refusals_total{limit="slow-client"}')
    finally:
        member.kill()


def _check_floods(tmp_path: Path, rounds: Iterable[list[Flood]]) -> None:
    member = Member(
        rusd_command(), tmp_path, (f"--memory-limit={_MEMORY_BYTES}", *observer_flags(tmp_path))
    )
    try:
        member.start()
        for prefix, (count, size) in _DATA.items():
            load_keys(member, prefix, count, size)
        for floods in rounds:
            summary = [
                (each.path, each.messages[0][-30:], each.connections, each.depth, each.reads)
                for each in floods
            ]
            with flooding(member.port, floods), member.channel() as channel:
                top = (
                    UNARY_METHODS[TopRequest].bind(channel).future(TopRequest(milliseconds=60_000))
                )
                get = UNARY_METHODS[rpc.RangeRequest].bind(channel)
                for _ in range(200):  # so many event loop iterations pass, on any machine
                    get(rpc.RangeRequest(key=b"s1"), timeout=_TIMEOUT_S, wait_for_ready=True)
                    assert memory_bytes(member.pid, "VmHWM") <= _MEMORY_BYTES, summary
                top.cancel()
            wait_for(
                lambda: _metric(member, "rusd_client_memory_used_bytes") < 10_000,
                _TIMEOUT_S,
                f"the release of all memory after {summary}",
                # The member is still logging and auditing thousands of canceled calls.
                retry_on=(TimeoutError,),
            )
        assert 0 < memory_bytes(member.pid, "VmHWM") <= _MEMORY_BYTES
        errors = [line for line in member.log.splitlines() if '"level":"error"' in line]
        assert not [line for line in errors if "Failed to export traces" not in line]
    finally:
        member.kill()
