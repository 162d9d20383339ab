"""Runs the checks that need real containers: `python -m tests.kubernetes.containers STORE DIR`.

tests/containers/kubeadm calls this once per store. The outcomes are saved in DIR. Once it has those
of both etcd and rusd, their table is written into docs/kubernetes.md.
"""

import json
import shutil
import ssl
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Final

from tests.kubernetes.access import Access
from tests.kubernetes.checks import CONTAINERS
from tests.kubernetes.report import Outcome, Run, table, worse, write_page
from tests.kubernetes.run import tried

_SETTINGS: Final = Path("/etc/kubernetes")
_STORES: Final = ("etcd", "rusd")


def _administrator() -> Access:
    """Returns administrator access from kubeadm's kubeconfig, with a new API token."""
    program = shutil.which("kubectl")
    assert program is not None
    context = ssl.create_default_context(cafile=_SETTINGS / "pki" / "ca.crt")
    access = Access(Path(program), _SETTINGS / "admin.conf", ("k8s.lab", 6443), context)
    account = ("--namespace=kube-system", "create")
    access.kubectl(*account, "serviceaccount", "administrator")
    rights = ("--clusterrole=cluster-admin", "--serviceaccount=kube-system:administrator")
    access.kubectl("create", "clusterrolebinding", "administrator", *rights)
    access.token = access.kubectl(*account, "token", "administrator").strip()
    return access


def main(store: str, folder: Path) -> None:
    """Runs the checks on one store. Fails if a check fails on rusd but not on etcd."""
    checks = ((check.__name__, check) for check in CONTAINERS)
    found = {name: asdict(each) for name, each in tried(_administrator(), checks).items()}
    (folder / f"{store}.json").write_text(json.dumps(found))
    outcomes: dict[Run, dict[str, Outcome]] = {}
    for each in _STORES:
        if (file := folder / f"{each}.json").exists():
            told = json.loads(file.read_text())
            outcomes[each, 3] = {name: Outcome(**fields) for name, fields in told.items()}
    if len(outcomes) == len(_STORES):
        print(f"\n{table(outcomes)}")
        kubelet, containerd, *stores = map(_version, ("kubelet", "containerd", *_STORES))
        versions = [kubelet, f"containerd {containerd.split()[2]}", *stores]
        write_page(table(outcomes), versions, "tests/containers/kubeadm")
    if bad := worse(outcomes):
        sys.exit("\n".join(["rusd fails where etcd does not:", *bad]))


def _version(program: str) -> str:
    return subprocess.check_output((program, "--version"), text=True)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
