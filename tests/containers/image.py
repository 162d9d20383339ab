"""Builds the container image with a Docker engine, and runs one member, then docker-compose.yml.

`python -m tests.containers.image [FILE]`, as root, with debootstrap, and Docker with its compose
plugin: five minutes, most of them for compiling. The image is written to FILE, which is what
`tests/containers/kubeadm` needs.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.containers.debian_root import bare_root
from tests.containers.dockerfile import stages
from tests.containers.engine import Engine
from tests.suites.programs import printed

_SECONDS: Final = 60.0
_MEMBERS: Final = {
    "127.0.0.1:2379": "rusd1", "127.0.0.1:22379": "rusd2", "127.0.0.1:32379": "rusd3"
}  # fmt: skip
"""The compose file's services by their published ports."""
_ETCDCTL: Final = ("etcdctl", f"--endpoints={','.join(_MEMBERS)}", "--command-timeout=5s")


def build(engine: Engine, folder: Path) -> None:
    """Builds the image `rusd`, using a locally bootstrapped Debian instead of Docker Hub's base
    image.
    """
    python = dict(stages()[0])["ARG"].removeprefix("PYTHON=")
    bare = bare_root(folder / "bare", python.rpartition("-")[2], ("python3-dev", "python3-venv"))
    (bare / "usr/local/bin/python").symlink_to("/usr/bin/python3")
    subprocess.run(["tar", "-C", bare, "-cf", folder / "bare.tar", "."], check=True)
    engine.docker("import", folder / "bare.tar", f"python:{python}")
    engine.docker(
        "build", "--network=host", "-f", "cluster/Dockerfile", "-t", "rusd", ".", shown=True
    )


def try_one(engine: Engine) -> None:
    """Runs the example commands of cluster/Dockerfile, and checks a graceful stop and a restart."""
    engine.docker("run", "--detach", "--name=rusd", "-p=2379:2379", "-v=rusd:/var/lib/rusd", "rusd")
    state = "{{.State.Health.Status}} {{.State.ExitCode}}"
    _until("healthy 0", lambda: engine.docker("inspect", "--format", state, "rusd"))
    engine.docker("exec", "rusd", "rusd", "ctl", "put", "greeting", "hello")
    engine.docker("stop", "rusd")
    assert engine.docker("inspect", "--format", state, "rusd").split()[1] == "0"
    engine.docker("start", "rusd")
    _until("hello", lambda: engine.run("etcdctl", "get", "greeting", "--print-value-only"))
    engine.docker("rm", "--force", "--volumes", "rusd")


def try_three(engine: Engine) -> None:
    """Starts the Compose cluster, then kills a member, changes their addresses, and
    replaces one.
    """
    engine.docker("compose", "up", "--detach", "--wait")
    _write(engine, "started")
    leader = _leader(engine)
    engine.docker("compose", "kill", leader)
    _write(engine, f"without {leader}")
    engine.docker("compose", "up", "--detach", "--wait")
    engine.docker("compose", "stop")
    for name in reversed(_MEMBERS.values()):  # each gets the next free address
        engine.docker("compose", "start", name)
    _write(engine, "moved")

    add = (*_ETCDCTL, "member", "add", "rusd4", "--learner", "--peer-urls=http://rusd4:2380")
    # As in etcd, a member counts as healthy when it has been connected for five seconds.
    added = _until("added", lambda: engine.run(*add))
    settings = [
        *re.findall("^ETCD_.*", added.replace('"', ""), re.M),
        "ETCD_DATA_DIR=/var/lib/rusd",
        "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
        "ETCD_ADVERTISE_CLIENT_URLS=http://rusd4:2379",
        "ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380",
    ]
    options = ["--name=rusd4", "--network=rusd_default", "--entrypoint=rusd"]
    options += [f"--env={each}" for each in settings]
    engine.docker("run", "--detach", *options, "rusd")
    (new,) = re.findall(r"Member +(\w+) added", added)
    _until("promoted", lambda: engine.run(*_ETCDCTL, "member", "promote", new))
    listed = engine.run(*_ETCDCTL, "member", "list")
    (old,) = re.findall(r"^(\w+), started, rusd1,", listed, re.M)
    engine.run(*_ETCDCTL, "member", "remove", old)
    engine.docker("compose", "stop", "rusd1")
    _write(engine, "replaced")
    engine.docker("rm", "--force", "rusd4")
    engine.docker("compose", "down", "--volumes")


def _write(engine: Engine, value: str) -> None:
    """Writes and reads a key through the published ports."""
    _until("OK", lambda: engine.run(*_ETCDCTL, "put", "state", value))
    assert engine.run(*_ETCDCTL, "get", "state", "--print-value-only").strip() == value
    print(f"three members: {value}", flush=True)


def _leader(engine: Engine) -> str:
    """Returns the Compose service name of the leader."""
    told = json.loads(engine.run(*_ETCDCTL, "endpoint", "status", "-w", "json"))
    return next(
        _MEMBERS[each["Endpoint"]]
        for each in told
        if each["Status"]["header"]["member_id"] == each["Status"]["leader"]
    )


def _until(part: str, output: Callable[[], str]) -> str:
    """Retries a command until its output contains `expected`, and returns the output."""
    deadline = time.monotonic() + _SECONDS
    while True:
        try:
            said = output()
        except RuntimeError as error:
            said = str(error)
        if part in said:
            return said
        if time.monotonic() > deadline:
            raise TimeoutError(f"no {part!r} after {_SECONDS:.0f} s: {said}")
        time.sleep(0.1)


def main() -> None:
    """Builds the image and tests it."""
    os.environ["PATH"] = f"{printed('fetch-etcd')}:{os.environ['PATH']}"
    with tempfile.TemporaryDirectory(prefix="rusd-containers-") as name:
        folder = Path(name)
        with Engine(folder / "docker", networks=False) as engine:
            build(engine, folder)
        with Engine(folder / "docker", networks=True) as engine:
            try_one(engine)
            try_three(engine)
            for file in sys.argv[1:]:
                engine.docker("save", "--output", Path(file).resolve(), "rusd")
    print("the image and docker-compose.yml serve")


if __name__ == "__main__":
    main()
