"""The JSON gateway responds like etcd's on every path, to valid and invalid bodies."""

import base64
import http.client
import json
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import grpc
import pytest

from tests.conftest import StartMember
from tests.support.certificates import Certificates
from tests.support.compat.gateway import (
    TIMEOUT_S,
    GatewayResponse,
    curl_command,
    http_request,
    normalize_json,
    post,
    stream_lines,
)
from tests.support.members import Member, free_ports, wait_for


@pytest.fixture(scope="module")
def etcd_command(etcd37_command: tuple[str, ...]) -> tuple[str, ...]:
    """Compares with 3.7, because 3.5 has an older grpc-gateway, with other error bodies."""
    return etcd37_command


def b64(text: str) -> str:
    """Encodes text as base64, the JSON representation of bytes fields."""
    return base64.b64encode(text.encode()).decode()


FOO = b64("foo")
BAR = b64("bar")
PUT_BODY = f'{{"key":"{FOO}","value":"{BAR}"}}'

# The request bodies for each path, in order. Some depend on the effects of earlier paths.
BODIES_BY_PATH: dict[str, list[str]] = {
    "/v3/kv/put": [
        PUT_BODY,
        f'{{"key":"{FOO}","value":"{BAR}","prev_kv":true}}',
        f'{{"key":"{FOO}","value":"{BAR}","prevKv":true,"ignoreLease":false}}',
        f'{{"key":"{FOO}","ignore_value":true,"value":"{BAR}"}}',
        f'{{"key":"{FOO}","value":"{BAR}","lease":"7777"}}',
        '{"key":"_-8","value":"/+8="}',
    ],
    "/v3/kv/range": [
        f'{{"key":"{FOO}"}}',
        '{"key":"AA==","rangeEnd":"AA==","sortOrder":"DESCEND","sort_target":"MOD"}',
        '{"key":"AA==","range_end":"AA==","sort_order":2,"limit":"1"}',
        '{"key":"AA==","range_end":"AA==","count_only":true}',
        '{"key":"AA==","range_end":"AA==","keys_only":true,"limit":1.0}',
        f'{{"key":"{FOO}","limit":1e2}}',
        f'{{"key":"{FOO}","limit":1.5}}',
        f'{{"key":"{FOO}","limit":"x"}}',
        f'{{"key":"{FOO}","limit":9223372036854775808}}',
        f'{{"key":"{FOO}","limit":1e999999999}}',
        f'{{"key":"{FOO}","sort_order":"BAD"}}',
        f'{{"key":"{FOO}","sort_order":true}}',
        f'{{"key":"{FOO}","serializable":"true"}}',
        f'{{"key":"{FOO}","serializable":1}}',
        f'{{"key":"{FOO}","revision":"100000"}}',
        f'{{"key":"{FOO}"}} behind',
        f'{{"key":"{FOO}"}}{{"key":"AA=="}}',
        f'{{"key":"{FOO}","key":"AA=="}}',
        f'{{"key":"{FOO}","limit":1,"rangeEnd":"AA==","range_end":"AA=="}}',
        f'{{"key":"{FOO}",}}',
        f'{{"key" "{FOO}"}}',
        f'{{"key":"{FOO}" "limit":1}}',
        f'{{key:"{FOO}"}}',
        f'{{"key":"{FOO}","limit":NaN}}',
        f'{{"key":"{FOO}","limit":nul}}',
        f'\n {{\n  "key":\n "{FOO}", "limit":\n  {{}}}}',
        '{"key":"Zm9v!!"}',
        '{"key":"Zm9v\\n"}',
        '{"key":"Zm9v\n"}',
        '{"key":"Zm9v\\x"}',
        '{"key":[1,2]}',
        '{"key":{"a":[1,"]"],"b":"\\""}}',
        '{"key":"AA==',
        '"text"',
        "1",
        "true",
        "é",
    ],
    "/v3/kv/txn": [
        f'{{"compare":[{{"target":"VERSION","key":"{FOO}","version":"0","result":"GREATER"}}],'
        f'"success":[{{"request_put":{{"key":"{FOO}","value":"eA=="}}}},'
        f'{{"requestRange":{{"key":"{FOO}"}}}},{{"request_delete_range":{{"key":"eQ=="}}}}],'
        f'"failure":[{{"request_txn":{{}}}}]}}',
        f'{{"compare":[{{"target":"VERSION","key":"{FOO}","version":"0","mod_revision":"1"}}]}}',
        f'{{"success":[{{"request_put":{{"key":"{FOO}"}},"request_range":{{}}}}]}}',
        f'{{"success":{{"request_put":{{"key":"{FOO}"}}}}}}',
        '{"success":[1]}',
        '{"success":[null]}',
        '{"success":[{}]}',
        '{"success":[{"request_put":{"key":1}}]}',
    ],
    "/v3/kv/deleterange": [f'{{"key":"{FOO}","prev_kv":true}}', f'{{"key":"{FOO}"}}'],
    "/v3/kv/compaction": ['{"revision":"2"}', '{"revision":2}', '{"revision":"99999"}'],
    "/v3/lease/grant": ['{"ID":"77","TTL":"600"}', '{"ID":77,"TTL":1}', '{"TTL":"99999999999"}'],
    "/v3/lease/timetolive": ['{"ID":"77","keys":true}', '{"ID":"78"}'],
    "/v3/kv/lease/timetolive": ['{"ID":"77","keys":true}', '{"id":"77"}'],
    "/v3/lease/leases": [],
    "/v3/kv/lease/leases": [],
    "/v3/lease/keepalive": ['{"ID":77}', '{"ID":77}{"ID":78} {"ID":"79"}\n'],
    "/v3/lease/revoke": ['{"ID":"77"}', '{"ID":"77"}'],
    "/v3/kv/lease/revoke": ['{"ID":"77"}'],
    "/v3/watch": [],
    "/v3/cluster/member/list": ['{"linearizable":true}'],
    "/v3/cluster/member/add": ['{"peerURLs":["no URL"]}', '{"peerURLs":"http://a:1"}'],
    "/v3/cluster/member/remove": ['{"ID":"1"}'],
    "/v3/cluster/member/update": ['{"ID":"1","peerURLs":["http://127.0.0.1:1"]}'],
    "/v3/cluster/member/promote": ['{"ID":"1"}'],
    "/v3/maintenance/alarm": [
        '{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}',
        '{"action":"GET","alarm":"NOSPACE"}',
        '{"action":"DEACTIVATE","memberID":"1","alarm":1}',
    ],
    "/v3/maintenance/status": [],
    "/v3/maintenance/defragment": [],
    "/v3/maintenance/hash": [],
    "/v3/maintenance/hashkv": ['{"revision":"99999"}'],
    "/v3/maintenance/transfer-leadership": ['{"targetID":"1"}'],
    "/v3/maintenance/snapshot": [],
    "/v3/auth/status": [],
    "/v3/auth/authenticate": ['{"name":"u","password":"p"}'],
    "/v3/auth/enable": [],
    "/v3/auth/disable": [],
    "/v3/auth/role/add": ['{"name":"r"}', '{"name":"r"}'],
    "/v3/auth/role/grant": [
        f'{{"name":"r","perm":{{"permType":"READWRITE","key":"{FOO}","range_end":"AA=="}}}}',
        f'{{"name":"none","perm":{{"permType":2,"key":"{FOO}"}}}}',
    ],
    "/v3/auth/role/get": ['{"role":"r"}', '{"role":"none"}', '{"role":"\\u00e9"}'],
    "/v3/auth/role/list": [],
    "/v3/auth/role/revoke": [f'{{"role":"r","key":"{FOO}","rangeEnd":"AA=="}}', '{"role":"r"}'],
    "/v3/auth/user/add": [
        '{"name":"u","password":"p","options":{"no_password":false}}',
        '{"name":"n","options":{"noPassword":true}}',
        '{"name":"u","password":"p"}',
    ],
    "/v3/auth/user/get": ['{"name":"u"}', '{"name":"none"}'],
    "/v3/auth/user/list": [],
    "/v3/auth/user/changepw": ['{"name":"u","password":"q"}', '{"name":"none","password":"q"}'],
    "/v3/auth/user/grant": ['{"user":"u","role":"r"}', '{"user":"u","role":"none"}'],
    "/v3/auth/user/revoke": ['{"name":"u","role":"r"}', '{"name":"u","role":"r"}'],
    "/v3/auth/user/delete": ['{"name":"u"}', '{"name":"u"}'],
    "/v3/auth/role/delete": ['{"role":"r"}', '{"role":"r"}'],
    "/v3/lock/lock": ['{"name":"bA==","lease":"5"}'],
    "/v3/lock/unlock": ['{"key":"bm9uZQ=="}'],
    "/v3/election/campaign": ['{"name":"ZQ==","lease":"5","value":"dg=="}'],
    "/v3/election/leader": ['{"name":"ZQ=="}'],
    "/v3/election/proclaim": [
        '{"leader":{"name":"ZQ==","key":"ZS8x","rev":"3","lease":"1"},"value":"dg=="}',
        '{"leader":{}}',
    ],
    "/v3/election/resign": ['{"leader":{"key":"ZS8x","rev":"3","lease":"1"}}', '{"leader":{}}'],
    "/v3/election/observe": [],
}
DOWNGRADE_PATH = "/v3/maintenance/downgrade"
RUSD_ONLY_BODIES = {
    "/v3/insight/usage": '{"grouping":{"depth":2},"keysOnly":true}',
    "/v3/insight/top": '{"milliseconds":500}',
    "/v3/insight/history": f'{{"key":"{FOO}"}}',
    "/v3/insight/diff": '{"before":{"revision":"1"},"after":{}}',
    "/v3/insight/search": f'{{"key":"{FOO}","parts":["{FOO}"]}}',
    "/v3/insight/revisionat": '{"revision":"1"}',
    "/v3/insight/yaml": f'{{"values":["{FOO}"]}}',
    "/v3/overview/diagnostics": "{}",
    "/v3/overview/finalize": "{}",
    "/v3/overview/members": "{}",
    "/v3/config/set": '{"name":"max-txn-ops","value":"128"}',
    "/v3/config/show": "{}",
    "/v3/config/unset": '{"name":"max-txn-ops"}',
    "/v3/quota/set": '{"max_keys":"1000000"}',
    "/v3/quota/list": "{}",
    "/v3/auth/user/passwordless": "{}",
    "/v3/quota/delete": "{}",
    "/v3/standby/abort": "{}",
    "/v3/insight/lastdeletion": f'{{"key":"{FOO}"}}',
    "/v3/standby/status": "{}",
}
"""A request body for each path that is specific to rusd."""
ARCHIVE_PATHS = {"/v3/insight/keysat", "/v3/insight/archivedhistory"}
"""The rusd-specific paths that need a backup archive."""
ADD_READ_REPLICA_PATH = "/v3/overview/addreadreplica"
LOGOUT_PATH = "/v3/auth/logout"
SWITCHOVER_PATHS = {f"/v3/standby/{name}" for name in ("promote", "follow")}
UNEXPECTED_BODIES = ["[]", "null", "{", "no JSON", '{"no_such_field":[{"a":null}]}']
EMPTY_BODIES = ["", "{}"]

