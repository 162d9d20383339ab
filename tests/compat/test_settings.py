"""etcd's defaults and validation rules, compared by running both servers.

Each server has a network namespace, so that it can use the default ports. A pull request runs each
rule once, and `soak` runs it as flags, variables and a file, with and without a default route.
"""

import ctypes
import json
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from enum import Enum
from itertools import product
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import pytest

from rusd.testing.processes import ExternalProcess
from tests.support.members import rusd_command, wait_for
from tests.support.programs import run_command
from tests.support.requirements import require_program, skip_or_fail

T = TypeVar("T")

_CLONE_NEWNET: Final = 0x40000000
_TIMEOUT_S: Final = 60.0
_ADDRESS: Final = "192.0.2.2"
_FILE_LISTS: Final = ("log-outputs", "cipher-suites")


class Form(Enum):
    """How a server gets its settings."""

    FLAGS = "flags"
    VARIABLES = "variables"
    FILE = "file"


class Rule(NamedTuple):
    """Settings with which rusd must do what etcd does."""

    settings: str
    """`name=value` pairs, separated by spaces."""
    form: Form = Form.FLAGS
    """The form that a pull request runs."""
    lenient: Sequence[Form] = ()
    """The forms in which etcd exits, and rusd serves."""
    strict: Sequence[Form] = ()
    """The forms in which etcd serves, and rusd exits with an error about the first setting."""
    only_soak: bool = False


