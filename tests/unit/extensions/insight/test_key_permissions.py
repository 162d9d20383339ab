"""No rusd-specific RPC reveals a key that its caller may not read, over gRPC or through the JSON
gateway, which the console uses.
"""

import json
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any, Final

import grpc
import pytest
from google.protobuf import json_format
from hypothesis import example, given, settings
from hypothesis import strategies as st

from rusd.pb import insight_pb2 as pb
from rusd.pb import overview_pb2 as overview
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.auth_pb2 import Permission
from tests.support.declared_rpcs import ROUTES, RPCS
from tests.support.members import Member, running_member, rusd_command, wait_for
from tests.support.methods import METHODS, UNARY_METHODS, WATCH_METHOD, GrpcMethod

KEYS: Final = (b"\0", b"\0\0", b"\1", b"a", b"a\0", b"a/b", b"a\xff", b"b", b"\xff", b"\xff\xff")
"""The stored keys: the boundary cases of ranges and prefixes. Key i is put at revision i + 2."""
VALUE: Final = b"stored value"
READABLE: Final[dict[str, tuple[bytes, bytes, tuple[bytes, ...]]]] = {
    "smallest": (b"\0", b"", KEYS[:1]),
    "low": (b"\0", b"a", KEYS[:3]),
    "single": (b"a", b"", KEYS[3:4]),
    "prefix": (b"a", b"b", KEYS[3:7]),
    "high": (b"b", b"\0", KEYS[7:]),
}
"""For each user: the key and range end of its read permission, and the stored keys that it
covers.
"""
_TIMEOUT_S: Final = 30


@dataclass(frozen=True, slots=True)
class Coverage:
    """How to check one RPC."""

    revealed: Callable[[Any], Iterable[bytes]] = lambda _: ()
    """The stored keys that a response contains, or says something about."""
    counted: Callable[[Any], int] = lambda _: 0
    """The number of keys that a response has counted."""
    revealing_request: Any = None
    """A request that reveals keys to root; None for an RPC that reads no keys."""


def _history_keys(response: pb.HistoryResponse) -> list[bytes]:
    return [each.event.kv.key for each in response.revisions]


def _keys_at_keys(response: pb.KeysAtResponse) -> list[bytes]:
    changes = (response.earlier and response.earlier + 1, response.later)
    return [kv.key for kv in response.kvs] + [KEYS[each - 2] for each in changes if each]


COVERAGE: Final = {
    "/rusd.Insight/Usage": Coverage(
        counted=lambda response: response.total.keys, revealing_request=pb.UsageRequest()
    ),
    "/rusd.Insight/Top": Coverage(
        counted=lambda response: response.total.watchers,
        revealing_request=pb.TopRequest(milliseconds=1),
    ),
    "/rusd.Insight/History": Coverage(
        _history_keys, revealing_request=pb.HistoryRequest(key=b"\0")
    ),
    "/rusd.Insight/Diff": Coverage(
        lambda response: [each.before.key or each.after.key for each in response.changes],
        revealing_request=pb.DiffRequest(prefix=b"\0", before=pb.HistoryPoint(revision=1)),
    ),
    "/rusd.Insight/Search": Coverage(
        lambda response: response.keys, revealing_request=pb.SearchRequest(key=b"\0")
    ),
    "/rusd.Insight/KeysAt": Coverage(_keys_at_keys, revealing_request=pb.KeysAtRequest(key=b"\0")),
    "/rusd.Insight/ArchivedHistory": Coverage(
        _history_keys, revealing_request=pb.ArchivedHistoryRequest(key=b"\0")
    ),
    "/rusd.Insight/LastDeletion": Coverage(),
    "/rusd.Insight/RevisionAt": Coverage(),
    "/rusd.Insight/Yaml": Coverage(),
    "/rusd.Overview/Members": Coverage(),
    "/rusd.Overview/Diagnostics": Coverage(),
    **{f"/rusd.Config/{name}": Coverage() for name in ("Set", "Unset", "Show")},
    **{f"/rusd.Login/{name}": Coverage() for name in ("LogOut", "ListPasswordless")},
    "/rusd.Quota/Set": Coverage(),
    "/rusd.Quota/Delete": Coverage(),
    "/rusd.Quota/List": Coverage(),
    "/rusd.Overview/Finalize": Coverage(),
    "/rusd.Overview/AddReadReplica": Coverage(),
    **{
        f"/rusdstandby.Standby/{name}": Coverage()
        for name in ("Status", "Promote", "Abort", "Follow")
    },
}