# Paths on which an empty request blocks forever, returns differing IDs, or gets rusd's own error.
PATHS_WITHOUT_EMPTY_REQUEST = {
    *("/v3/watch", "/v3/lock/lock", "/v3/election/campaign", "/v3/election/observe"),
    "/v3/maintenance/downgrade",
}
# etcd's gateway does not report bad JSON in a request stream: watch hangs, keepalive succeeds.
REQUEST_STREAM_PATHS = {"/v3/watch", "/v3/lease/keepalive"}


def test_every_gateway_route_is_covered() -> None:
    from tests.support.declared_rpcs import ROUTES

    assert (
        BODIES_BY_PATH.keys()
        | RUSD_ONLY_BODIES.keys()
        | ARCHIVE_PATHS
        | SWITCHOVER_PATHS
        | {DOWNGRADE_PATH, ADD_READ_REPLICA_PATH, LOGOUT_PATH}
        == ROUTES.keys()
    )


def test_gateway_rejects_downgrade(subject: Member) -> None:
    response = post(subject, DOWNGRADE_PATH, '{"action":"ENABLE","version":"3.6"}')
    assert response.status == 400
    assert isinstance(response.body, dict)
    assert "nothing to downgrade" in str(response.body["message"])


def test_gateway_rejects_a_read_replica_with_invalid_urls(subject: Member) -> None:
    response = post(subject, ADD_READ_REPLICA_PATH, '{"peerURLs":["no URL"]}')
    assert response.status == 400
    assert "member URLs are invalid" in str(response.body)


