"""Runs real S3-compatible object stores, MinIO and SeaweedFS, for archive tests."""

import fcntl
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

from tests.support.members import free_ports, rusd_command, wait_for
from tests.support.requirements import require_program, skip_or_fail

_INSTALL_CACHE: Final = (
    Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "rusd-tests"
)
_PACKAGES: Final = {"minio": "minio-server", "weed": "seaweedfs"}
_USER = "user"
_PASSWORD = "not-a-secret"
_BUCKET = "backups"
_START_TIMEOUT_S: Final = 180.0
URL: Final = f"s3://{_BUCKET}/prod"


@cache
def ensure_program(name: str) -> str:
    """Returns a program's path, installing it from conda-forge once. Calls `skip_or_fail`
    if that fails.
    """
    found = shutil.which(name)
    if found is not None:
        return found
    package = _PACKAGES[name]
    path = _INSTALL_CACHE / package
    _INSTALL_CACHE.mkdir(parents=True, exist_ok=True)
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may be installing it
        if (path / "bin" / name).exists():
            return str(path / "bin" / name)
        if shutil.which("micromamba") is None:
            skip_or_fail(f"there is no {name}, and no micromamba to install it from conda-forge")
        command = ("micromamba", "create", "--yes", "--quiet", "-p", str(path), "-c", "conda-forge")
        done = subprocess.run((*command, package), capture_output=True, text=True, check=False)
        if done.returncode:
            skip_or_fail(f"micromamba cannot install {package}: {done.stderr.strip()[-300:]}")
    return str(path / "bin" / name)


def archive_status(endpoints: str, *flags: str) -> dict[str, Any]:
    """Returns the JSON of `rusd archive status`; empty if the members do not respond."""
    command = (*rusd_command(), "archive", "status", "-w", "json", "--endpoints", endpoints, *flags)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    status: dict[str, Any] = json.loads(done.stdout or "{}")
    assert bool(done.returncode) != bool(status.get("healthy")), done
    return status


def archived_until(endpoints: str, *flags: str) -> float:
    """Returns a Unix time up to which the members report a restorable archive, or 0."""
    before = time.time()
    status = archive_status(endpoints, *flags)
    if not status or status["failure"]:
        return 0.0
    return before - float(status["recovery_point_age_seconds"])


class ObjectStoreServer:
    """An object store server with one bucket."""

    def __init__(self, name: str, directory: Path, host: str = "127.0.0.1") -> None:
        """Prepares a server. `name` is its program: `minio` or `weed`. Only MinIO can listen on
        another `host`.
        """
        self._host = host
        self.bucket_directory = directory / "d" / _BUCKET
        """Where MinIO keeps the objects."""
        self._program = ensure_program(name)
        self._directory = directory
        self._port, *self._extra_ports = free_ports(5)
        self._process: subprocess.Popen[bytes] | None = None
        directory.mkdir()

    @property
    def port(self) -> int:
        """The port of the S3 API."""
        return self._port

    @property
    def variables(self) -> Mapping[str, str]:
        """The environment variables with the store's endpoint and credentials."""
        return {
            "AWS_ENDPOINT_URL": f"http://{self._host}:{self._port}",
            "AWS_ACCESS_KEY_ID": _USER,
            "AWS_SECRET_ACCESS_KEY": _PASSWORD,
            "AWS_REGION": "us-east-1",
        }

    def start(self) -> None:
        """Starts the server and waits until it accepts objects. SeaweedFS takes up to a minute,
        even on restart.
        """
        command = (
            self._minio_arguments() if self._program.endswith("minio") else self._weed_arguments()
        )
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                (self._program, *command),
                stdout=log,
                stderr=log,
                env={
                    **os.environ,
                    "MINIO_ROOT_USER": _USER,
                    "MINIO_ROOT_PASSWORD": _PASSWORD,
                    "AWS_ACCESS_KEY_ID": _USER,
                    "AWS_SECRET_ACCESS_KEY": _PASSWORD,
                },
            )
        wait_for(self._accepts_objects, _START_TIMEOUT_S, f"{self._program} accepts objects")

    def _minio_arguments(self) -> tuple[str, ...]:
        console = f"127.0.0.1:{self._extra_ports[0]}"
        address = f"{self._host}:{self._port}"
        return (
            "server",
            "--address",
            address,
            "--console-address",
            console,
            str(self._directory / "d"),
        )

    def _weed_arguments(self) -> tuple[str, ...]:
        ports = zip(("master", "volume", "filer"), self._extra_ports, strict=False)
        return (
            "server",
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-volume.max=20", f"-dir={self._directory}"),
            *("-s3", f"-s3.port={self._port}", *(f"-{name}.port={port}" for name, port in ports)),
        )

    def _accepts_objects(self) -> bool:
        """Creates the bucket if needed, and returns whether two non-empty objects can be written.

        An empty object proves nothing: SeaweedFS accepts it long before it has a volume for
        content.
        """
        return self._put("") in ("200", "409") and all(
            self._put(f"/proof-{number}", "--data-binary", "content") == "200" for number in (1, 2)
        )

    def _put(self, path: str, *content: str) -> str:
        """Sends a PUT request and returns the HTTP status code."""
        login = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{_USER}:{_PASSWORD}")
        url = f"http://{self._host}:{self._port}/{_BUCKET}{path}"
        # curl 7 signs the hash of the content, and does not send it.
        header = "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"
        options = ("-s", "-m", "10", "-o", "/dev/null", "-w", "%{http_code}", "-X", "PUT")
        command = (require_program("curl"), *options, *header, *login, *content, url)
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def stop(self) -> None:
        """Kills the server. Its data is kept."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


@contextmanager
def object_store(name: str, directory: Path) -> Iterator[ObjectStoreServer]:
    """Runs an object store for the duration of the `with` block."""
    store = ObjectStoreServer(name, directory)
    try:
        store.start()
        yield store
    finally:
        store.stop()
