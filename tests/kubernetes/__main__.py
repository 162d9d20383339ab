"""Runs the Kubernetes control plane on rusd and on etcd: `python -m tests.kubernetes --help`.

Each store runs as one member, then as three with TLS. A complete run writes its table into
docs/kubernetes.md.
"""

import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import click

from tests.certificates import Certificates
from tests.kubernetes.control_plane import ControlPlane, built_programs
from tests.kubernetes.report import Outcome, Run, table, worse, write_page
from tests.kubernetes.run import checked
from tests.members import running_cluster, rusd_command

_COMPLAINTS = "API server log: storage warnings not seen with etcd"


@click.command()
@click.option("--stores", default="etcd,rusd", show_default=True)
@click.option("--members", default="1,3", show_default=True)
@click.option("--only", default="*", help="checks and faults, as a pattern such as 'pages*'")
def main(stores: str, members: str, only: str) -> None:
    """Prints the results side by side. Fails if a check fails on rusd but not on etcd."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    programs = built_programs()
    commands = {"etcd": (str(_etcd() / "etcd"),), "rusd": rusd_command()}
    folder = Path(tempfile.mkdtemp(prefix="rusd-kubernetes-"))
    print(f"data and logs: {folder}", flush=True)
    certificates = Certificates.made(folder / "certificates")
    outcomes: dict[Run, dict[str, Outcome]] = {}
    said: dict[Run, set[str]] = {}
    for size in map(int, members.split(",")):
        for store in stores.split(","):
            print(f"\n{store}, members: {size}", flush=True)
            place, tls = folder / f"{store}-{size}", certificates if size > 1 else None
            with running_cluster(commands[store], place, size, certificates=tls) as cluster:
                urls = [member.client_url for member in cluster.members]
                plane = ControlPlane(programs, place, certificates, urls)
                outcomes[store, size], said[store, size] = checked(plane, cluster, only)
    known = set[str]().union(*(said[run] for run in said if run[0] == "etcd"))
    for run in said:
        if known and run[0] == "rusd":
            own = "; ".join(sorted(said[run] - known))
            outcomes[run][_COMPLAINTS] = Outcome(not own, own or "nothing")
    print(f"\n{table(outcomes)}")
    if (stores, members, only) == ("etcd,rusd", "1,3", "*"):
        write_page(table(outcomes), _versions(programs, *commands.values()))
    if bad := worse(outcomes):
        sys.exit("\n".join(["rusd fails where etcd does not:", *bad]))
    shutil.rmtree(folder)


def _etcd() -> Path:
    script = Path(__file__).parents[1] / "fetch-etcd"
    return Path(subprocess.check_output([script, "3.7"], text=True).strip())


def _versions(kubernetes: Path, *stores: tuple[str, ...]) -> list[str]:
    told = (subprocess.check_output((*store, "--version"), text=True) for store in stores)
    return [kubernetes.name.replace("-", " ").capitalize(), *told]


if __name__ == "__main__":
    main()
