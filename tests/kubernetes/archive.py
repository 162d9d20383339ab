"""Restores a deleted namespace from rusd's archive: `python -m tests.kubernetes.archive`.

The namespace has a Deployment, a Service, a ConfigMap and a Secret. They are deleted, and the API
server compacts their history. Then `rusd ctl get --at | kubectl apply` restores them.
"""

import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from tests.certificates import Certificates
from tests.kubernetes import objects
from tests.kubernetes.control_plane import ControlPlane, built_programs
from tests.kubernetes.namespace import TIMEOUT, Site
from tests.kubernetes.nodes import Nodes
from tests.members import Member, running, rusd_command, wait_for

_KINDS = {
    "configmaps": "configmaps",
    "deployments": "deployments",
    "secrets": "secrets",
    "services/specs": "services",
}
"""kubectl's name for each resource, by its key prefix below /registry."""
_DATA = "jsonpath={range .items[*]}{.metadata.name} {.data} {.spec.replicas}{'\\n'}{end}"


def main() -> None:
    """Starts a member and a control plane, and runs the test."""
    programs = built_programs()
    with tempfile.TemporaryDirectory(prefix="rusd-kubernetes-") as name:
        folder = Path(name)
        certificates = Certificates.made(folder / "certificates")
        url = f"--archive-url=file://{folder / 'archive'}"
        with running(rusd_command(), folder / "store", [url]) as member:
            plane = ControlPlane(programs, folder / "plane", certificates, [member.client_url])
            with closing(plane):
                plane.start()
                with closing(Nodes(plane.api).start()):
                    _bring_back(Site(plane, "shop"), member)


def _bring_back(site: Site, member: Member) -> None:
    wait_for(lambda: "has a new base" in member.log, 60, "a base")
    site.apply(objects.config_map("settings", GREETING="hello"))
    site.kubectl("create", "secret", "generic", "hidden", "--from-literal=PASSWORD=open")
    site.apply(objects.workload("Deployment", "web", replicas=2))
    site.rollout("deployment/web")
    site.kubectl("expose", "deployment/web", "--port=80")
    before = _seen(site)
    time.sleep(2)  # the archive's timestamps have a resolution of one second
    moment = time.strftime("%Y-%m-%dT%H:%M:%S")
    time.sleep(2)
    site.kubectl("delete", "namespace", "shop", TIMEOUT)
    compacted = member.log.count("finished scheduled compaction")
    print(f"deleted; waiting until that is compacted (so far {compacted} times)", flush=True)
    wait_for(
        lambda: member.log.count("finished scheduled compaction") > compacted + 2,
        180,
        "two compactions",
    )
    site.kubectl("create", "namespace", "shop")
    for place in _KINDS:
        found = subprocess.run(
            (
                *(*rusd_command(), "ctl", "--endpoints", member.endpoint, "get", "--prefix"),
                *(f"/registry/{place}/shop/", "--at", moment, "-w", "yaml"),
            ),
            capture_output=True,
            text=True,
            check=True,
        )
        print(found.stdout)
        command = site.plane.kubectl_command("apply", "-f", "-")
        done = subprocess.run(command, input=found.stdout, capture_output=True, text=True)
        print(done.stdout, done.stderr, flush=True)
        if done.returncode:
            sys.exit(f"kubectl rejected the archived {place}")
    site.rollout("deployment/web")
    after = _seen(site)
    if after != before:
        sys.exit(f"it was\n{before}\nand is\n{after}")
    print("the namespace was restored")


def _seen(site: Site) -> str:
    """Returns the names and data of the namespace's objects."""
    return "".join(site.kubectl("get", kind, "-o", _DATA) for kind in _KINDS.values())


if __name__ == "__main__":
    main()
