"""What the audit log records, and that a client cannot evade it."""

import json
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes

import pytest

from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc
from rusd.auth.simple_tokens import TokenRecord, secret_digest
from rusd.extensions.audit.auditor import MAX_REJECTED_TARGETS
from rusd.extensions.audit.fields import MAX_FIELD_BYTES
from rusd.node.linearizable_read import ReadCallback
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.statemachine.entry import RequestKind
from rusd.wire.service import RequestHeaders, UnaryMethod
from tests.support.api.audit import REMOTE, audited_member, columns, read_lines
from tests.support.declared_rpcs import RPCS
from tests.support.inprocess_member import until
from tests.support.methods import METHODS

_FALSE = [{"key": b"missing", "target": "MOD", "mod_revision": 9}]


def _put(key: bytes, lease: int = 0) -> dict[str, Any]:
    return {"request_put": {"key": key, "value": b"SECRET", "lease": lease}}


@pytest.mark.medium
async def test_every_registered_method_is_classified_and_audits_denials(tmp_path: Path) -> None:
    requests: dict[str, dict[str, Any]] = {
        "Watch": {"create_request": {"key": b"k"}},
        "Range": {"key": b"k"},
        "RangeStream": {"key": b"k"},
    }
    async with audited_member(tmp_path) as audited:
        for path in [method.path for method in audited.member.services.methods]:
            if RPCS[path].access is not Access.PUBLIC:
                name = METHODS[path].name
                call = audited.call(None, path, token="SECRET", **requests.get(name, {}))
                if name != "Watch":
                    await call
                (line,) = await audited.new_lines()
                assert line["operation"].endswith(f".{name}")
                assert (line["outcome"], line["remote"]) == ("denied", REMOTE)
        assert "SECRET" not in audited.path.read_text()


@pytest.mark.medium
async def test_every_audited_method_records_a_permitted_call(tmp_path: Path) -> None:
    requests: dict[str, dict[str, Any]] = {"Txn": {"success": [_put(b"k")]}, "Alarm": {"action": 2}}
    paths = [path for path in METHODS if RPCS[path].audit is Audit.ALL]
    async with audited_member(tmp_path) as audited:
        for path in sorted(paths, key=lambda path: path.endswith("AuthDisable")):
            name = METHODS[path].name
            await audited.call("root", path, **requests.get(name, {}))
            (line,) = await audited.new_lines()
            assert line["operation"].endswith(f".{name}")
            assert line["user"] == ("(unknown)" if name == "Authenticate" else "root")


async def test_new_method_is_audited_even_if_it_never_responds(tmp_path: Path) -> None:
    calls: list[Any] = []
    async with audited_member(tmp_path) as audited:
        await audited.call("root", "/AuthDisable")
        erase = Rpc("/new.Service/Erase", calls.extend, Access.ROOT, Audit.ALL)
        audited.member.services.rpcs[erase.path] = erase
        audited.channel.dispatcher.register([UnaryMethod(erase.path, calls.extend)])
        audited.channel.call(RequestHeaders(b"/new.Service/Erase", {}), b"", print)
        await until(lambda: calls, "the call is dispatched")
    lines = read_lines(audited.path)
    assert columns(lines[1:], "operation outcome") == [("Service.Erase", "unknown")]


async def test_writes_and_denials_are_recorded_but_not_reads(tmp_path: Path) -> None:
    async with audited_member(tmp_path) as audited:
        await audited.call("both", "/Put", key=b"p1", value=b"SECRET")
        await audited.call("both", "/Range", key=b"p1")
        await audited.call("both", "/Txn", success=[{"request_range": {"key": b"p1"}}])
        await audited.call("both", "/Alarm")
        await audited.call("both", "/DeleteRange", key=b"p", range_end=b"q", prev_kv=True)
        await audited.call("both", "/Put", key=b"a", lease=1)
        await audited.call("reader", "/DeleteRange", key=b"a")
        await audited.call("reader", "/Range", key=b"x", range_end=b"y")
        await audited.call("reader", "/Txn", compare=[{"key": b"x", "value": b"SECRET"}])
        await audited.call(None, "/Put", key=b"a")
        audited.call("reader", "Watch/Watch", create_request={"key": b"x"})
        names = "user operation key range-end revision deleted outcome"
        assert columns(await audited.new_lines(), names) == [
            ("both", "KV.Put", "p1", None, 2, None, "ok"),
            ("both", "KV.DeleteRange", "p", "q", 3, 1, "ok"),
            ("both", "KV.Put", "a", None, None, None, "failed"),
            ("reader", "KV.DeleteRange", "a", None, None, None, "denied"),
            ("reader", "KV.Range", "x", "y", None, None, "denied"),
            ("reader", "KV.Txn", "x", None, None, None, "denied"),
            ("", "KV.Put", "a", None, None, None, "denied"),
            ("reader", "Watch.Watch", "x", None, None, None, "denied"),
        ]
        assert "SECRET" not in audited.path.read_text()


