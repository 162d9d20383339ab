"""Records what real clients send to etcd 3.7: `python -m tests.support.traffic.record`.

It runs the Kubernetes control plane (KUBERNETES_BIN may name its directory), Patroni, and etcd's
`concurrency` package through a proxy, and rewrites `shapes.yaml`. It needs what those tests need:
Go, Debian's PostgreSQL, and root.
"""

import importlib.metadata
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import yaml
from google.protobuf import text_format
from google.protobuf.message import Message

from tests.e2e.kubernetes.bulk import many_pods
from tests.e2e.kubernetes.checks import resources, workloads
from tests.e2e.kubernetes.control_plane import ControlPlane, built_etcd, built_programs
from tests.e2e.kubernetes.namespace import TIMEOUT_FLAG, CheckNamespace
from tests.e2e.kubernetes.nodes import FakeNodes
from tests.e2e.patroni import PatroniNode
from tests.support.certificates import Certificates
from tests.support.go_programs import build_go_program
from tests.support.members import Member, wait_for
from tests.support.programs import run_command
from tests.support.proxy import FaultProxy
from tests.support.traffic import SHAPES_FILE, RecordedShape, describe_fields
from tests.support.traffic.decode import SentRequest, decode_requests

_KUBERNETES_CHECKS: Final = (
    workloads.deployments,
    workloads.jobs,
    workloads.services,
    workloads.garbage_collection,
    resources.custom_resources,
    resources.namespace_deletion,
)
_PODS: Final = 200
_PATRONI_REQUESTS: Final = 100
_PATRONI_TIMEOUT_S: Final = 300.0

Summary = dict[str, Any]
"""One client's part of `shapes.yaml`."""


def _replace_values(message: Message) -> None:
    """Replaces each value with its size, because values are large and may be secret."""
    for field, value in message.ListFields():
        if field.message_type:
            for each in value if field.is_repeated else [value]:
                _replace_values(each)
        elif field.name == "value":
            setattr(message, field.name, b"<%d bytes>" % len(value))


def _summarize(version: str, requests: Sequence[SentRequest]) -> Summary:
    by_shape = defaultdict(list)
    header_values = defaultdict(set)
    for request in requests:
        by_shape[request.method, describe_fields(request.message)].append(request.message)
        for name, value in request.headers.items():
            header_values[name].add(value)
    shapes = []
    for (method, fields), messages in sorted(by_shape.items(), key=lambda item: -len(item[1])):
        messages.sort(key=lambda message: message.ByteSize())
        median = messages[len(messages) // 2]
        sizes = [each.ByteSize() for each in (messages[0], median, messages[-1])]
        _replace_values(median)
        sample = text_format.MessageToString(median, as_one_line=True)
        percent = round(100 * len(messages) / len(requests), 1)
        shapes.append(asdict(RecordedShape(method, fields, percent, sizes, sample)))
    headers = {
        name: {
            "percent": round(100 * sum(name in each.headers for each in requests) / len(requests)),
            "distinct": len(values),
            "sample": min(values),
        }
        for name, values in header_values.items()
    }
    return {"version": version, "messages": len(requests), "headers": headers, "shapes": shapes}


class _Recorder:
    """Collects the requests that pass through a proxy."""

    def __init__(self, proxy: FaultProxy) -> None:
        self.endpoint = proxy.endpoint
        self._proxy = proxy
        self._taken: defaultdict[object, int] = defaultdict(int)

    def take(self) -> list[SentRequest]:
        """Returns the requests since the previous call."""
        taken = []
        for connection, sent in list(self._proxy.sent_by_connection.items()):
            requests = decode_requests(bytes(sent))
            taken += requests[self._taken[connection] :]
            self._taken[connection] = len(requests)
        return taken


@contextmanager
def _recorded_etcd(directory: Path) -> Iterator[_Recorder]:
    member = Member(built_etcd(), directory / "etcd")
    with closing(member), closing(FaultProxy(member.host, member.port)) as proxy:
        # Patroni connects to the advertised URL.
        member.flags = (f"--advertise-client-urls=http://{proxy.endpoint}",)
        member.start()
        yield _Recorder(proxy)


def _kubernetes(directory: Path, recorder: _Recorder) -> dict[str, Summary]:
    programs = built_programs()
    version = run_command(programs / "kube-apiserver", "--version").stdout.split()[-1]
    certificates = Certificates.generate(directory / "certificates")
    plane = ControlPlane(programs, directory, certificates, [f"http://{recorder.endpoint}"])
    with closing(plane):
        plane.start()
        with closing(FakeNodes(plane.api).start()):
            namespace = CheckNamespace(plane, "pods")
            namespace.kubectl("wait", "--for=create", "serviceaccount/default", TIMEOUT_FLAG)
            startup = _summarize(version, recorder.take())
            many_pods(namespace, _PODS)
            for check in _KUBERNETES_CHECKS:
                check(CheckNamespace(plane, check.__name__.replace("_", "-")))
    return {"kubernetes": _summarize(version, recorder.take()), "kubernetes-startup": startup}


def _patroni(directory: Path, recorder: _Recorder) -> dict[str, Summary]:
    (programs,) = Path("/usr/lib/postgresql").glob("*/bin")
    requests: list[SentRequest] = []

    def has_enough() -> bool:
        requests.extend(recorder.take())
        return len(requests) >= _PATRONI_REQUESTS

    with ExitStack() as stack:
        for name in ("one", "two"):
            node = PatroniNode(directory / name, recorder.endpoint, programs)
            stack.callback(node.kill)
            node.start()
        wait_for(has_enough, _PATRONI_TIMEOUT_S, "Patroni's requests", interval_s=1)
    return {"patroni": _summarize(importlib.metadata.version("patroni"), requests)}


def _concurrency(_: Path, recorder: _Recorder) -> dict[str, Summary]:
    version = run_command(build_go_program("recipes"), recorder.endpoint).stdout.strip()
    return {"concurrency": _summarize(version, recorder.take())}


def main() -> None:
    """Runs each client on a new member, and writes the file."""
    clients: dict[str, Summary] = {}
    for run in (_kubernetes, _patroni, _concurrency):
        with tempfile.TemporaryDirectory() as scratch, _recorded_etcd(Path(scratch)) as recorder:
            clients |= run(Path(scratch), recorder)
    text = yaml.safe_dump(clients, sort_keys=False, default_flow_style=None, width=1000)
    SHAPES_FILE.write_text(f"# Generated by `python -m tests.support.traffic.record`.\n{text}")


if __name__ == "__main__":
    main()
