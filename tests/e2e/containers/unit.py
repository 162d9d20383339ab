"""Starts cluster/rusd.service in a Debian with systemd, as docs/kubernetes/kubernetes.md installs
it.

`python -m tests.e2e.containers.unit`, as root, with debootstrap and systemd-nspawn: a minute.
The unit runs the cached compiled build, so this needs Debian 12's Python version, 3.11.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.e2e.containers.debian_root import ROOT, create_debian_root, run_in_chroot
from tests.support.members import wait_for
from tests.support.native import extension_archive

_TIMEOUT_S = 30.0


def main() -> None:
    """Installs the unit, starts it with the system, kills it, and stops it."""
    (install,) = re.findall(
        r"```sh\n(useradd .*?)```", (ROOT / "docs/kubernetes/kubernetes.md").read_text(), re.DOTALL
    )
    with tempfile.TemporaryDirectory() as name:
        root = create_debian_root(
            Path(name, "root"), "bookworm", ["python3-venv", "systemd-sysv", "dbus"]
        )
        subprocess.run(
            [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", root / "root"],
            cwd=ROOT, env={**os.environ, "RUSD_COMPILE": "0"}, check=True,
        )  # fmt: skip
        run_in_chroot(root, f"cd /root\n{install}")
        (packages,) = root.glob("opt/rusd-*/lib/python*/site-packages")
        shutil.unpack_archive(extension_archive(), packages)
        run_in_chroot(root, "rusd --version | grep 'Compiled: yes'")
        shutil.copy(ROOT / "cluster/rusd.service", root / "etc/systemd/system")
        run_in_chroot(root, "systemctl enable rusd")
        isolation = ["--private-network", "--register=no", "--keep-unit", "--console=pipe"]
        system = subprocess.Popen(
            ["systemd-nspawn", "--boot", f"--directory={root}", *isolation],
            stdin=subprocess.DEVNULL,
        )

        def run(*command: str) -> str:
            children = Path(f"/proc/{system.pid}/task/{system.pid}/children").read_text().split()
            inside = ["nsenter", "--all", f"--target={children[0] if children else 0}", *command]
            return subprocess.run(inside, capture_output=True, text=True, check=False).stdout

        def state(name: str) -> str:
            return run("systemctl", "show", "--value", f"--property={name}", "rusd").strip()

        try:
            wait_for(lambda: state("ActiveState") == "active", _TIMEOUT_S, "an active unit")
            assert run("/opt/rusd/bin/rusd", "ctl", "put", "greeting", "hello") == "OK\n"
            run("systemctl", "kill", "--signal=KILL", "rusd")
            wait_for(lambda: state("NRestarts") == "1", _TIMEOUT_S, "a restart")
            wait_for(lambda: state("ActiveState") == "active", _TIMEOUT_S, "an active unit again")
            assert run("/opt/rusd/bin/rusd", "ctl", "get", "greeting") == "greeting\nhello\n"
            run("systemctl", "stop", "rusd")
            assert (state("ActiveState"), state("Result")) == ("inactive", "success")
        finally:
            run("systemctl", "poweroff")
            try:
                system.wait(_TIMEOUT_S)
            finally:
                system.kill()
    print("the unit starts, is restarted, and stops gracefully")


if __name__ == "__main__":
    main()