def test_gateway_rejects_a_logout_without_authentication(subject: Member) -> None:
    assert "authentication is not enabled" in str(post(subject, LOGOUT_PATH, "{}").body)


@pytest.mark.parametrize("path", sorted(SWITCHOVER_PATHS))
def test_gateway_rejects_a_switchover_without_another_cluster(path: str, subject: Member) -> None:
    response = post(subject, path, "{}")
    assert response.status == 400
    assert "rusd: " in str(response.body)


@pytest.mark.parametrize("path", RUSD_ONLY_BODIES)
def test_gateway_serves_rusd_specific_services(path: str, subject: Member) -> None:
    response = post(subject, path, RUSD_ONLY_BODIES[path])
    assert response.status == 200
    assert isinstance(response.body, dict)
    assert response.body.keys() & {"header", "texts"}


@pytest.mark.parametrize("path", sorted(ARCHIVE_PATHS))
def test_archive_routes_fail_without_archive(path: str, subject: Member) -> None:
    response = post(subject, path, f'{{"key":"{FOO}"}}')
    assert response.status == 400
    assert "no archive" in str(response.body)


@pytest.mark.parametrize("path", BODIES_BY_PATH)
def test_gateway_route_responds_like_etcd(path: str, reference: Member, subject: Member) -> None:
    bodies = [
        *BODIES_BY_PATH[path],
        *UNEXPECTED_BODIES[: 1 if path in PATHS_WITHOUT_EMPTY_REQUEST else None],
    ]
    if path not in PATHS_WITHOUT_EMPTY_REQUEST:
        bodies += EMPTY_BODIES
    if path in REQUEST_STREAM_PATHS:
        bodies = [body for body in bodies if body not in UNEXPECTED_BODIES]
    for body in bodies:
        expected, seen = (post(member, path, body) for member in (reference, subject))
        if path == "/v3/maintenance/snapshot":
            expected = _first_and_last_line(expected)
            seen = _first_and_last_line(seen)
        assert seen._replace(body=normalize_json(seen.body)) == expected._replace(
            body=normalize_json(expected.body)
        ), body