_ALL: Final = tuple(Form)
_ANY_CLIENT: Final = "listen-client-urls=http://0.0.0.0:2379"
_ANY_PEER: Final = "listen-peer-urls=http://0.0.0.0:2380"
_LOCAL_CLIENT: Final = "advertise-client-urls=http://localhost:2379"
_LOCAL_CLUSTER: Final = "initial-cluster=default=http://localhost:2380"
_ZEROS: Final = (
    "max-concurrent-streams=0 snapshot-count=0 quota-backend-bytes=0 bcrypt-cost=0 max-learners=0 "
    "auth-token-ttl=0 compaction-batch-limit=0 compaction-sleep-interval=0 corrupt-check-time=0 "
    "watch-progress-notify-interval=0 warning-unary-request-duration=0 warning-apply-duration=0 "
    "grpc-keepalive-min-time=0 grpc-keepalive-interval=0 grpc-keepalive-timeout=0 max-wals=0 "
    "raft-read-timeout=0 raft-write-timeout=0 max-txn-ops=0 "
    "self-signed-cert-validity=0 snapshot-catchup-entries=0 downgrade-check-time=0"
)
_EMPTY: Final = (
    "data-dir= wal-dir= listen-peer-urls= initial-advertise-peer-urls= listen-metrics-urls= "
    "listen-client-http-urls= log-level= log-format= log-rotation-config-json= metrics= "
    "auto-compaction-retention= tls-min-version= tls-max-version= feature-gates= discovery-srv= "
    "initial-cluster-token= auth-token="
)
_RULES: Final = {
    # Advertised URLs and the initial cluster.
    "wildcards": Rule(f"name=a {_ANY_PEER} {_ANY_CLIENT} {_LOCAL_CLIENT}"),
    "wildcard without an advertised URL": Rule(_ANY_CLIENT, Form.FILE),
    "wildcard on other ports": Rule(
        "name=a listen-peer-urls=http://0.0.0.0:2480 initial-advertise-peer-urls="
        f"http://localhost:2380 {_LOCAL_CLUSTER} {_LOCAL_CLIENT} "
        "listen-client-urls=http://127.0.0.1:2379,http://0.0.0.0:2479",
        Form.VARIABLES,
    ),
    "wildcard and the address in the initial cluster": Rule(
        f"{_ANY_PEER} initial-cluster=default=http://{_ADDRESS}:2380"
    ),
    "wildcard and localhost in the initial cluster": Rule(
        f"name=a {_ANY_PEER} initial-cluster=a=http://localhost:2380"
    ),
    "wildcard beside other advertised URLs": Rule(
        f"name=a {_ANY_PEER} initial-advertise-peer-urls=http://localhost:2381 {_ANY_CLIENT} "
        "advertise-client-urls=http://127.0.0.1:2379"
    ),
    "IPv6 wildcard": Rule(f"listen-client-urls=http://[::]:2379 {_LOCAL_CLIENT}", only_soak=True),
    "default initial cluster and a name": Rule(f"name=a {_LOCAL_CLUSTER}", only_soak=True),
    "default initial cluster and a URL": Rule(
        f"initial-advertise-peer-urls=http://127.0.0.1:1 {_LOCAL_CLUSTER}"
    ),
    "URL without an initial cluster": Rule(
        "initial-advertise-peer-urls=http://127.0.0.1:1", lenient=_ALL, only_soak=True
    ),
    "repeated values": Rule(
        "name=a initial-advertise-peer-urls=http://a:1,http://a:1 log-outputs=default,default",
        lenient=[Form.FILE],
    ),
    "Unix socket without slashes": Rule("advertise-client-urls=unix:/run/socket", only_soak=True),
    "empty advertised host": Rule("advertise-client-urls=http://:2379"),
    "name to listen on": Rule("listen-peer-urls=http://example.com:2380", only_soak=True),
    "same URL for gRPC and HTTP": Rule(
        "listen-client-http-urls=http://localhost:2379", only_soak=True
    ),
    # In the file, etcd reads these two only in the section discovery-config.
    "discovery token alone": Rule("discovery-token=a", strict=[Form.FILE], only_soak=True),
    "empty discovery endpoint": Rule(
        "discovery-endpoints=, discovery-token=a", strict=[Form.FILE], only_soak=True
    ),
    # Zero and empty values.
    "zeros": Rule(_ZEROS),
    "empty values": Rule(_EMPTY, Form.FILE),
    "empty flags": Rule(f"{_EMPTY} listen-client-urls= advertise-client-urls="),
    "empty name": Rule("name=", lenient=[Form.FILE]),
    "empty initial cluster": Rule("initial-cluster=", lenient=[Form.FILE], only_soak=True),
    "empty cluster state": Rule("initial-cluster-state=", only_soak=True),
    "empty compaction mode": Rule("auto-compaction-mode=", lenient=[Form.FILE], only_soak=True),
    "empty logger": Rule("logger=", lenient=[Form.FILE], only_soak=True),
    "empty log outputs": Rule("log-outputs=", only_soak=True),
    "empty lists": Rule("cors= cipher-suites=", lenient=[Form.FLAGS], only_soak=True),
    "zero retention": Rule("auto-compaction-retention=0", lenient=[Form.FILE], only_soak=True),
    "zero heartbeat": Rule("heartbeat-interval=0", Form.FILE),
    "zero election timeout": Rule("election-timeout=0", only_soak=True),
    "zero hash check time": Rule("compact-hash-check-time=0", Form.VARIABLES),
    # Other values.
    "log level warning": Rule("log-level=warning", Form.VARIABLES),
    "log level in capitals": Rule("log-level=INFO", only_soak=True),
    "log level dpanic": Rule("log-level=dpanic", only_soak=True),
    "unknown log level": Rule("log-level=loud", only_soak=True),
    "unknown log format": Rule("log-format=text", only_soak=True),
    "rotation without a file": Rule("enable-log-rotation=true", only_soak=True),
    "short election timeout": Rule("election-timeout=499", only_soak=True),
    "long election timeout": Rule("election-timeout=50001", only_soak=True),
    "TLS versions": Rule("tls-min-version=TLS1.3 tls-max-version=TLS1.2", only_soak=True),
    "unknown feature gate": Rule("feature-gates=Unknown=true", only_soak=True),
    "ignored feature gate": Rule(
        "feature-gates=LeaseCheckpointPersist=true", lenient=_ALL, only_soak=True
    ),
    "hours as revisions": Rule("auto-compaction-retention=5h auto-compaction-mode=revision"),
    "negative number": Rule("compaction-batch-limit=-1", only_soak=True),
    "flag of etcd 0.4": Rule("snapshot=true", strict=[Form.FLAGS], only_soak=True),
}


def _cases() -> Iterator[Any]:
    for (title, rule), form, has_route in product(_RULES.items(), Form, (True, False)):
        if has_route or "wildcard" in title:
            is_sample = form is rule.form and (has_route or title == "wildcards")
            marks = () if is_sample and not rule.only_soak else pytest.mark.soak
            name = f"{title}-{form.value}{'' if has_route else '-no route'}"
            yield pytest.param(rule, form, has_route, id=name, marks=marks)


def _in_new_network(work: Callable[[], T], address: str = _ADDRESS, *, has_route: bool = True) -> T:
    """Runs `work` on a thread whose sockets and child processes are in a new network namespace."""
    ip = require_program("ip", "apt install iproute2")
    commands = ["link set lo up", "link add eth0 type veth peer name eth1", "link set eth1 up"]
    commands += [f"address add {address}/24 dev eth0", "link set eth0 up"]
    commands += ["route add default via 192.0.2.1"] * has_route

    def run() -> T:
        if ctypes.CDLL(None).unshare(_CLONE_NEWNET) != 0:
            skip_or_fail("only root can create a network namespace")
        run_command(ip, "-batch", "-", input="\n".join(commands))
        return work()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()


