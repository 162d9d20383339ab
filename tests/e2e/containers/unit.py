"""Takes a Debian with systemd through a machine's life cycle, and tests the unit at each step.

`python -m tests.e2e.containers.unit`, as root, with debootstrap and systemd-nspawn: three minutes.
The unit runs the cached compiled build, so this needs Debian 12's Python version, 3.11.
`--interpreted` does without that build.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.containers.debian_root import ROOT, create_debian_root, run_in_chroot
from tests.support.members import wait_for
from tests.support.native import extension_archive

_TIMEOUT_S = 120.0
_INSTALL = """
    python3 -m venv /opt/rusd-release
    /opt/rusd-release/bin/pip install "$(echo /root/rusd-*.whl)[archive]"
    ln -s /opt/rusd-release /opt/rusd
    ln -s /opt/rusd/bin/rusd /usr/local/bin
"""


_OTHER_MEMBERS = {"m2": "127.0.0.2", "m3": "127.0.0.3"}
"""The addresses of the members that run from `--dir`, as if on other machines."""
_PORTS = "--client-port=12379 --peer-port=12380"
_UNIT_FILES = "/etc/systemd/system/rusd.service /etc/systemd/system/rusd.service.d"
_MARKER = "/opt/rusd-release"
_SECRET = 's "e" \\c $r `et`'


@dataclass(frozen=True, slots=True)
class System:
    """A booted container. Its only network is its own loopback."""

    nspawn: "subprocess.Popen[bytes]"

    def attempt(self, script: str) -> "subprocess.CompletedProcess[str]":
        """Runs a shell script as root. Its stderr is part of its stdout."""
        pid = self.nspawn.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        # A process outside the container's root is one that systemd-nspawn has not yet set up.
        inside = [each for each in children if os.path.exists(f"/proc/{each}/root{_MARKER}")]
        if not inside:
            return subprocess.CompletedProcess(script, 1, "the container is not running")
        enter = ["nsenter", "--all", f"--target={inside[0]}"]
        clean = ["env", "-i", "HOME=/root", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
        return subprocess.run(
            [*enter, *clean, "AWS_EC2_METADATA_DISABLED=true", "sh", "-ec", script],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, check=False, timeout=2 * _TIMEOUT_S,
        )  # fmt: skip

    def run(self, script: str, *, fails: bool = False) -> str:
        """Like `attempt`, but prints the output, checks the exit code, and returns the output."""
        result = self.attempt(script)
        print(f"$ {script}\n{result.stdout}", end="", flush=True)
        assert bool(result.returncode) == fails, self.attempt("journalctl -n 40 -u rusd").stdout
        return result.stdout

    def state(self, *names: str) -> list[str]:
        """Returns properties of the unit."""
        show = "systemctl show --value rusd --property"
        return [self.attempt(f"{show}={name}").stdout.strip() for name in names]

    def wait_for_state(self, name: str, value: str) -> None:
        wait_for(lambda: self.state(name) == [value], _TIMEOUT_S, f"{name}={value}")

    def wait_for_success(self, script: str) -> None:
        wait_for(lambda: self.attempt(script).returncode == 0, _TIMEOUT_S, script)


@contextmanager
def _booted(root: Path) -> Iterator[System]:
    isolation = ["--private-network", "--register=no", "--keep-unit", "--console=pipe"]
    command = ["systemd-nspawn", "--boot", f"--directory={root}", *isolation]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as nspawn:
        try:
            system = System(nspawn)
            system.wait_for_success("systemctl is-active basic.target")
            system.attempt("systemctl is-system-running --wait")
            yield system
        finally:
            nspawn.terminate()  # which shuts the container down in order
            try:
                nspawn.wait(_TIMEOUT_S)
            finally:
                nspawn.kill()


def _install(root: Path, *, is_compiled: bool) -> None:
    subprocess.run(
        [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", root / "root"],
        cwd=ROOT, env={**os.environ, "RUSD_COMPILE": "0"}, check=True,
    )  # fmt: skip
    run_in_chroot(root, _INSTALL)
    if is_compiled:
        (packages,) = root.glob("opt/rusd-*/lib/python*/site-packages")
        shutil.unpack_archive(extension_archive(), packages)
        run_in_chroot(root, "rusd --version | grep 'Compiled: yes'")


def _check_bad_starts(system: System) -> None:
    """`init` refuses a hidden path, and says why its member fails or waits."""
    init = "rusd init --address 127.0.0.1"
    assert "hides /root" in system.run(f"{init} --data-dir /root/data", fails=True)
    system.run("test ! -e /etc/rusd; ! id rusd")
    # Nothing listens at this endpoint.
    shell = (
        "AWS_ENDPOINT_URL=http://127.0.0.1:1 AWS_ACCESS_KEY_ID=id "
        f"AWS_SECRET_ACCESS_KEY='{_SECRET}'"
    )
    output = system.run(f"{shell} {init} --archive-url s3://backups/prod", fails=True)
    assert "waiting for the operator: not bootstrapping an empty cluster" in output
    assert "the archive keeps an empty cluster from starting" in output
    (pid,) = system.state("MainPID")
    variables = system.attempt(f"cat /proc/{pid}/environ").stdout.split("\0")
    assert f"AWS_SECRET_ACCESS_KEY={_SECRET}" in variables
    assert system.run("stat -c '%U %a' /etc/rusd/archive.env") == "root 600\n"
    system.run("echo 'log-level: loud' >> /etc/rusd/rusd.yaml")
    assert 'invalid "loud" for log-level' in system.run("rusd init", fails=True)
    _reset(system)


def _check_first_member(system: System) -> None:
    """The unit fits the paths of `init`, restarts the member, and stops it gracefully."""
    system.run("umask 077; mkdir -m 755 /srv/keys; echo secret > /srv/keys/password")
    output = system.run(
        "rusd init --address 127.0.0.1 --name m1 --wal-dir '/srv/the wal'"
        " --archive-url file:///srv/backups/prod --audit-log /var/log/rusd/audit.log"
        " --log-outputs stderr,/srv/logs/rusd.log --root-password-file /srv/keys/password"
    )
    assert "The member is ready" in output
    assert system.state("UnitFileState", "User", "StatusText") == ["enabled", "rusd", ""]
    assert "path=/opt/rusd/bin/rusd " in system.state("ExecStart")[0]
    assert "already running" in system.run("rusd init --address 127.0.0.1")
    assert system.run("rusd ctl put greeting hello") == "OK\n"
    system.wait_for_success("grep greeting /var/log/rusd/audit.log")
    system.wait_for_success("test -s /srv/logs/rusd.log; find /srv/backups/prod -type f | grep .")
    system.run("systemctl kill --signal=KILL rusd")
    system.wait_for_state("NRestarts", "1")
    system.wait_for_state("ActiveState", "active")
    _check_data(system)
    # The hardened unit must let the member write its certificates.
    assert "is complete" in system.run("rusd cert rotate-ca")
    system.run("systemctl stop rusd")
    assert system.state("ActiveState", "Result") == ["inactive", "success"]
    system.run("systemctl start rusd")


def _check_recoveries(system: System) -> None:
    """`recover` and `init --from` run as root, and leave files that the unit's user can use."""
    owned = 'test -z "$(find /var/lib/rusd /var/lib/rusd-pki ! -user rusd)"'
    system.run("mv /var/lib/rusd-pki/recovery.key /root")
    system.run("rusd cert issue shop --prefix greeting --out /root/shop")
    system.run("rusd snapshot save /root/backup.db; rusd ctl put greeting later")
    assert "Recovered" in system.run("rusd recover /root/backup.db --yes")
    assert system.state("ActiveState") == ["active"]
    _check_data(system)
    system.run(owned)
    _reset(system)
    # systemd does not look into a directory that already has the right owner.
    system.run("install -d -o rusd -g rusd -m 700 /var/lib/rusd")
    output = system.run(
        "rusd init --address 127.0.0.1 --name m1 --from /root/backup.db"
        " --recovery-key-file /root/recovery.key"
    )
    assert "The member is ready" in output
    system.run(owned)
    files = "--cacert rusd-ca.crt --cert shop.crt --key shop.key"
    read = f"cd /root/shop; rusd ctl --endpoints https://127.0.0.1:2379 {files} get greeting"
    assert system.run(read) == "greeting\nhello\n"
    # The unit must allow the path of the archive, which only the snapshot has named.
    system.wait_for_success("rusd archive status")