async def test_txn_records_exactly_the_writes_of_the_executed_branches(tmp_path: Path) -> None:
    inner = {"compare": _FALSE, "success": [_put(b"no")], "failure": [_put(b"deep")]}
    middle = {"success": [{"request_txn": {}}, {"request_txn": inner}], "failure": [_put(b"not")]}
    failure = [{"request_delete_range": {"key": b"gone"}}, {"request_txn": middle}]
    async with audited_member(tmp_path) as audited:
        await audited.call("root", "/Txn", compare=_FALSE, success=[_put(b"x")], failure=failure)
        await audited.call("root", "/Txn", success=[_put(b"a"), _put(b"b")])
        for _ in range(2):
            is_new = [{"key": b"c", "target": "MOD", "mod_revision": 0}]
            await audited.call("root", "/Txn", compare=is_new, success=[_put(b"c")])
        assert columns(await audited.new_lines(), "action key revision outcome") == [
            ("delete", "gone", 2, "ok"),
            ("put", "deep", 2, "ok"),
            ("put", "a", 3, "ok"),
            ("put", "b", 3, "ok"),
            ("put", "c", 4, "ok"),
            ("put", "c", None, "skipped"),
        ]


async def test_only_rejected_txns_are_abridged(tmp_path: Path) -> None:
    puts = [_put(b"%d" % number) for number in range(100)]
    async with audited_member(tmp_path) as audited:
        await audited.call("nobody", "/Txn", success=puts)
        expected = [(100 - MAX_REJECTED_TARGETS,)] * MAX_REJECTED_TARGETS
        assert columns(await audited.new_lines(), "omitted") == expected
        await audited.call("root", "/Put", key=b"large", value=bytes(10_000))
        audited.member.keyspace.responses.max_txn_bytes = 1000
        await audited.call("root", "/Txn", success=[*puts, {"request_range": {"key": b"large"}}])
        assert columns((await audited.new_lines())[1:], "outcome") == [("unknown",)] * 100


async def test_rejected_call_adds_at_most_6_kib(tmp_path: Path) -> None:
    key = b"\xff" * 2000
    text = "\U0001f600" * 2000
    deletes = [{"request_delete_range": {"key": key, "range_end": key}}] * 100
    calls: list[tuple[str, dict[str, Any]]] = [
        ("/Txn", {"success": deletes}),
        ("/RoleGrantPermission", {"name": text, "perm": {"key": key, "range_end": key}}),
        ("/UserGrantRole", {"user": text, "role": text}),
    ]
    async with audited_member(tmp_path) as audited:
        for method, fields in calls:
            await audited.call("nobody", method, **fields)
            (line,) = await audited.new_lines()
            assert line.get("omitted") == (99 if method == "/Txn" else None)
            assert len(json.dumps(line)) <= 6 << 10


async def test_prefix_filter_keeps_overlapping_ranges_and_denials(tmp_path: Path) -> None:
    inside = [(b"m/", b""), (b"a", b"n"), (b"\0", b"\0"), (b"a", b"m/\0"), (b"m/z", b"n")]
    outside = [(b"m", b""), (b"a", b"m/"), (b"m0", b"x"), (b"y", b"\0")]
    async with audited_member(tmp_path, "--audit-log-prefixes=m/,x") as audited:
        for key, end in inside + outside:
            delete = {"request_delete_range": {"key": key, "range_end": end}}
            await audited.call("root", "/DeleteRange", key=key, range_end=end)
            await audited.call("root", "/Txn", success=[{"request_txn": {"success": [delete]}}])
            assert len(await audited.new_lines()) == 2 * ((key, end) in inside), (key, end)
        await audited.call("root", "/Put", key=b"a")
        await audited.call("root", "/Txn", success=[_put(b"a"), _put(b"x1")])
        await audited.call("nobody", "/Put", key=b"b")
        # A repeated key field, and a padded length, which is malformed.
        await audited.call("root", "/Put", b"\x0a\x01a\x12\x00", key=b"x2")
        await audited.call("root", "/Put", b"\x0a\x82" + b"\x80" * 7 + b"\x00x3\x12\x00")
        assert columns(await audited.new_lines(), "key") == [("x1",), ("b",), ("x2",), (None,)]


@pytest.mark.parametrize("count", [1, KeyCountRules().max_small_request_keys + 1])
@pytest.mark.medium
async def test_keys_deleted_with_a_lease_are_recorded(tmp_path: Path, count: int) -> None:
    keys = sorted(b"m/%d" % number for number in range(count))
    flags = "--audit-log-prefixes=m/", f"--max-txn-ops={count + 1}"
    async with audited_member(tmp_path, *flags) as audited:
        for lease, key_list in ((1, [b"other", *keys]), (-2, [b"m/expires"])):
            await audited.call("root", "/LeaseGrant", ID=lease, TTL=60)
            await audited.call("root", "/Txn", success=[_put(key, lease) for key in key_list])
        await audited.call("nobody", "/LeaseKeepAlive", ID=-2)
        assert columns((await audited.new_lines())[-3:], "lease outcome") == [
            ("fffffffffffffffe", outcome) for outcome in ("ok", "ok", "denied")
        ]
        await audited.call("root", "/LeaseRevoke", ID=1)
        audited.member.clock.now += 100
        await until(lambda: audited.member.keyspace.revision == 5, "the lease expires")
        *revoked, call, expired = columns(await audited.new_lines(), "user operation key revision")
        assert sorted(revoked) == [("root", "Lease.Revoked", key.decode(), 4) for key in keys]
        assert call == ("root", "Lease.LeaseRevoke", None, 4)
        assert expired == ("", "Lease.Expired", "m/expires", 5)


