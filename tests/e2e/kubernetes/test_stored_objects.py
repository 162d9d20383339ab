"""`rusd ctl get -w yaml` against kubectl, on the objects that a real API server has stored."""

import json
import re
import sys
from contextlib import closing

import pytest

import rusd.testing
from rusd.kubernetes.compression import is_frame
from tests.e2e.kubernetes import objects
from tests.e2e.kubernetes.control_plane import ControlPlane, built_programs
from tests.support.certificates import Certificates
from tests.support.programs import run_command

# Building the API server takes 15 minutes of CPU time.
pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

_COMPRESS_EVERYTHING = {
    "apiVersion": "apiserver.config.k8s.io/v1alpha1",
    "kind": "StorageCompressionConfiguration",
    "compressionResources": [{"resources": ["*.*"], "algorithm": "Deflate"}],
}
# The API server compresses only large objects. If a Job has no labels, it adds the labels of the
# pod template on each read, without storing them.
_METADATA = {"annotations": {"padding": "compressible" * 1000}, "labels": {"app": "web"}}


@pytest.mark.parametrize("is_compressed", [False, True])
def test_yaml_of_stored_objects_matches_kubectl(tmp_path, is_compressed):
    manifests = {
        "configmaps": objects.config_map("web", colour="red"),
        "deployments": objects.workload("Deployment", "web"),
        "jobs": objects.job("web", completions=1),
        "pods": objects.pod("web") | {"apiVersion": "v1", "kind": "Pod"},
        # The API server adds a claim template's kind on each read, so this StatefulSet has none.
        "statefulsets": objects.workload("StatefulSet", "web"),
    }
    for manifest in manifests.values():
        manifest["metadata"] |= _METADATA
    with rusd.testing.server() as store, store.client() as client:
        url = store.client_url
        plane = ControlPlane(built_programs(), tmp_path, Certificates.generate(tmp_path), [url])
        if is_compressed:
            (tmp_path / "compression.json").write_text(json.dumps(_COMPRESS_EVERYTHING))
            plane.apiserver.command = [
                *plane.apiserver.command,
                "--min-compatibility-version=1.38",
                "--storage-compression-config=compression.json",
            ]
        with closing(plane):
            plane.restart_apiserver()
            plane.kubectl("create", "serviceaccount", "default")
            plane.kubectl("create", "-f", "-", objects=list(manifests.values()))
            for resource in manifests:
                key = f"/registry/{resource}/default/web"
                assert is_frame(client.get(key).value) == is_compressed
                ctl = (sys.executable, "-m", "rusd", "ctl", f"--endpoints={url}")
                shown = run_command(*ctl, "get", key, "-w", "yaml").stdout
                expected = plane.kubectl("get", resource, "web", "-oyaml", "--show-managed-fields")
                # The API server stores no resourceVersion: it is the key's revision.
                expected = re.sub(r"(?m)^  resourceVersion: .*\n", "", expected)
                assert shown == f"---\n# {key}\n{expected}"