def _yaml_value(name: str, text: str) -> str:
    if name in _FILE_LISTS:
        return json.dumps(text.split(",") if text else [])
    return text if text.lstrip("-").isdigit() or text == "true" else json.dumps(text)


@contextmanager
def _started(
    command: Sequence[str], settings: str, form: Form, directory: Path
) -> Iterator[ExternalProcess]:
    """Yields a server once it responds or has exited."""
    pairs = [each.split("=", 1) for each in settings.split()]
    directory.mkdir(exist_ok=True)
    file = directory / "etcd.yaml"
    file.write_text("".join(f"{name}: {_yaml_value(name, text)}\n" for name, text in pairs))
    flags = {
        Form.FLAGS: [f"--{each}" for each in settings.split()],
        Form.FILE: [f"--config-file={file}"],
    }
    variables = {f"ETCD_{name.upper().replace('-', '_')}": text for name, text in pairs}
    process = ExternalProcess(
        [*command, *flags.get(form, ())],
        directory / "log",
        variables if form is Form.VARIABLES else {},
        cwd=directory,
    )
    try:
        wait_for(
            lambda: process.poll() is not None or "clientURLs" in _list_members()["members"][0],
            _TIMEOUT_S,
            f"the server of {process.log}",
            retry_on=(OSError,),
        )
        yield process
    finally:
        process.kill()
        process.wait()


def _list_members() -> dict[str, Any]:
    url = "http://127.0.0.1:2379/v3/cluster/member/list"
    with urllib.request.urlopen(url, b"{}", _TIMEOUT_S) as response:
        return dict(json.load(response))


def _observe(process: ExternalProcess, etcdctl: Path) -> dict[str, object] | None:
    """Returns what a user sees of a server that accepts a write over gRPC; None if it exited."""
    if process.poll() is not None:
        assert process.returncode in (1, 2)
        assert "Traceback" not in process.log.read_text()
        return None
    run_command(etcdctl, f"--command-timeout={_TIMEOUT_S}s", "put", "key", "value")
    listed = _list_members()
    return {
        "cluster ID": listed["header"]["cluster_id"],
        "members": listed["members"],
        "data": [path.name for path in process.log.parent.glob("*.etcd")],
        "logs that it is ready": '"ready to serve client requests"' in process.log.read_text(),
    }


@pytest.fixture
def etcdctl(etcd37_command: Sequence[str]) -> Path:
    return Path(etcd37_command[0]).with_name("etcdctl")


@pytest.mark.soak_except("empty values-file", "zero hash check time-variables")
@pytest.mark.parametrize(("rule", "form", "has_route"), list(_cases()))
def test_settings_mean_what_they_do_in_etcd(
    etcd37_command: Sequence[str],
    etcdctl: Path,
    tmp_path: Path,
    rule: Rule,
    form: Form,
    has_route: bool,
) -> None:
    def run(command: Sequence[str], name: str) -> dict[str, object] | None:
        with _started(command, rule.settings, form, tmp_path / name) as process:
            return _observe(process, etcdctl)

    expected = _in_new_network(lambda: run(etcd37_command, "etcd"), has_route=has_route)
    found = _in_new_network(lambda: run(rusd_command(), "rusd"), has_route=has_route)
    if form in rule.lenient or form in rule.strict:
        assert (bool(expected), bool(found)) == (form in rule.strict, form in rule.lenient)
        log = (tmp_path / "rusd/log").read_text().lower().replace("_", "-")
        assert found or rule.settings.partition("=")[0] in log
    else:
        assert found == expected


@pytest.mark.soak
def test_single_member_restarts_with_another_address(etcdctl: Path, tmp_path: Path) -> None:
    def run(address: str, *command: str) -> str:
        with _started(rusd_command(), _RULES["wildcards"].settings, Form.FLAGS, tmp_path):
            urls = [f"http://{address}:2379"]
            wait_for(
                lambda: _list_members()["members"][0]["clientURLs"] == urls, _TIMEOUT_S, address
            )
            return run_command(etcdctl, f"--command-timeout={_TIMEOUT_S}s", *command).stdout

    _in_new_network(lambda: run(_ADDRESS, "put", "key", "value"))
    assert "value" in _in_new_network(lambda: run("192.0.2.3", "get", "key"), "192.0.2.3")