def _first_and_last_line(response: GatewayResponse) -> GatewayResponse:
    """Drops a snapshot's middle lines, whose number depends on the timing of etcd's commits."""
    lines = response.body
    return response._replace(body=[lines[0], lines[-1]]) if isinstance(lines, list) else response


@pytest.mark.parametrize("path", sorted(REQUEST_STREAM_PATHS))
def test_request_stream_rejects_invalid_json(path: str, subject: Member) -> None:
    response = post(subject, path, "{bad")
    assert response.status == 400
    assert isinstance(response.body, dict)
    assert response.body["code"] == 3
    assert str(response.body["message"]).startswith("invalid JSON: Expecting property name")


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v3/kv/range"),
        ("PUT", "/v3/kv/range"),
        ("HEAD", "/v3/kv/range"),
        ("POST", "/v3/kv/range/"),
        ("POST", "/v3/kv/none"),
        ("GET", "/v3/"),
        ("POST", "/v3beta/kv/range"),
        ("POST", "/v3alpha/kv/range"),
        ("POST", "/none"),
        ("POST", "/"),
        ("OPTIONS", "/v3/kv/range"),
        ("OPTIONS", "/health"),
    ],
)
def test_other_http_methods_and_paths_match_etcd(
    method: str, path: str, reference: Member, subject: Member
) -> None:
    body = "" if method in ("HEAD", "OPTIONS", "GET") else f'{{"key":"{b64("none")}"}}'
    responses = []
    for member in (reference, subject):
        status, content_type, _, data = http_request(member, method, path, body)
        responses.append((status, content_type, _normalize_body(data)))
    assert responses[0] == responses[1]


