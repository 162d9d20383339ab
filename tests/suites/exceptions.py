"""Tests of etcd's suites that do not fit rusd, or that it is known to fail, with the reasons."""

from collections.abc import Mapping
from typing import Final

_FILES = "opens the files of etcd's store"
_PROXY = "starts etcd's gRPC proxy, which rusd does not have"

LEFT_OUT: Final[Mapping[str, str]] = {
    "TestAuthority": "reads what Go's HTTP/2 library prints for debugging",
    "TestBootstrapDefragFlag": "defragments the file of etcd's store when a member starts",
    "TestBreakConsistentIndexNewerThanSnapshot": _FILES,
    "TestCompactHashCheckDetectCorruption": _FILES,
    "TestCompactHashCheckDetectCorruptionWithFeatureGate": _FILES,
    "TestCtlV3DefragOffline": _FILES,
    "TestEtcdCorruptHash": _FILES,
    "TestEtcdExampleConfig": "reads a file that Go's module does not have",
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
"""Tests, and parts of tests, that are not run."""

NEED_BOOTSTRAP_BY_QUORUM: Final = frozenset(
    ("TestEtcdPeerCNAuth", "TestEtcdPeerMultiCNAuth", "TestEtcdPeerNameAuth")
)
"""Tests in which an initial member never joins. They get `--initial-cluster-bootstrap=quorum`."""

KNOWN: Final[Mapping[str, str]] = {
    "TestCtlV3SnapshotVersion": "backups say 3.6 and not 3.7, so that etcd 3.6 can start with them",
    "TestCurlV3MaintenanceDowngrade": "the refusal says that there is nothing to downgrade",
    "TestEtcdPeerCNAuth": "where two members refuse each other's certificates, each logs its own "
    "reason, and not the other's",
    "TestEtcdPeerLocalAddr": "OpenSSL takes a certificate whose subject is its authority's for "
    "self-signed",
    "TestGateway": "there is no `etcd gateway`: any TCP proxy does that",
    "TestNoMetricsMissing": "has metrics of Go's runtime and of etcd's store",
    "TestV2DeprecationNotYet": "rusd accepts any value of a flag that it ignores, such as etcd "
    "3.5's default",
}
"""Tests that rusd fails."""
