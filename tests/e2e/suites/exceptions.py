"""Tests in etcd's suites that do not apply to rusd or are known to fail, with the reasons."""

from collections.abc import Mapping, Sequence
from typing import Final

_OPENS_BACKEND_FILE = "opens etcd's bbolt backend file"
_NEEDS_GRPC_PROXY = "starts etcd's gRPC proxy, which rusd does not have"
_BOOTSTRAP_BY_QUORUM = "ETCD_INITIAL_CLUSTER_BOOTSTRAP=quorum"

EXCLUDED_TESTS: Final[Mapping[str, str]] = {
    "TestAuthority": "reads the debug output of Go's HTTP/2 library",
    "TestBootstrapDefragFlag": "defragments etcd's bbolt backend file at startup",
    "TestBreakConsistentIndexNewerThanSnapshot": _OPENS_BACKEND_FILE,
    "TestCompactHashCheckDetectCorruption": _OPENS_BACKEND_FILE,
    "TestCompactHashCheckDetectCorruptionWithFeatureGate": _OPENS_BACKEND_FILE,
    "TestCtlV3DefragOffline": _OPENS_BACKEND_FILE,
    "TestEtcdCorruptHash": _OPENS_BACKEND_FILE,
    "TestEtcdExampleConfig": "reads a file that is not in the Go module",
    "TestEtctlutlMigrate": _OPENS_BACKEND_FILE,
    "TestForceNewCluster_BackendConsistentIndexAheadOfWAL": _OPENS_BACKEND_FILE,
    "TestForceNewCluster_MemberCount": _OPENS_BACKEND_FILE,
    "TestGrpcProxyAutoSync": _NEEDS_GRPC_PROXY,
    "TestGrpcProxyTLSVersions": _NEEDS_GRPC_PROXY,
    "TestGrpcproxyAndCommonName": _NEEDS_GRPC_PROXY,
    "TestGrpcproxyAndListenCipherSuite": _NEEDS_GRPC_PROXY,
    "TestHTTPLivezReadyzHandler/corrupt": _OPENS_BACKEND_FILE,
    "TestPeriodicCheckDetectsCorruption": _OPENS_BACKEND_FILE,
}
"""Tests and subtests that are not run, with the reasons."""

REQUIRED_VARIABLES: Final[Mapping[str, Sequence[str]]] = {
    # It fails if the member clears the NOSPACE alarm before the test does.
    "TestAlarm": ["ETCD_RECLAIM_SPACE=false"],
    # In these, an initial member never joins.
    "TestEtcdPeerCNAuth": [_BOOTSTRAP_BY_QUORUM],
    "TestEtcdPeerMultiCNAuth": [_BOOTSTRAP_BY_QUORUM],
    "TestEtcdPeerNameAuth": [_BOOTSTRAP_BY_QUORUM],
}
"""Tests that need etcd's behaviour where rusd's default differs, with the variables for it."""

SERIAL_TESTS: Final = (
    # Three restarts must finish before etcdctl's third and last dial, after about 2.6 s. Beside
    # another test, rusd starts too slowly for that.
    "TestCtlV3ConsistentMemberList",
    # These limit latency while they saturate the CPU. With two at once, etcd can fail too.
    "TestWatchDelayForEvent",
    "TestWatchDelayForManualProgressNotification",
    "TestWatchDelayForPeriodicProgressNotification",
)
"""Tests that run alone, because they depend on timing."""

KNOWN_FAILURES: Final[Mapping[str, str]] = {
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
