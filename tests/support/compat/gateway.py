"""Sends JSON gateway requests, and normalizes the responses for comparison between servers."""

import http.client
import json
import re
import subprocess
from collections.abc import Mapping
from typing import NamedTuple

from tests.support.members import Member
from tests.support.requirements import require_program

TIMEOUT_S = 30.0

_SERVER_SPECIFIC_FIELDS = frozenset(
    (
        # IDs, terms, and values that each member measures or chooses itself.
        *("cluster_id", "member_id", "raft_term", "leader", "raftIndex", "raftTerm"),
        *("raftAppliedIndex", "dbSize", "dbSizeInUse", "hash", "token", "blob"),
        *("remaining_bytes", "clientURLs", "peerURLs"),
        # Fields that etcd has since 3.6.
        *("storageVersion", "dbSizeQuota", "downgradeInfo", "hash_revision"),
    )
)


class GatewayResponse(NamedTuple):
    """The status, content type and parsed body of a gateway response."""

    status: int
    content_type: str
    body: object


def post(
    member: Member, path: str, body: str | bytes, headers: Mapping[str, str] | None = None
) -> GatewayResponse:
    """Sends a POST request, and returns the parsed response without normalizing it."""
    status, content_type, _, data = http_request(member, "POST", path, body, headers)
    return GatewayResponse(status, content_type, _parse_body(data))


def http_request(
    member: Member,
    method: str,
    path: str,
    body: str | bytes = b"",
    headers: Mapping[str, str] | None = None,
    port: int | None = None,
) -> tuple[int, str, dict[str, str], bytes]:
    """Sends an HTTP request, and returns the status, content type, headers and body."""
    port = port or member.port
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    try:
        data = body.encode() if isinstance(body, str) else body
        connection.request(method, path, data, dict(headers or {}))
        response = connection.getresponse()
        response_headers = {name.lower(): value for name, value in response.getheaders()}
        return (
            response.status,
            response_headers.get("content-type", ""),
            response_headers,
            response.read(),
        )
    finally:
        connection.close()


def curl_command() -> tuple[str, ...]:
    """Returns curl with the flags that all tests need."""
    flags = ("--silent", "--no-buffer", "--noproxy", "*", "--max-time", str(TIMEOUT_S))
    return (require_program("curl"), *flags)


def stream_lines(
    member: Member, path: str, body: str, count: int, headers: Mapping[str, str] | None = None
) -> list[object]:
    """Returns the first `count` JSON lines that curl prints for a stream that stays open."""
    header_flags = [f"-H{name}: {value}" for name, value in (headers or {}).items()]
    url = f"{member.client_url}{path}"
    command = [*curl_command(), "--data", body]
    with subprocess.Popen(
        [*command, *header_flags, url], stdout=subprocess.PIPE, text=True
    ) as curl:
        assert curl.stdout is not None
        try:
            return [json.loads(line) for _, line in zip(range(count), curl.stdout, strict=False)]
        finally:
            curl.kill()


def _parse_body(data: bytes) -> object:
    """Parses one JSON value, or JSON lines into a list."""
    text = data.decode()
    try:
        return json.loads(text)
    except ValueError:
        return [json.loads(line) for line in text.splitlines()]


_JSON_ERROR_PREFIXES = "proto:|invalid character|unexpected EOF|exceeded max depth|invalid JSON:"


def normalize_json(content: object) -> object:
    """Returns parsed JSON without the parts that differ between equivalent servers."""
    if isinstance(content, list):
        return [normalize_json(each) for each in content]
    if isinstance(content, str) and content.isdecimal() and len(content) > 15:
        return "<id>"
    if not isinstance(content, dict):
        return content
    kept = {
        name: normalize_json(value)
        for name, value in content.items()
        if name not in _SERVER_SPECIFIC_FIELDS
    }
    if "." in str(kept.get("version")):  # the server's version, not a key's
        del kept["version"]
    if "grantedTTL" in kept:
        del kept["TTL"]  # time passes between two calls
    if isinstance(leases := kept.get("leases"), list):
        # Leases with server-chosen IDs may have expired. The list is unordered.
        kept["leases"] = sorted((each for each in leases if each != {"ID": "<id>"}), key=str)
    if isinstance(message := kept.get("message"), str):
        if kept.get("error") == message:  # as in etcd 3.5; 3.7 lacks this copy
            del kept["error"]
        # rusd's messages for malformed JSON differ from etcd's.
        kept["message"] = re.sub(
            rf"^(?:{_JSON_ERROR_PREFIXES}).*", "invalid JSON", message, flags=re.DOTALL
        )
    return kept