def _check_move_and_leave(system: System) -> None:
    """Two further members join. The first moves to another address, and then leaves."""
    for name, address in _OTHER_MEMBERS.items():
        system.run(f"rusd invite > /root/{name}.token")
        options = f"--token-file /root/{name}.token --name {name} --address {address} {_PORTS}"
        _start_other_member(system, name, f"join {options} --dir /srv/{name}")
    _wait_for_voters(system, 3)
    system.run("rusd move --address 127.0.0.4")
    assert system.state("ActiveState") == ["active"]
    assert "https://127.0.0.4:2380" in system.run("rusd ctl member list")
    _check_data(system)
    system.run("rusd leave")
    assert system.state("ActiveState", "UnitFileState") == ["inactive", "disabled"]
    assert ", m1," not in system.run("HOME=/srv/home-m2 rusd ctl member list")


def _check_return(system: System) -> None:
    """After a reboot, the machine stays retired until it is reset and joins again."""
    assert system.state("ActiveState", "ExecMainStartTimestampMonotonic") == ["inactive", "0"]
    for name in _OTHER_MEMBERS:
        _start_other_member(system, name, f"--config-file /srv/{name}/rusd.yaml")
    _wait_for_voters(system, 2)
    system.attempt("systemctl start rusd")
    system.wait_for_state("ActiveState", "inactive")
    assert system.state("Result", "NRestarts") == ["success", "0"]
    assert "rusd reset" in system.run("journalctl --boot -u rusd -o cat | tail -5")
    _reset(system)
    system.run("HOME=/srv/home-m2 rusd invite > /root/m4.token")
    output = system.run("rusd join --token-file /root/m4.token --name m4 --address 127.0.0.5")
    assert "The member is ready" in output
    assert system.state("ActiveState", "UnitFileState") == ["active", "enabled"]
    _wait_for_voters(system, 3)
    _check_data(system)