def _normalize_body(data: bytes) -> object:
    try:
        content = normalize_json(json.loads(data))
    except ValueError:
        return data
    assert isinstance(content, dict)
    return {**content, "header": None}


# Streams


def assert_same_stream(
    reference: Member, subject: Member, path: str, body: str, count: int
) -> list[object]:
    """Asserts that the first `count` lines of a stream match on both servers, and returns them."""
    expected, seen = (
        normalize_json(stream_lines(member, path, body, count)) for member in (reference, subject)
    )
    assert seen == expected
    assert isinstance(seen, list)
    assert len(seen) == count
    return seen


def _normalize_lines(content: list[object]) -> list[object]:
    return [normalize_json(each) for each in content]


def test_watch_streams_json_lines_like_etcd(reference: Member, subject: Member) -> None:
    for member in (reference, subject):
        created = post(member, "/v3/kv/put", f'{{"key":"{b64("w1")}","value":"MQ=="}}')
        assert isinstance(created.body, dict)
        revision = created.body["header"]["revision"]
        post(member, "/v3/kv/deleterange", f'{{"key":"{b64("w1")}"}}')
    body = f'{{"create_request":{{"key":"{b64("w1")}","start_revision":"{revision}"}}}}'
    seen = assert_same_stream(reference, subject, "/v3/watch", body, 2)
    assert "events" in str(seen[1])
    create_body = '{"createRequest":{"key":"YQ=="}}'
    progress = create_body + '\n{"progress_request":{}}'  # etcd may respond to it first
    expected, seen = (stream_lines(each, "/v3/watch", progress, 2) for each in (reference, subject))
    assert sorted(map(str, _normalize_lines(seen))) == sorted(map(str, _normalize_lines(expected)))
    assert_same_stream(
        reference, subject, "/v3/watch", create_body + '{"cancelRequest":{"watchId":0}}', 2
    )
    for member in (reference, subject):
        post(member, "/v3/kv/compaction", f'{{"revision":"{revision}"}}')
    assert_same_stream(
        reference, subject, "/v3/watch", '{"create_request":{"key":"YQ==","start_revision":1}}', 2
    )
    assert_same_stream(
        reference, subject, "/v3/watch", '{"create_request":{"key":"YQ==","range_end":"YQ=="}}', 1
    )


