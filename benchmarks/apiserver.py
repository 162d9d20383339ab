"""Measures the CPU time of three members with TLS under a real Kubernetes control plane."""

from contextlib import closing
from dataclasses import replace

from benchmarks.load import command_output
from benchmarks.testbed import BenchmarkTestbed, WorkloadGroup, no_data, single_row
from tests.e2e.kubernetes.bulk import cpu_seconds, many_config_maps
from tests.e2e.kubernetes.control_plane import ControlPlane, built_programs
from tests.e2e.kubernetes.namespace import TIMEOUT_FLAG, CheckNamespace
from tests.e2e.kubernetes.nodes import FakeNodes
from tests.support.certificates import Certificates
from tests.support.members import Cluster


def require_mutual_tls(testbed: BenchmarkTestbed, *, names_peers: bool = False) -> None:
    """Replaces the members with three that require certificates from clients and peers."""
    first = testbed.member
    directory = testbed.member.directory
    certificates = Certificates.generate(directory / "certificates")
    certificates = replace(certificates, names_peers=names_peers)
    testbed.members = Cluster(first.command, directory, 3, first.flags, certificates).members


def _measure(testbed: BenchmarkTestbed) -> float:
    programs = built_programs()
    member = testbed.member
    version = command_output([str(programs / "kube-apiserver"), "--version"])
    testbed.versions["kube-apiserver"] = version.split()[-1]
    assert member.certificates is not None
    plane = ControlPlane(programs, member.directory, member.certificates, testbed.client_urls)
    with closing(plane):
        plane.start()
        with closing(FakeNodes(plane.api).start()):
            namespace = CheckNamespace(plane, "apiserver-config-maps")
            # This account exists once the controllers have started.
            namespace.kubectl("wait", "--for=create", "serviceaccount/default", TIMEOUT_FLAG)
            before = cpu_seconds(testbed.members)
            many_config_maps(namespace, testbed.sizes.config_maps)
            return cpu_seconds(testbed.members) - before


GROUPS: tuple[WorkloadGroup, ...] = (
    WorkloadGroup(
        "apiserver",
        no_data,
        (single_row("apiserver-config-maps", _measure, meters_cpu=False),),
        members=3,
        configure=require_mutual_tls,
        rounds=lambda _: 1,
    ),
)
