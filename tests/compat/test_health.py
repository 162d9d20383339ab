"""The HTTP health endpoints return the same status and body as etcd's."""

import http.client
import json
import ssl
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.cluster import calls
from tests.support.compat.client import CompatClient
from tests.support.members import Cluster, Member, free_ports, running_member, wait_for

TIMEOUT_S = 30.0

HEALTH_PATHS = (
    "/health",
    "/health?serializable=true",
    "/health?serializable=x",
    "/health?exclude=NOSPACE",
    "/health?exclude=CORRUPT",
    "/health?exclude=NOSPACE&exclude=CORRUPT",
    "/health?exclude=NOSPACE,CORRUPT",
    "/health?exclude=nospace",
    "/health?exclude=FOO&serializable=true",
    "/health/",
    "/livez",
    "/livez/",
    "/livez?verbose",
    "/livez?verbose=false",
    "/livez?exclude=serializable_read&verbose",
    "/livez?exclude=nothing",
    "/livez/serializable_read",
    "/livez/serializable_read?verbose",
    "/livez/data_corruption",
    "/livez/linearizable_read",
    "/livez/nothing",
    "/readyz",
    "/readyz/",
    "/readyz?verbose",
    "/readyz?exclude=linearizable_read&verbose",
    "/readyz?exclude=linearizable_read&exclude=data_corruption&verbose",
    "/readyz?exclude=linearizable_read,data_corruption&verbose",
    "/readyz?exclude=&verbose",
    "/readyz?allowlist=data_corruption&verbose",
    "/readyz/serializable_read?verbose",
    "/readyz/linearizable_read?verbose",
    "/readyz/data_corruption",
    "/readyz/data_corruption?exclude=data_corruption&verbose",
    "/readyz/non_learner?verbose",
    "/readyz/nothing",
)
LEADERLESS_PATHS = (
    "/health",
    "/health?serializable=true",
    "/livez",
    "/readyz/linearizable_read",
    "/readyz?verbose",
    "/readyz?verbose&exclude=linearizable_read",
)
FAST_RECONFIG_FLAGS = (
    "--strict-reconfig-check=false",
    *("--heartbeat-interval", "50", "--election-timeout", "250"),
)
HTTP_METHODS = ("GET", "POST", "HEAD", "PUT")


class HealthResponse(NamedTuple):
    """The compared parts of a response. Body lines are sorted: etcd's check order varies."""

    status: int
    content_type: str | None
    allow: str | None
    body: Sequence[str]


def request_health(
    port: int, path: str, method: str = "GET", context: ssl.SSLContext | None = None
) -> HealthResponse:
    host = "127.0.0.1"
    connection = (
        http.client.HTTPConnection(host, port, timeout=TIMEOUT_S)
        if context is None
        else http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
    )
    try:
        connection.request(method, path)
        response = connection.getresponse()
        lines = sorted(response.read().decode().split("\n"))
        kind = response.headers["Content-Type"]
        allow = response.headers["Allow"]
        return HealthResponse(response.status, kind, allow, lines)
    finally:
        connection.close()


def set_alarm(member: Member, kind: rpc.AlarmType, *, on: bool) -> None:
    """Activates or deactivates an alarm for member ID 1, which does not exist."""
    action = rpc.AlarmRequest.ACTIVATE if on else rpc.AlarmRequest.DEACTIVATE
    request = rpc.AlarmRequest(action=action, memberID=1, alarm=kind)
    calls.call_member(member, request, rpc.AlarmResponse, TIMEOUT_S)


def add_learner(member: Member, peer_url: str) -> None:
    """Adds a learner to the cluster membership, without starting it."""
    request = rpc.MemberAddRequest(peerURLs=[peer_url], isLearner=True)
    calls.call_member(member, request, rpc.MemberAddResponse, TIMEOUT_S)


def has_no_leader(member: Member) -> bool:
    """Returns True if the member knows no leader. Unlike /health, Status never waits."""
    return not calls.status(member).leader