class Server:
    """A member with an archive, auth, the users of READABLE, and a watcher on each of KEYS."""

    def __init__(self, member: Member, channel: grpc.Channel) -> None:
        self._member = member
        self._channel = channel
        for key in KEYS:
            self._set_up(rpc.PutRequest(key=key, value=VALUE))
        written = time.time()
        wait_for(lambda: self._archived_until() > written, _TIMEOUT_S, "the archive")
        for user in (*READABLE, "root"):
            self._set_up(rpc.AuthUserAddRequest(name=user, password="password"))
            self._set_up(rpc.AuthRoleAddRequest(name=user))
            self._set_up(rpc.AuthUserGrantRoleRequest(user=user, role=user))
        for user, (key, end, _) in READABLE.items():
            permission = Permission(permType=Permission.READ, key=key, range_end=end)
            self._set_up(rpc.AuthRoleGrantPermissionRequest(name=user, perm=permission))
        self._set_up(rpc.AuthEnableRequest())
        self._tokens = {
            user: self._set_up(rpc.AuthenticateRequest(name=user, password="password")).token
            for user in (*READABLE, "root")
        }
        creates = [rpc.WatchRequest(create_request={"key": key}) for key in KEYS]
        self._watch = WATCH_METHOD.bind(channel)(
            iter(creates), metadata=[("token", self._tokens["root"])]
        )
        assert all(next(self._watch).created for _ in KEYS)

    def _set_up(self, request: Any) -> Any:
        return UNARY_METHODS[type(request)].bind(self._channel)(request, timeout=_TIMEOUT_S)

    def _archived_until(self) -> float:
        return float(
            self._set_up(overview.MembersRequest()).members[0].report.archive.complete_until
        )

    def call(self, user: str | None, method: GrpcMethod, request: Any, gateway: bool) -> Any:
        """Returns the response, or None if the request is rejected."""
        headers = {} if user is None else {"authorization": self._tokens[user]}
        if not gateway:
            try:
                call = method.bind(self._channel)
                return call(request, timeout=_TIMEOUT_S, metadata=list(headers.items()))
            except grpc.RpcError:
                return None
        path = next(path for path, route in ROUTES.items() if route.method == method.path.encode())
        with closing(HTTPConnection(self._member.endpoint, timeout=_TIMEOUT_S)) as connection:
            connection.request("POST", path, json_format.MessageToJson(request), headers)
            response = connection.getresponse()
            body = json.load(response)
        return json_format.ParseDict(body, method.response()) if response.status == 200 else None


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    directory = tmp_path_factory.mktemp("permissions")
    flags = "--bcrypt-cost=4", f"--archive-url=file://{directory / 'archive'}"
    with running_member(rusd_command(), directory, flags) as member, member.channel() as channel:
        yield Server(member, channel)


def _field_values(message: Any) -> st.SearchStrategy[dict[str, Any]]:
    """Generates values from a message's descriptor, so that new fields are covered too."""
    fields: dict[str, st.SearchStrategy[Any]] = {}
    for field in message.fields:
        values: st.SearchStrategy[Any]
        if field.type == field.TYPE_MESSAGE:
            values = _field_values(field.message_type)
        elif field.type == field.TYPE_BYTES:
            values = st.sampled_from((b"", b"\0")) | st.sampled_from(KEYS)
        elif field.type == field.TYPE_STRING:
            values = st.sampled_from(KEYS).map(bytes.hex)
        elif field.type == field.TYPE_BOOL:
            values = st.booleans()
        else:
            values = st.integers(0, len(KEYS) + 2)
        fields[field.name] = st.lists(values, max_size=2) if field.is_repeated else values
    return st.fixed_dictionaries({}, optional=fields)


def test_every_rusd_specific_rpc_is_covered() -> None:
    standard = ("/etcdserverpb.", "/v3lockpb.", "/v3electionpb.", "/grpc.health.")
    assert set(COVERAGE) == {path for path in (*METHODS, *RPCS) if not path.startswith(standard)}


@pytest.mark.parametrize("path", COVERAGE)
@pytest.mark.medium
def test_rpc_reveals_only_readable_keys(server: Server, path: str) -> None:
    method = METHODS[path]
    coverage = COVERAGE[path]
    sample = coverage.revealing_request
    if sample is not None:
        for gateway in (False, True):
            response = server.call("root", method, sample, gateway)
            assert list(coverage.revealed(response)) or coverage.counted(response)
    # Each Top waits for half a second, and an RPC that reads no keys has few cases.
    is_brief = sample is None or method.name == "Top"

    @settings(max_examples=settings().max_examples // (10 if is_brief else 1))
    @given(
        _field_values(method.request_descriptor).map(lambda fields: method.request(**fields)),
        st.booleans(),
    )
    @example(sample or method.request(), False)
    @example(sample or method.request(), True)
    def check(request: Any, gateway: bool) -> None:
        users = (None, *READABLE)
        anonymous, *responses = pool.map(lambda u: server.call(u, method, request, gateway), users)
        assert anonymous is None
        for (_, _, readable), response in zip(READABLE.values(), responses, strict=True):
            if response is not None:
                assert set(coverage.revealed(response)) <= set(readable)
                assert coverage.counted(response) <= len(readable)
                assert sample is not None or VALUE not in response.SerializeToString()

    with ThreadPoolExecutor(len(READABLE) + 1) as pool:
        check()