def _start_other_member(system: System, name: str, arguments: str) -> None:
    system.run(f"systemd-run --unit={name} --setenv=HOME=/srv/home-{name} rusd {arguments}")


def _wait_for_voters(system: System, count: int) -> None:
    members = "HOME=/srv/home-m2 rusd ctl member list"
    system.wait_for_success(f"test $({members} | grep -c ', started, .*, false$') = {count}")


def _check_data(system: System) -> None:
    assert system.run("rusd ctl get greeting") == "greeting\nhello\n"


def _reset(system: System) -> None:
    system.run("rusd reset --yes --erase-data")
    assert system.state("LoadState", "ActiveState") == ["not-found", "inactive"]
    system.run(f"for each in {_UNIT_FILES} /etc/rusd/*; do test ! -e $each; done")


def main() -> None:
    """Sets a member up, fails it, recovers it, moves it, retires it, reboots, and joins again."""
    with tempfile.TemporaryDirectory() as name:
        root = create_debian_root(
            Path(name, "root"), "bookworm", ["python3-venv", "systemd-sysv", "dbus"]
        )
        _install(root, is_compiled="--interpreted" not in sys.argv)
        with _booted(root) as system:
            _check_bad_starts(system)
            _check_first_member(system)
            _check_recoveries(system)
            _check_move_and_leave(system)
        with _booted(root) as system:
            _check_return(system)
    print("the unit serves `rusd init`, `recover`, `move`, `leave`, a reboot, `reset` and `join`")


if __name__ == "__main__":
    main()
