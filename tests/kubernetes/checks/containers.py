"""Checks that need real containers: their environment, network and volumes.

The images `one` and `two`, which tests/containers/kubeadm builds, serve their name on port 80.
"""

from tests.kubernetes import objects
from tests.kubernetes.api import Object
from tests.kubernetes.namespace import SECONDS, TIMEOUT, Site
from tests.members import wait_for


def environment_exec_and_logs(site: Site) -> None:
    """A pod gets its environment from a ConfigMap and a Secret, and supports exec and logs."""
    site.apply(objects.config_map("settings", GREETING="hello"))
    site.kubectl("create", "secret", "generic", "hidden", "--from-literal=PASSWORD=open")
    sources = [{"configMapRef": {"name": "settings"}}, {"secretRef": {"name": "hidden"}}]
    says = ["sh", "-c", "echo $GREETING $PASSWORD; exec sleep 600"]
    site.create("pods", [objects.pod("speaker", command=says, envFrom=sources)])
    site.kubectl("wait", "--for=condition=ready", "pod/speaker", TIMEOUT)
    assert site.kubectl("logs", "speaker") == "hello open\n"
    printed = site.kubectl("exec", "speaker", "--", "printenv", "GREETING", "PASSWORD")
    assert printed == "hello\nopen\n"


def services_reached_from_a_pod(site: Site) -> None:
    """A Service is reachable by cluster IP, DNS name and node port, and follows a rollout."""
    site.apply(objects.workload("Deployment", "web", replicas=2))
    site.kubectl("expose", "deployment/web", "--port=80", "--type=NodePort")
    site.create("pods", [objects.pod("visitor")])
    site.kubectl("wait", "--for=condition=ready", "pod/visitor", TIMEOUT)
    (address,) = site.find("services", ".spec.clusterIP")
    (port,) = site.find("services", ".spec.ports[0].nodePort")
    (node,) = site.find("nodes", '.status.addresses[?(@.type=="InternalIP")].address')
    visit = "for target in $0; do timeout 5 busybox wget -q -O - http://$target; done; true"
    places = f"{address} web web.{site.name}.svc.cluster.local {node}:{port}"

    def answers() -> list[str]:
        return site.kubectl("exec", "visitor", "--", "sh", "-c", visit, places).split()

    for image in ("one", "two"):
        site.kubectl("set", "image", "deployment/web", f"main={image}")
        site.rollout("deployment/web")
        wait_for(lambda: answers() == [image] * 4, SECONDS, f"responses from {image}")  # noqa: B023


def provisioned_volumes(site: Site) -> None:
    """A claim is bound on first use, keeps its data between pods, and its volume is deleted with
    it.
    """
    site.apply(objects.claim("disk", "local-path"))
    site.create("pods", [_with_disk("writer", "echo hello > /disk/greeting")])
    ended = "--for=jsonpath={.status.phase}=Succeeded"
    site.kubectl("wait", ended, "pod/writer", TIMEOUT)
    (volume,) = site.find("pvc", ".spec.volumeName")
    site.create("pods", [_with_disk("reader", "cat /disk/greeting")])
    site.kubectl("wait", ended, "pod/reader", TIMEOUT)
    assert site.kubectl("logs", "reader") == "hello\n"
    site.kubectl("delete", "pod/writer", "pod/reader", "pvc/disk", TIMEOUT)
    site.kubectl("wait", "--for=delete", f"pv/{volume}", TIMEOUT)


def _with_disk(name: str, command: str) -> Object:
    """A pod that runs the command once, with the claim `disk` in /disk."""
    mounts = [{"name": "disk", "mountPath": "/disk"}]
    pod = objects.pod(name, command=["sh", "-c", command], volumeMounts=mounts)
    volume = {"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}
    pod["spec"] |= {"restartPolicy": "Never", "volumes": [volume]}
    return pod
