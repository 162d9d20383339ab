"""Tests in etcd's suites that do not apply to rusd or are known to fail, with the reasons."""

from collections.abc import Mapping
from typing import Final

_FILES = "opens etcd's bbolt backend file"
_PROXY = "starts etcd's gRPC proxy, which rusd does not have"

LEFT_OUT: Final[Mapping[str, str]] = {
    "TestAuthority": "reads the debug output of Go's HTTP/2 library",
    "TestBootstrapDefragFlag": "defragments etcd's bbolt backend file at startup",
    "TestBreakConsistentIndexNewerThanSnapshot": _FILES,
    "TestCompactHashCheckDetectCorruption": _FILES,
    "TestCompactHashCheckDetectCorruptionWithFeatureGate": _FILES,
    "TestCtlV3DefragOffline": _FILES,
    "TestEtcdCorruptHash": _FILES,
    "TestEtcdExampleConfig": "reads a file that is not in the Go module",
    "TestEtctlutlMigrate": _FILES,
    "TestForceNewCluster_BackendConsistentIndexAheadOfWAL": _FILES,
    "TestForceNewCluster_MemberCount": _FILES,
    "TestGrpcProxyAutoSync": _PROXY,
    "TestGrpcProxyTLSVersions": _PROXY,
    "TestGrpcproxyAndCommonName": _PROXY,
    "TestGrpcproxyAndListenCipherSuite": _PROXY,
    "TestHTTPLivezReadyzHandler/corrupt": _FILES,
    "TestPeriodicCheckDetectsCorruption": _FILES,
}
"""Tests and subtests that are not run, with the reasons."""

NEED_BOOTSTRAP_BY_QUORUM: Final = frozenset(
    ("TestEtcdPeerCNAuth", "TestEtcdPeerMultiCNAuth", "TestEtcdPeerNameAuth")
)
"""Tests in which an initial member never joins. They get `--initial-cluster-bootstrap=quorum`."""

KNOWN: Final[Mapping[str, str]] = {
    "TestCtlV3SnapshotVersion": "snapshots report 3.6, not 3.7, so that etcd 3.6 can restore them",
    "TestCurlV3MaintenanceDowngrade": "the error says that there is nothing to downgrade",
    "TestEtcdPeerCNAuth": "when two members reject each other's certificates, each logs its own "
    "reason, not the other's",
    "TestEtcdPeerLocalAddr": "OpenSSL treats a certificate with the same subject as its CA as "
    "self-signed",
    "TestGateway": "there is no `etcd gateway`: any TCP proxy does that",
    "TestNoMetricsMissing": "expects metrics of the Go runtime and of bbolt",
    "TestV2DeprecationNotYet": "rusd accepts any value of a flag that it ignores, such as etcd "
    "3.5's default",
}
"""Tests that rusd is known to fail, with the reasons."""
