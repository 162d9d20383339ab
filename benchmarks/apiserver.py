"""Measures the CPU time of three members with TLS under a real Kubernetes control plane."""

from collections.abc import Mapping
from contextlib import closing

from benchmarks.load import command_output
from benchmarks.testbed import BenchmarkTestbed, Workload, WorkloadGroup, no_data
from tests.e2e.kubernetes.bulk import cpu_seconds, many_config_maps, many_pods
from tests.e2e.kubernetes.control_plane import ControlPlane, built_programs
from tests.e2e.kubernetes.namespace import TIMEOUT_FLAG, CheckNamespace
from tests.e2e.kubernetes.nodes import FakeNodes
from tests.support.certificates import Certificates
from tests.support.members import Cluster


def require_mutual_tls(testbed: BenchmarkTestbed) -> None:
    """Replaces the members with three that require certificates from clients and peers."""
    first = testbed.member
    directory = testbed.member.directory
    certificates = Certificates.generate(directory / "certificates")
    testbed.members = Cluster(first.command, directory, 3, first.flags, certificates).members


def _measure(testbed: BenchmarkTestbed) -> Mapping[str, float]:
    programs = built_programs()
    member = testbed.member
    version = command_output([str(programs / "kube-apiserver"), "--version"])
    testbed.versions["kube-apiserver"] = version.split()[-1]
    assert member.certificates is not None
    plane = ControlPlane(programs, member.directory, member.certificates, testbed.client_urls)
    results = {}
    with closing(plane):
        plane.start()
        with closing(FakeNodes(plane.api).start()):
            for name, create, count in (
                ("apiserver-config-maps", many_config_maps, testbed.sizes.config_maps),
                ("apiserver-pods", many_pods, testbed.sizes.pods),
            ):
                namespace = CheckNamespace(plane, name)
                # Pods are forbidden until the controllers have started and created this account.
                namespace.kubectl("wait", "--for=create", "serviceaccount/default", TIMEOUT_FLAG)
                before = cpu_seconds(testbed.members)
                create(namespace, count)
                results[name] = cpu_seconds(testbed.members) - before
    return results


GROUPS: tuple[WorkloadGroup, ...] = (
    WorkloadGroup(
        "apiserver",
        no_data,
        (Workload(("apiserver-config-maps", "apiserver-pods"), _measure, meters_cpu=False),),
        members=3,
        configure=require_mutual_tls,
        rounds=lambda _: 1,
    ),
)
