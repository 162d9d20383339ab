"""Checks of plain stored objects: writes, permissions and deletion."""

import subprocess
from contextlib import closing

from tests.kubernetes import objects
from tests.kubernetes.api import Object
from tests.kubernetes.namespace import SECONDS, TIMEOUT, Site, is_refused, refused
from tests.members import wait_for


def create_patch_label_delete(site: Site) -> None:
    """Each kubectl write to six kinds of objects yields a higher resource version."""
    name = f"{site.name}-other"
    account = f"--serviceaccount={site.name}:{name}"
    made = {
        "namespace": (name,),
        "configmap": (name, "--from-literal=a=1"),
        "secret": ("generic", name, "--from-literal=a=1"),
        "serviceaccount": (name,),
        "role": (name, "--verb=get", "--resource=pods"),
        "rolebinding": (name, f"--role={name}", account),
    }
    note = '-p={"metadata":{"annotations":{"patched":"yes"}}}'
    version = "-o=jsonpath={.metadata.resourceVersion}"
    listed = "-o=jsonpath={.items[*].metadata.resourceVersion}"
    versions = []
    for kind, arguments in made.items():
        versions.append(site.kubectl("create", kind, *arguments, version))
        versions.append(site.kubectl("patch", kind, name, "--type=merge", note, version))
        site.kubectl("label", kind, name, "labelled=yes")
        versions.append(site.kubectl("get", kind, "-l=labelled=yes", listed))
        site.kubectl("delete", kind, name, TIMEOUT)
        assert name not in site.find(kind, ".metadata.name")
    numbers = [int(each) for each in versions]
    assert numbers == sorted(set(numbers)), numbers


def config_maps_and_secrets(site: Site) -> None:
    """Objects can be created, updated and deleted, and an update from a stale revision is
    rejected.
    """
    one = f"{site.core}/configmaps/one"
    site.apply(objects.config_map("one", a="1"))
    site.kubectl("create", "secret", "generic", "hidden", "--from-literal=password=open")
    assert site.find("secrets", ".data.password") == ["b3Blbg=="]
    old = site.api.get(one)
    site.apply(objects.config_map("one", a="2"))
    with refused(409):
        site.api.call("PUT", one, old)
    with refused(409):
        site.api.call("POST", f"{site.core}/configmaps", objects.config_map("one"))
    assert site.api.get(one)["data"] == {"a": "2"}
    site.kubectl("delete", "configmap", "one")
    with refused(404):
        site.api.get(one)


def service_accounts_and_rbac(site: Site) -> None:
    """A service account's token reads the objects that its role names, and nothing else."""
    site.kubectl("create", "serviceaccount", "reader")
    site.kubectl("create", "role", "reader", "--verb=get,list", "--resource=configmaps")
    account = f"--serviceaccount={site.name}:reader"
    site.kubectl("create", "rolebinding", "reader", "--role=reader", account)
    token = site.kubectl("create", "token", "reader").strip()
    with closing(site.plane.api(token)) as reader:
        wait_for(
            lambda: not is_refused(403, lambda: reader.get(f"{site.core}/configmaps")),
            SECONDS,
            "the permission",
        )
        with refused(403):
            reader.get(f"{site.core}/secrets")


def server_side_apply(site: Site) -> None:
    """A second field manager is rejected until it uses --force-conflicts."""
    first, second = (objects.config_map("shared", owner=name) for name in ("first", "second"))
    apply = ("apply", "--server-side", "-f", "-")
    site.kubectl(*apply, "--field-manager=first", given=(first,))
    try:
        site.kubectl(*apply, "--field-manager=second", given=(second,))
    except subprocess.CalledProcessError as error:
        if "conflict" not in error.stderr:
            raise
    else:
        raise AssertionError("no conflict")
    site.kubectl(*apply, "--field-manager=second", "--force-conflicts", given=(second,))
    assert site.api.get(f"{site.core}/configmaps/shared")["data"] == {"owner": "second"}


def custom_resources(site: Site) -> None:
    """Custom resources can be created and patched, and are deleted with their definition."""
    site.apply(objects.definition("boats", "Boat", "lab.example"))
    site.kubectl("wait", "--for=condition=established", "crd/boats.lab.example", TIMEOUT)
    boat: Object = {"apiVersion": "lab.example/v1", "kind": "Boat", "spec": {"size": 3}}
    site.apply(*({**boat, "metadata": {"name": f"boat-{number}"}} for number in range(20)))
    site.kubectl("patch", "boat", "boat-7", "--type=merge", '-p={"spec":{"size":4}}')
    assert sorted(site.find("boats", ".spec.size")) == ["3"] * 19 + ["4"]
    site.kubectl("delete", "crd", "boats.lab.example", TIMEOUT)
    boats = f"/apis/lab.example/v1/namespaces/{site.name}/boats"
    wait_for(lambda: is_refused(404, lambda: site.api.get(boats)), SECONDS, "the deletion")


def quota(site: Site) -> None:
    """A resource quota holds while eight clients create objects concurrently."""
    site.kubectl("create", "quota", "few", "--hard=count/secrets=5")
    few = f"{site.core}/resourcequotas/few"
    wait_for(lambda: "used" in site.api.get(few).get("status", {}), SECONDS, "the quota")
    secrets: list[Object] = [{"metadata": {"name": f"secret-{number}"}} for number in range(20)]
    assert site.create("secrets", secrets) == 5


def namespace_deletion(site: Site) -> None:
    """Deleting a namespace deletes all objects in it."""
    site.create("configmaps", (objects.config_map(f"item-{number}") for number in range(500)))
    site.apply(objects.workload("Deployment", "web", replicas=5), objects.service("web"))
    site.kubectl("delete", "namespace", site.name, TIMEOUT)
    for resource in ("configmaps", "pods", "services"):
        assert site.api.get(f"{site.core}/{resource}")["items"] == []
