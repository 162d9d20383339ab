"""Builds the container image with a Docker engine, and runs one member, then docker-compose.yml.

`python -m tests.containers.image [FILE]`, as root, with debootstrap, and Docker with its compose
plugin: five minutes, most of them for compiling. The image is written to FILE, which is what
`tests/containers/kubeadm` and `tests/containers/lab` need. With `--uncompiled --no-checks`, a
second build takes seconds, because the layers are cached in ~/.cache/rusd-tests.
"""

import argparse
import fcntl
import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.containers.debian_root import PIP_CERT, create_debian_root
from tests.containers.dockerfile import stages
from tests.containers.engine import DockerEngine
from tests.suites.programs import path_from_script

_TIMEOUT_S: Final = 60.0
_MEMBERS: Final = {
    "127.0.0.1:2379": "rusd1", "127.0.0.1:22379": "rusd2", "127.0.0.1:32379": "rusd3"
}  # fmt: skip
"""The compose file's services by their published ports."""
_ETCDCTL: Final = ("etcdctl", f"--endpoints={','.join(_MEMBERS)}", "--command-timeout=5s")


def build(engine: DockerEngine, *, compiled: bool) -> None:
    """Builds the image `rusd`, using a locally bootstrapped Debian instead of Docker Hub's base
    image.
    """
    python = dict(stages()[0])["ARG"].removeprefix("PYTHON=")
    if not engine.docker("images", "--quiet", f"python:{python}"):
        with tempfile.TemporaryDirectory(prefix="rusd-containers-") as name:
            root, archive = Path(name, "bare"), Path(name, "bare.tar")
            create_debian_root(root, python.rpartition("-")[2], ("python3-dev", "python3-venv"))
            (root / "usr/local/bin/python").symlink_to("/usr/bin/python3")
            subprocess.run(["tar", "-C", root, "-cf", archive, "."], check=True)
            engine.docker("import", f"--change=ENV {PIP_CERT}", archive, f"python:{python}")
    options = ["--network=host", f"--build-arg=RUSD_COMPILE={int(compiled)}"]
    engine.docker("build", *options, "-f", "cluster/Dockerfile", "-t", "rusd", ".", echo=True)


def check_single_member(engine: DockerEngine) -> None:
    """Runs the example commands of cluster/Dockerfile, and checks a graceful stop and a restart."""
    engine.docker("run", "--detach", "--name=rusd", "-p=2379:2379", "-v=rusd:/var/lib/rusd", "rusd")
    state = "{{.State.Health.Status}} {{.State.ExitCode}}"
    _retry_until("healthy 0", lambda: engine.docker("inspect", "--format", state, "rusd"))
    engine.docker("exec", "rusd", "rusd", "ctl", "put", "greeting", "hello")
    engine.docker("stop", "rusd")
    assert engine.docker("inspect", "--format", state, "rusd").split()[1] == "0"
    engine.docker("start", "rusd")
    _retry_until("hello", lambda: engine.run("etcdctl", "get", "greeting", "--print-value-only"))
    engine.docker("rm", "--force", "--volumes", "rusd")


def check_compose_cluster(engine: DockerEngine) -> None:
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
    added = _retry_until("added", lambda: engine.run(*add))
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
    _retry_until("promoted", lambda: engine.run(*_ETCDCTL, "member", "promote", new))
    listed = engine.run(*_ETCDCTL, "member", "list")
    (old,) = re.findall(r"^(\w+), started, rusd1,", listed, re.M)
    engine.run(*_ETCDCTL, "member", "remove", old)
    engine.docker("compose", "stop", "rusd1")
    _write(engine, "replaced")
    engine.docker("rm", "--force", "rusd4")
    engine.docker("compose", "down", "--volumes")


def _write(engine: DockerEngine, value: str) -> None:
    """Writes and reads a key through the published ports."""
    _retry_until("OK", lambda: engine.run(*_ETCDCTL, "put", "state", value))
    assert engine.run(*_ETCDCTL, "get", "state", "--print-value-only").strip() == value
    print(f"three members: {value}", flush=True)


def _leader(engine: DockerEngine) -> str:
    """Returns the Compose service name of the leader."""
    statuses = json.loads(engine.run(*_ETCDCTL, "endpoint", "status", "-w", "json"))
    return next(
        _MEMBERS[each["Endpoint"]]
        for each in statuses
        if each["Status"]["header"]["member_id"] == each["Status"]["leader"]
    )


def _retry_until(expected: str, output: Callable[[], str]) -> str:
    """Retries a command until its output contains `expected`, and returns the output."""
    deadline = time.monotonic() + _TIMEOUT_S
    while True:
        try:
            text = output()
        except RuntimeError as error:
            text = str(error)
        if expected in text:
            return text
        if time.monotonic() > deadline:
            raise TimeoutError(f"no {expected!r} after {_TIMEOUT_S:.0f} s: {text}")
        time.sleep(0.1)


def main() -> None:
    """Builds the image and tests it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, help="where to write the image")
    parser.add_argument("--uncompiled", action="store_true", help="do not compile the hot path")
    parser.add_argument("--no-checks", action="store_true", help="only build the image")
    options = parser.parse_args()
    os.environ["PATH"] = f"{path_from_script('fetch-etcd')}:{os.environ['PATH']}"
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "rusd-tests")
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="rusd-containers-") as name:
        file = (options.file or Path(name, "image.tar")).resolve()
        with (cache / "docker.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            with DockerEngine(cache / "docker", networks=False) as engine:
                build(engine, compiled=not options.uncompiled)
                engine.docker("save", "--output", file, "rusd")
                engine.docker("image", "prune", "--force", "--filter=until=168h")
        if options.no_checks:
            return
        with DockerEngine(Path(name, "docker"), networks=True) as engine:
            engine.docker("load", "--input", file)
            check_single_member(engine)
            check_compose_cluster(engine)
    print("the image and docker-compose.yml serve")


if __name__ == "__main__":
    main()