async def test_lock_and_election_writes_name_their_client(tmp_path: Path) -> None:
    async with audited_member(tmp_path) as audited:
        await audited.call("both", "/LeaseGrant", ID=1, TTL=60)
        await audited.call("both", "Lock/Lock", name=b"p", lease=1)
        await audited.call("both", "/Proclaim", leader={"key": b"a"}, value=b"SECRET")
        await audited.call("both", "/Resign", leader={"key": b"a", "rev": 3})
        await audited.call("both", "/Unlock", key=b"p/1")
        writes = [("put", "p/1"), ("put", "a"), ("delete", "a"), ("delete", "p/1")]
        assert columns((await audited.new_lines())[1:], "action key user remote outcome") == [
            (*write, "both", REMOTE, "ok") for write in writes
        ]


async def test_write_is_recorded_after_its_client_has_cancelled(tmp_path: Path) -> None:
    async with audited_member(tmp_path) as audited:
        replica = audited.member.replica
        replica._next_slice_scheduled = True
        call = audited.call("root", "/Put", key=b"k")
        await until(lambda: replica.raw.commit > replica.applied_index, "it is committed")
        call.cancel()
        assert not await audited.new_lines()
        replica._apply_next_slice()
        assert columns(await audited.new_lines(), "user key outcome") == [("root", "k", "ok")]


@pytest.mark.interpreted
async def test_user_is_known_if_its_token_is_valid_only_at_admission(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with audited_member(tmp_path) as audited:
        member = audited.member
        waiting: list[ReadCallback] = []
        monkeypatch.setattr(
            member.consensus.read_barrier, "wait", lambda _, done: waiting.append(done)
        )
        index = member.replica.applied_index + 1
        member.applier.auth_applier.tokens.add(TokenRecord("root", secret_digest("s"), b""), index)
        call = audited.call(None, "/AuthDisable", token=f"s.{index}")
        await until(lambda: waiting, "the call waits")
        await member.propose(RequestKind.PUT, rpc.PutRequest(key=b"k"))
        waiting.pop()(None)
        await call
        assert columns(await audited.new_lines(), "user outcome") == [("root", "ok")]


@pytest.mark.medium
async def test_logins_and_administration_reveal_no_secret(tmp_path: Path) -> None:
    async with audited_member(tmp_path) as audited:
        await audited.call("root", "/UserAdd", name="u", password="SECRET", hashedPassword="SECRET")
        await audited.call("root", "/UserGrantRole", user="u", role="root")
        await audited.call("root", "/RoleGrantPermission", name="both", perm={"key": b"k"})
        login = await audited.call(None, "/Authenticate", name="u", password="SECRET")
        await audited.call(None, "/Authenticate", name="u", password="SECRET2")
        await audited.call(None, "/Authenticate", name="SECRET")
        assert columns(await audited.new_lines(), "user name role permission key outcome") == [
            ("root", "u", None, None, None, "ok"),
            ("root", "u", "root", None, None, "ok"),
            ("root", "both", None, "READ", "k", "ok"),
            ("u", None, None, None, None, "ok"),
            ("u", None, None, None, None, "denied"),
            ("(unknown)", None, None, None, None, "denied"),
        ]
        await audited.call("root", "/Follow", remote={"endpoints": ["ftp://u:SECRET@host"]})
    assert isinstance(login, bytes)
    assert rpc.AuthenticateResponse.FromString(login).token not in audited.path.read_text()
    assert "SECRET" not in audited.path.read_text()


@pytest.mark.medium
async def test_hostile_keys_and_names_stay_within_their_field(tmp_path: Path) -> None:
    forged = '"}\n{"user":"x\\\u2028\x1b%41'
    keys = [forged.encode(), bytes(range(256)), b"\xff" * 1_000_000]
    async with audited_member(tmp_path) as audited:
        for key in keys:
            await audited.call("root", "/Put", key=key)
        await audited.call(forged, "/RoleAdd", name=forged * 10_000)
        await audited.call("root", "/Txn", b"\xff")
        *puts, role, malformed = await audited.new_lines()
    assert [unquote_to_bytes(put["key"]) for put in puts] == [key[:MAX_FIELD_BYTES] for key in keys]
    assert puts[-1]["key-sha256"] == sha256(keys[-1]).hexdigest()
    assert (role["user"], malformed["outcome"]) == (forged, "failed")
    assert audited.path.stat().st_size < 10_000