def test_watch_streams_events_until_client_disconnects(reference: Member, subject: Member) -> None:
    values = ("MQ==", "A" * 400_000, "Mg==")
    for member in (reference, subject):
        body = f'{{"create_request":{{"key":"{b64("live")}"}}}}'
        command = [*curl_command(), "--data", body, f"{member.client_url}/v3/watch"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as curl:
            assert curl.stdout is not None
            assert json.loads(curl.stdout.readline())["result"]["created"]
            for value in values:
                post(member, "/v3/kv/put", f'{{"key":"{b64("live")}","value":"{value}"}}')
                result = json.loads(curl.stdout.readline())["result"]
                assert [event["kv"]["value"] for event in result["events"]] == [value]
            curl.kill()


def test_snapshot_streams_json_lines(reference: Member, subject: Member) -> None:
    for member in (reference, subject):
        large = base64.b64encode(bytes(100_000)).decode()
        post(member, "/v3/kv/put", json.dumps({"key": "bGFyZ2U=", "value": large}))
        seen = post(member, "/v3/maintenance/snapshot", "{}").body
        assert isinstance(seen, list)
        data = [base64.b64decode(line["result"]["blob"]) for line in seen]
        assert max(map(len, data)) == 32 << 10  # Go's scanner takes lines of 64 KiB
        assert len(data[-1]) == 32  # the checksum
        assert int.from_bytes(data[0][16:20], "little") == 0xED0CDAED  # a page of bbolt


# Limits and flags


def test_oversized_body_gets_http_413(subject: Member) -> None:
    def gets_response() -> bool:
        """The server discards a rejected body for only a second, which a stall can use up."""
        try:
            status = http_request(subject, "POST", "/v3/kv/put", b" " * 5_000_000)[0]
        except ConnectionError:
            return False
        assert status == 413
        return True

    wait_for(gets_response, 5, "a response instead of a connection reset")


def test_transaction_within_raised_max_txn_ops_is_served(
    start_member: StartMember, etcd_command: tuple[str, ...], subject_command: tuple[str, ...]
) -> None:
    """The request has 100,000 commas in over 4 MiB of JSON, but is small as protobuf."""
    defaults = dict.fromkeys(("limit", "revision", "sort_order", "sort_target"), 0)
    for bound in ("min_mod", "max_mod", "min_create", "max_create"):
        defaults[f"{bound}_revision"] = 0
    operation = {"request_range": {"key": FOO, "range_end": "", **defaults}}
    body = json.dumps({"failure": [operation] * 10_000}, indent=5)
    assert len(body) > 4_400_000
    for command in (etcd_command, subject_command):
        assert post(start_member(command, "--max-txn-ops=10000"), "/v3/kv/txn", body).status == 200


def test_disabled_gateway_responds_like_etcd(
    start_member: StartMember, etcd_command: tuple[str, ...], subject_command: tuple[str, ...]
) -> None:
    expected, seen = (
        http_request(
            start_member(command, "--enable-grpc-gateway=false"), "POST", "/v3/kv/range", "{}"
        )
        for command in (etcd_command, subject_command)
    )
    assert (seen[0], seen[1], seen[3]) == (expected[0], expected[1], expected[3])


def test_client_http_urls_move_http_to_separate_port(
    tmp_path: Path, etcd_command: tuple[str, ...], subject_command: tuple[str, ...]
) -> None:
    seen = []
    for number, command in enumerate((etcd_command, subject_command)):
        (port,) = free_ports(1)
        flags = (f"--listen-client-http-urls=http://127.0.0.1:{port}",)
        member = Member(command, tmp_path / str(number), flags)
        try:
            member.launch()
            member.wait_ready(healthy=False)  # the client URL has no /health
            with member.channel() as channel:
                grpc.channel_ready_future(channel).result(TIMEOUT_S)
            response = http_request(member, "POST", "/v3/lease/leases", "{}", port=port)
            assert http_request(member, "GET", "/health", port=port)[0] == 200
            with pytest.raises((ConnectionError, http.client.HTTPException)):
                http_request(member, "GET", "/health")
            seen.append((response[0], normalize_json(json.loads(response[3]))))
        finally:
            member.close()
    assert seen[0] == seen[1]


def test_gateway_forwards_auth_tokens_like_etcd(
    start_member: StartMember, etcd_command: tuple[str, ...], subject_command: tuple[str, ...]
) -> None:
    pair = [start_member(command) for command in (etcd_command, subject_command)]
    tokens = []
    for member in pair:
        for path, body in (
            ("user/add", '{"name":"root","password":"r"}'),
            ("role/add", '{"name":"root"}'),
            ("user/grant", '{"user":"root","role":"root"}'),
            ("enable", "{}"),
        ):
            assert post(member, f"/v3/auth/{path}", body).status == 200
        body = '{"name":"root","password":"r"}'
        response = post(member, "/v3/auth/authenticate", body).body
        assert isinstance(response, dict)
        tokens.append(response["token"])
    for header in ("Authorization", "Grpc-Metadata-Token", "Token", None):
        for path, body in (
            ("/v3/kv/put", PUT_BODY),
            ("/v3/kv/range", f'{{"key":"{FOO}"}}'),
            ("/v3/lock/lock", f'{{"name":"{b64("l")}","lease":"5"}}'),
            ("/v3/lock/unlock", f'{{"key":"{FOO}"}}'),
            ("/v3/election/leader", '{"name":"ZQ=="}'),
        ):
            expected, seen = (
                post(member, path, body, {header: token} if header else {})
                for member, token in zip(pair, tokens, strict=True)
            )
            assert seen._replace(body=normalize_json(seen.body)) == expected._replace(
                body=normalize_json(expected.body)
            ), (header, path)
    for path, body in (("/v3/kv/put", PUT_BODY), ("/v3/lease/keepalive", '{"ID":"5"}')):
        responses = [
            http_request(each, "POST", path, body, {"Authorization": "bad"}) for each in pair
        ]
        assert responses[1][0] == responses[0][0] == 401
        assert normalize_json(json.loads(responses[1][3])) == json.loads(responses[0][3])
        assert responses[1][2].get("www-authenticate") == responses[0][2].get("www-authenticate")
    watch = '{"create_request":{"key":"YQ=="}}'
    assert normalize_json(stream_lines(pair[1], "/v3/watch", watch, 1)) == normalize_json(
        stream_lines(pair[0], "/v3/watch", watch, 1)
    )


@pytest.mark.soak_except("1.1")
@pytest.mark.parametrize("version", ["1.1", "2"])
def test_gateway_over_tls_matches_etcd(
    version: str, tmp_path: Path, etcd_command: tuple[str, ...], subject_command: tuple[str, ...]
) -> None:
    certificates = Certificates.generate(tmp_path / "tls")
    curl = [
        *(*curl_command(), f"--http{version}", "--cacert", certificates["ca.crt"]),
        *("--cert", certificates["client.crt"], "--key", certificates["client.key"]),
    ]
    seen = []
    for number, command in enumerate((etcd_command, subject_command)):
        member = Member(command, tmp_path / str(number), certificates=certificates)
        with closing(member):
            url = member.start().client_url
            responses = [
                subprocess.run(
                    [*curl, "--write-out", "\n%{http_version} %{http_code}", *arguments],
                    capture_output=True,
                    text=True,
                    check=True,
                ).stdout.rsplit("\n", 1)
                for arguments in (
                    ["--data", PUT_BODY, f"{url}/v3/kv/put"],
                    ["--data", f'{{"key":"{FOO}"}}', f"{url}/v3/kv/range"],
                    ["--data", "{bad", f"{url}/v3/kv/range"],
                    ["--data", "", "-H", "Host: bad.example", f"{url}/v3/lease/leases"],
                    [f"{url}/health"],
                    [f"{url}/none"],
                )
            ]
            assert all(status_line.startswith(version) for _, status_line in responses)
            contents = [normalize_json(json.loads(text)) for text, _ in responses[:5]]
            seen.append((contents, responses[5][0], [status_line for _, status_line in responses]))
            with open_watch(curl, f"{url}/v3/watch") as line:
                assert json.loads(line)["result"]["created"]
    assert seen[0] == seen[1]


@contextmanager
def open_watch(curl: list[str], url: str) -> Iterator[str]:
    """Starts a watch with curl, and yields its first line while the stream is open."""
    body = '{"create_request":{"key":"YQ=="}}'
    command = [*curl, "--data", body, url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline()
        finally:
            process.kill()
