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
from tests.certificates import Certificates
from tests.cluster import calls
from tests.compat.client import Client
from tests.members import Cluster, Member, free_ports, running, wait_for

SECONDS = 30.0

PATHS = (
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
LEADERLESS = (
    "/health",
    "/health?serializable=true",
    "/livez",
    "/readyz/linearizable_read",
    "/readyz?verbose",
    "/readyz?verbose&exclude=linearizable_read",
)
HASTY = (
    "--strict-reconfig-check=false",
    *("--heartbeat-interval", "50", "--election-timeout", "250"),
)
METHODS = ("GET", "POST", "HEAD", "PUT")


class Answer(NamedTuple):
    """The compared parts of a response. Body lines are sorted: etcd's check order varies."""

    status: int
    kind: str | None
    allow: str | None
    body: Sequence[str]


def ask(port: int, path: str, method: str = "GET", context: ssl.SSLContext | None = None) -> Answer:
    host = "127.0.0.1"
    connection = (
        http.client.HTTPConnection(host, port, timeout=SECONDS)
        if context is None
        else http.client.HTTPSConnection(host, port, timeout=SECONDS, context=context)
    )
    try:
        connection.request(method, path)
        response = connection.getresponse()
        lines = sorted(response.read().decode().split("\n"))
        kind, allow = response.headers["Content-Type"], response.headers["Allow"]
        return Answer(response.status, kind, allow, lines)
    finally:
        connection.close()


def alarm(member: Member, kind: rpc.AlarmType, *, on: bool) -> None:
    """Activates or deactivates an alarm for member ID 1, which does not exist."""
    action = rpc.AlarmRequest.ACTIVATE if on else rpc.AlarmRequest.DEACTIVATE
    request = rpc.AlarmRequest(action=action, memberID=1, alarm=kind)
    calls.ask(member, request, rpc.AlarmResponse, SECONDS)


def add_learner(member: Member, peer_url: str) -> None:
    """Adds a learner to the cluster membership, without starting it."""
    request = rpc.MemberAddRequest(peerURLs=[peer_url], isLearner=True)
    calls.ask(member, request, rpc.MemberAddResponse, SECONDS)


def has_no_leader(member: Member) -> bool:
    """Returns True if the member knows no leader. Unlike /health, Status never waits."""
    return not calls.status(member).leader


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
            member = running(command, tmp_path_factory.mktemp("member"), flags)
            started.append((stack.enter_context(member), port))
        yield started


def compare(pair: list[tuple[Member, int]], paths: Sequence[str] = PATHS) -> None:
    """Asserts that both servers respond alike on their client and metrics ports."""
    for path in paths:
        (expected, reference), (asked, subject) = pair
        wanted = ask(expected.port, path)
        assert ask(asked.port, path) == wanted, path
        assert ask(subject, path) == ask(reference, path) == wanted, path


def test_a_member_that_is_well_says_so_in_etcds_words(pair: list[tuple[Member, int]]) -> None:
    compare(pair)
    for path in ("/health", "/livez", "/readyz", "/readyz/linearizable_read", "/livez/nothing"):
        for method in METHODS:
            wanted = ask(pair[0][0].port, path, method)
            assert ask(pair[1][0].port, path, method) == wanted, (method, path)
    # The metrics port serves no other paths.
    compare(pair, ["/", "/nothing"])
    for path in ("/version", "/v3/kv/range"):
        assert ask(pair[1][1], path) == ask(pair[0][1], path)
        assert ask(pair[1][1], path).status == 404


def test_debug_vars_has_etcds_variables_but_for_gos_own(pair: list[tuple[Member, int]]) -> None:
    found = []
    for member, port in pair:
        url = f"{member.client_url}/debug/vars"
        with urllib.request.urlopen(url, timeout=SECONDS) as answer:
            variables = json.load(answer)
        assert member.client_url in variables["cmdline"]
        assert variables["file_descriptor_limit"] > 0
        status = variables["raft.status"]
        ((progress_id, progress),) = status["progress"].items()
        assert status["id"] == status["vote"] == status["lead"] == progress_id
        assert status["applied"] == status["commit"] == progress["match"] == progress["next"] - 1
        methods = [ask(member.port, "/debug/vars", method) for method in METHODS[1:]]
        kind = ask(member.port, "/debug/vars").kind
        on_monitoring = ask(port, "/debug/vars")
        names = variables.keys() - {"memstats"}
        states = status["raftState"], progress["state"], status["leadtransferee"]
        found.append((names, status.keys(), states, methods, kind, on_monitoring))
    assert found[0] == found[1]


@pytest.mark.parametrize("kinds", [(rpc.NOSPACE,), (rpc.CORRUPT,), (rpc.NOSPACE, rpc.CORRUPT)])
def test_alarms_are_told_unless_they_are_excluded(
    pair: list[tuple[Member, int]], kinds: Sequence[rpc.AlarmType]
) -> None:
    for member, _ in pair:
        for kind in kinds:
            alarm(member, kind, on=True)
    # With two alarms, etcd reports an arbitrary one.
    both = len(kinds) == 2
    compare(pair, [path for path in PATHS if not both or "exclude=NOSPACE&exclude" in path])
    if both:
        assert ask(pair[1][1], "/health").status == ask(pair[0][1], "/health").status == 503
    for member, _ in pair:
        for kind in kinds:
            alarm(member, kind, on=False)
    compare(pair, ["/health", "/readyz?verbose"])


def test_auth_hides_health_from_nobody(pair: list[tuple[Member, int]]) -> None:
    for member, _ in pair:
        with closing(Client(member.channel())) as client:
            client.add_user("root")
            assert client.call("AuthEnable", rpc.AuthEnableRequest()).code == "OK"
    compare(pair)
    for member, _ in pair:
        with closing(Client(member.channel())) as client:
            token = (("token", client.login("root", "root")[1]),)
            assert client.call("AuthDisable", rpc.AuthDisableRequest(), token).code == "OK"


def test_a_metrics_url_may_be_plain_where_clients_need_certificates(
    etcd_command: Sequence[str], subject_command: Sequence[str], tmp_path: Path
) -> None:
    certificates = Certificates.made(tmp_path / "certificates")
    context, stranger = (
        certificates.context(),
        ssl.create_default_context(cafile=certificates["ca.crt"]),
    )
    answers = []
    for name, command in (("etcd", etcd_command), ("subject", subject_command)):
        plain, secure = free_ports(2)
        urls = f"http://127.0.0.1:{plain},https://127.0.0.1:{secure}"
        flags = ("--listen-metrics-urls", urls)
        with closing(Member(command, tmp_path / name, flags, certificates=certificates)) as member:
            member.start()
            ports = ((plain, None), (secure, context), (member.port, context))
            answers.append(
                [
                    ask(port, path, context=encrypted)
                    for path in ("/health", "/readyz?verbose", "/livez", "/readyz/nothing")
                    for port, encrypted in ports
                ]
            )
            with pytest.raises((ssl.SSLError, ConnectionResetError)):
                ask(secure, "/health", context=stranger)
    assert answers[0] == answers[1]
    assert [answer.status for answer in answers[0][:3]] == [200, 200, 200]


def test_a_learner_and_a_member_without_a_leader_are_told_apart(
    etcd_command: Sequence[str], subject_command: Sequence[str], tmp_path: Path
) -> None:
    """The last running member still passes some checks, and reports why the others fail."""
    both = []
    with ExitStack() as stack:
        for name, command in (("etcd", etcd_command), ("subject", subject_command)):
            cluster = stack.enter_context(closing(Cluster(command, tmp_path / name, 3, HASTY)))
            first, second, learner = cluster.members
            everyone = learner.initial_cluster
            for member in (first, second):
                member.initial_cluster = everyone.rpartition(",")[0]
                member.launch()
            for member in (first, second):
                member.wait_ready()
            add_learner(first, learner.peer_url)
            learner.initial_cluster_state = "existing"
            learner.start()
            both.append(cluster)
        paths = ("/health", "/readyz", "/readyz/non_learner", "/readyz?exclude=non_learner")
        ports = [cluster.members[2].port for cluster in both]
        for path in paths:
            wanted, found = (ask(port, path) for port in ports)
            assert found == wanted, path
        for cluster in both:
            for member in cluster.members[1:]:
                member.kill()
        ports = [cluster.members[0].port for cluster in both]
        for cluster in both:
            wait_for(partial(has_no_leader, cluster.members[0]), SECONDS, "the loss of the leader")
        requests = [(port, path) for port in ports for path in LEADERLESS]
        with ThreadPoolExecutor(len(requests)) as threads:
            # A check with a linearizable read waits for a leader until the request timeout.
            answers = list(threads.map(lambda request: ask(*request), requests))
        assert answers[len(LEADERLESS) :] == answers[: len(LEADERLESS)]
        assert "NO LEADER" in str(answers[0])