def request_health_under_one_leader(member: Member, path: str) -> HealthResponse:
    """Requests a path, and again if there was an election or no leader during the request."""
    responses = []

    def had_one_leader() -> bool:
        before = calls.status(member)
        responses.append(request_health(member.port, path))
        after = calls.status(member)
        return before.leader == after.leader != 0 and before.raftTerm == after.raftTerm

    wait_for(had_one_leader, TIMEOUT_S, "a stable leader")
    return responses[-1]


@pytest.fixture(scope="module")
def pair(
    etcd_command: Sequence[str],
    subject_command: Sequence[str],
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[list[tuple[Member, int]]]:
    """Both servers, etcd first, with their metrics ports. Tests must leave them healthy."""
    with ExitStack() as stack:
        started = []
        for command, port in zip((etcd_command, subject_command), free_ports(2), strict=True):
            flags = ("--listen-metrics-urls", f"http://127.0.0.1:{port}")
            member = running_member(command, tmp_path_factory.mktemp("member"), flags)
            started.append((stack.enter_context(member), port))
        yield started


def assert_same_responses(
    pair: list[tuple[Member, int]], paths: Sequence[str] = HEALTH_PATHS
) -> None:
    """Asserts that both servers respond alike on their client and metrics ports."""
    for path in paths:
        (etcd_member, etcd_port), (subject_member, subject_port) = pair
        wanted = request_health(etcd_member.port, path)
        assert request_health(subject_member.port, path) == wanted, path
        assert request_health(subject_port, path) == request_health(etcd_port, path) == wanted, path


def test_healthy_member_responds_like_etcd(pair: list[tuple[Member, int]]) -> None:
    assert_same_responses(pair)
    for path in ("/health", "/livez", "/readyz", "/readyz/linearizable_read", "/livez/nothing"):
        for method in HTTP_METHODS:
            wanted = request_health(pair[0][0].port, path, method)
            assert request_health(pair[1][0].port, path, method) == wanted, (method, path)
    # The metrics port serves no other paths.
    assert_same_responses(pair, ["/", "/nothing"])
    for path in ("/version", "/v3/kv/range"):
        assert request_health(pair[1][1], path) == request_health(pair[0][1], path)
        assert request_health(pair[1][1], path).status == 404


def test_debug_vars_match_etcd_except_go_memstats(pair: list[tuple[Member, int]]) -> None:
    found = []
    for member, port in pair:
        url = f"{member.client_url}/debug/vars"
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
            variables = json.load(response)
        assert Path(variables["cmdline"][0]).name == Path(member.command[0]).name
        assert variables["file_descriptor_limit"] > 0
        status = variables["raft.status"]
        ((progress_id, progress),) = status["progress"].items()
        assert status["id"] == status["vote"] == status["lead"] == progress_id
        assert status["applied"] == status["commit"] == progress["match"] == progress["next"] - 1
        methods = [
            request_health(member.port, "/debug/vars", method) for method in HTTP_METHODS[1:]
        ]
        kind = request_health(member.port, "/debug/vars").content_type
        on_metrics_port = request_health(port, "/debug/vars")
        names = variables.keys() - {"memstats"}
        states = status["raftState"], progress["state"], status["leadtransferee"]
        found.append((names, status.keys(), states, methods, kind, on_metrics_port))
    assert found[0] == found[1]


@pytest.mark.parametrize("kinds", [(rpc.NOSPACE,), (rpc.CORRUPT,), (rpc.NOSPACE, rpc.CORRUPT)])
def test_health_reports_alarms_unless_excluded(
    pair: list[tuple[Member, int]], kinds: Sequence[rpc.AlarmType]
) -> None:
    for member, _ in pair:
        for kind in kinds:
            set_alarm(member, kind, on=True)
    # With two alarms, etcd reports an arbitrary one.
    both = len(kinds) == 2
    assert_same_responses(
        pair, [path for path in HEALTH_PATHS if not both or "exclude=NOSPACE&exclude" in path]
    )
    if both:
        assert (
            request_health(pair[1][1], "/health").status
            == request_health(pair[0][1], "/health").status
            == 503
        )
    for member, _ in pair:
        for kind in kinds:
            set_alarm(member, kind, on=False)
    assert_same_responses(pair, ["/health", "/readyz?verbose"])


def test_health_needs_no_authentication(pair: list[tuple[Member, int]]) -> None:
    for member, _ in pair:
        with closing(CompatClient(member.channel())) as client:
            client.add_user("root")
            assert client.call("AuthEnable", rpc.AuthEnableRequest()).code == "OK"
    assert_same_responses(pair)
    for member, _ in pair:
        with closing(CompatClient(member.channel())) as client:
            token = (("token", client.login("root", "root")[1]),)
            assert client.call("AuthDisable", rpc.AuthDisableRequest(), token).code == "OK"


def test_metrics_url_may_be_plaintext_with_client_cert_auth(
    etcd_command: Sequence[str], subject_command: Sequence[str], tmp_path: Path
) -> None:
    certificates = Certificates.generate(tmp_path / "certificates")
    context = certificates.ssl_context()
    context_without_certificate = ssl.create_default_context(cafile=certificates["ca.crt"])
    responses = []
    for name, command in (("etcd", etcd_command), ("subject", subject_command)):
        plain, secure = free_ports(2)
        urls = f"http://127.0.0.1:{plain},https://127.0.0.1:{secure}"
        flags = ("--listen-metrics-urls", urls)
        with closing(Member(command, tmp_path / name, flags, certificates=certificates)) as member:
            member.start()
            ports = ((plain, None), (secure, context), (member.port, context))
            responses.append(
                [
                    request_health(port, path, context=encrypted)
                    for path in ("/health", "/readyz?verbose", "/livez", "/readyz/nothing")
                    for port, encrypted in ports
                ]
            )
            with pytest.raises((ssl.SSLError, ConnectionResetError)):
                request_health(secure, "/health", context=context_without_certificate)
    assert responses[0] == responses[1]
    assert [response.status for response in responses[0][:3]] == [200, 200, 200]


@pytest.mark.soak
def test_health_of_learner_and_leaderless_member_matches_etcd(
    etcd_command: Sequence[str], subject_command: Sequence[str], tmp_path: Path
) -> None:
    """The last running member still passes some checks, and reports why the others fail."""
    clusters = []
    with ExitStack() as stack:
        for name, command in (("etcd", etcd_command), ("subject", subject_command)):
            cluster = stack.enter_context(
                closing(Cluster(command, tmp_path / name, 3, FAST_RECONFIG_FLAGS))
            )
            first, second, learner = cluster.members
            all_peers = learner.initial_cluster
            for member in (first, second):
                member.initial_cluster = all_peers.rpartition(",")[0]
                member.launch()
            for member in (first, second):
                member.wait_ready()
            add_learner(first, learner.peer_url)
            # The learner may ask either voter for the members. /health does a linearizable read.
            second.wait_ready()
            learner.initial_cluster_state = "existing"
            learner.start()
            clusters.append(cluster)
        paths = ("/health", "/readyz", "/readyz/non_learner", "/readyz?exclude=non_learner")
        learners = [cluster.members[2] for cluster in clusters]
        for path in paths:
            expected, actual = (request_health_under_one_leader(each, path) for each in learners)
            assert actual == expected, path
        for cluster in clusters:
            for member in cluster.members[1:]:
                member.kill()
        ports = [cluster.members[0].port for cluster in clusters]
        for cluster in clusters:
            wait_for(
                partial(has_no_leader, cluster.members[0]), TIMEOUT_S, "the loss of the leader"
            )
        requests = [(port, path) for port in ports for path in LEADERLESS_PATHS]
        with ThreadPoolExecutor(len(requests)) as threads:
            # A check with a linearizable read waits for a leader until the request timeout.
            responses = list(threads.map(lambda request: request_health(*request), requests))
        assert responses[len(LEADERLESS_PATHS) :] == responses[: len(LEADERLESS_PATHS)]
        assert "NO LEADER" in str(responses[0])
