"""The conformance tests that cannot run on simulated nodes, with the reasons.

A test that is not listed here runs, including one that a new release of Kubernetes adds.
"""

import re
from collections.abc import Mapping
from typing import Final

EXCLUDED_TESTS: Final[Mapping[str, tuple[str, ...]]] = {
    "call a webhook or an aggregated API server that runs in a container": (
        r"\] (AdmissionWebhook|Aggregator|CustomResource(ConversionWebhook|FieldSelectors)) ",
    ),
    "read a volume from inside a container": (
        r"storage\] (Downward API volume|EmptyDir|Projected|Subpath) ",
        r"storage\] (ConfigMap|Secrets) .*(in volume|in a volume|in multiple volumes)",
        r"auth\] (Projected PodCertificate|ServiceAccounts should mount) ",
        r"ClusterTrustBundleProjection\] should ",
        r"node\] (ImageVolume|KubeletManagedEtcHosts) ",
    ),
    "send traffic to or from a pod": (
        r"network\] (DNS|HostPort|Networking|Proxy) ",
        r"EndpointSlice should support a Service with multiple ",
        r"Services should (be able to|have session affinity|serve) ",
        r"should serve a basic image on each replica ",
        r"ServiceAccountIssuerDiscovery ",
        r"Kubectl client (Guestbook|Update Demo) ",
        r"WebSocket streaming port forwarding ",
    ),
    "read a container's output, or run a command in it": (
        r"node\] (ConfigMap|Secrets) should be consumable ",
        r"node\] (Containers|Downward API|Ephemeral Containers|Kubelet|PreStop) ",
        r"node\] (Security Context|Sysctls|Variable Expansion) ",
        r"Pods should (contain environment variables|support) ",
        r"Kubectl (logs|client Kubectl expose) ",
        r"WebSocket streaming should (attach|exec) ",
        r"StatefulSetBasic\] (Burst scaling|Scaling should|should perform rolling updates) ",
    ),
    "need a kubelet to probe, resize, reject or report on a pod": (
        r"node\] (Container Lifecycle Hook|Container Runtime|InitContainer|Probing container) ",
        r"Pod InPlace Resize ",
        r"Pod Generation (issue 500|pod generation should start) ",
        r"Pods should (allow activeDeadlineSeconds|get a host IP) ",
        r"Should recreate evicted statefulset ",
        r"Deployment deployment should support (proportional scaling|rollover) ",
        r"Daemon set should rollback ",
        r"SchedulerPredicates validates that there exists conflict ",
    ),
    "need a Job's container to fail or to keep running": (
        r"CronJob should (not schedule new jobs|replace jobs|schedule multiple jobs) ",
        r"\] Job should (adopt|allow|apply|create|delete|execute|mark|run|terminate) ",
        r"\] Job with successPolicy succeeded(Count|Indexes) ",
    ),
}
"""Patterns for the tests' full names, by what the tests do. Python and Go read them alike."""

SKIP_PATTERN: Final = "|".join(each for patterns in EXCLUDED_TESTS.values() for each in patterns)
"""The excluded tests as a pattern for `ginkgo --skip`."""


def exclusion_reason(name: str) -> str | None:
    """Returns why the test with this full name is excluded, or None if it runs."""
    for reason, patterns in EXCLUDED_TESTS.items():
        if re.search("|".join(patterns), name):
            return reason
    return None
