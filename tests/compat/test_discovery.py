"""Members bootstrap through a discovery service, which is either etcd or rusd."""

import asyncio
import signal
from base64 import b64encode
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import pytest

from rusd.cli.ctl import ctl
from rusd.config import Config, ConfigError, load
from rusd.membership.discovery import discover_initial_cluster
from rusd.node.errors import BootstrapError
from rusd.node.identity import bootstrap_identity
from rusd.runtime.log import NULL_LOGGER
from rusd.testing import Gateway
from tests.certificates import Certificates
from tests.cli_runner import run_line
from tests.conftest import StartMember
from tests.members import Cluster, Member, free_ports, running_cluster, rusd_command, wait_for

SECONDS = 20.0
_tokens = map("token{}".format, count())


def put(service: Member, key: str, value: str) -> None:
    """Writes a key below `/_etcd/registry/`."""
    encoded = (b64encode(each.encode()).decode() for each in (f"/_etcd/registry/{key}", value))
    with Gateway(service.host, service.port, SECONDS) as gateway:
        gateway.call("kv/put", key=next(encoded), value=next(encoded))


def new_cluster(service: Member, size: str) -> str:
    """Sets a cluster's size in the discovery service, and returns its new token."""
    token = next(_tokens)
    put(service, f"{token}/_config/size", size)
    return token


def flags(service: Member, token: str) -> tuple[str, ...]:
    return f"--discovery-token={token}", f"--discovery-endpoints={service.client_url}"


def member(number: int, *given: str) -> Config:
    """Returns the configuration of a member that has never started."""
    url = f"--initial-advertise-peer-urls=http://127.0.0.1:{number}"
    return load([f"--name=m{number}", url, *given], {})


async def found(*configs: Config) -> list[Config]:
    """Runs discovery for several members concurrently, and returns the resulting configs."""
    async with asyncio.timeout(SECONDS):
        return await asyncio.gather(
            *(discover_initial_cluster(each, NULL_LOGGER) for each in configs)
        )


@pytest.mark.timeout(900)  # the first run may have to build etcd
@pytest.mark.parametrize("kind", ["etcd", "rusd"])
def test_members_find_each_other_through_the_other_kind(
    kind: str, etcd37_command: Sequence[str], start_member: StartMember, tmp_path: Path
) -> None:
    """Etcd uses rusd as its service, and vice versa. Restarts no longer need the service."""
    commands = {"etcd": etcd37_command, "rusd": rusd_command()}
    service = start_member(commands.pop(kind))
    token = new_cluster(service, "3")
    (command,) = commands.values()
    given = ("--initial-cluster=", *flags(service, token))
    cluster = Cluster(command, tmp_path / "cluster", flags=given)
    try:
        cluster.start().leader()
        service.kill()
        cluster.members[0].kill()
        cluster.start()
    finally:
        cluster.close()


def test_the_first_to_register_are_the_cluster(server: Member) -> None:
    """A member that restarts before the cluster is complete keeps its registration."""
    token = new_cluster(server, "2")
    one, two, late = (member(number, *flags(server, token)) for number in (1, 2, 3))

    async def test() -> None:
        first = asyncio.ensure_future(discover_initial_cluster(one, NULL_LOGGER))
        await asyncio.wait([first], timeout=0.01)
        first.cancel()
        both = [bootstrap_identity(each) for each in await found(one, two)]
        assert both[0].cluster_id == both[1].cluster_id
        assert [each.member.name for each in both] == ["m1", "m2"]
        with pytest.raises(BootstrapError, match=r"\(discovery: cluster is full\)"):
            await found(late)
        put(
            server, f"{token}/members/0", "m0=http://127.0.0.1:4"
        )  # a late member that skipped the size check
        assert [bootstrap_identity(each) for each in await found(one, two)] == both

    asyncio.run(test())


@pytest.mark.parametrize(
    ("size", "other", "reason"),
    [
        ("", "", "discovery: size key not found"),
        ("three", "", "discovery: size key is bad"),
        ("0", "", "discovery: size key is bad"),
        ("2", "m2", "discovery: invalid peer URL"),
        ("2", "m1=http://127.0.0.1:2", "each member needs a unique --name: m1, m1"),
    ],
)
def test_a_registry_that_makes_no_cluster_is_refused(
    size: str, other: str, reason: str, server: Member
) -> None:
    token = new_cluster(server, size) if size else "unknown"
    if other:
        put(server, f"{token}/members/1", other)
    with pytest.raises(BootstrapError) as caught:
        asyncio.run(found(member(1, *flags(server, token))))
    assert str(caught.value) == f"failed to join discovery cluster ({reason})"


def test_a_running_cluster_is_not_joined_through_discovery(server: Member) -> None:
    given = (*flags(server, "any"), "--initial-cluster-state=existing")
    with pytest.raises(ConfigError, match="discovery URL should not be set when joining"):
        asyncio.run(found(member(1, *given)))


def test_a_service_with_tls_and_users_is_asked_as_the_flags_say(
    etcd_command: Sequence[str], tmp_path: Path
) -> None:
    """Of several endpoints, the first reachable one is used."""
    certificates = Certificates.made(tmp_path / "certificates")
    with running_cluster(etcd_command, tmp_path, 1, certificates=certificates) as service:
        environment = {**certificates.etcdctl, "ETCDCTL_ENDPOINTS": service.members[0].client_url}
        for words in (
            "put /_etcd/registry/a/_config/size 1",
            "user add root:secret",
            "user grant-role root root",
            "auth enable",
        ):
            done = run_line(ctl, words.split(), env=environment)
            assert done.exit_code == 0, done.output
        (nobody,) = free_ports(1)
        given = (
            "--discovery-token=a",
            f"--discovery-endpoints=https://127.0.0.1:{nobody},{service.members[0].client_url}",
            f"--discovery-cacert={certificates['ca.crt']}",
            f"--discovery-cert={certificates['client.crt']}",
            f"--discovery-key={certificates['client.key']}",
        )
        with pytest.raises(BootstrapError, match="authentication failed, invalid user ID or pass"):
            asyncio.run(found(member(1, *given, "--discovery-user=root:wrong")))
        (made,) = asyncio.run(found(member(1, *given, "--discovery-user=root:secret")))
        assert [each.name for each in made.initial_cluster] == ["m1"]


def test_a_member_that_waits_for_others_can_be_stopped(reference: Member, tmp_path: Path) -> None:
    token = new_cluster(reference, "2")
    given = ("--initial-cluster=", *flags(reference, token))
    waiting = Member(rusd_command(), tmp_path, given)
    try:
        waiting.launch()
        wait_for(
            lambda: "waiting for members to register" in waiting.log,
            SECONDS,
            "the member to wait for others",
        )
        waiting.terminate()
        assert waiting.wait_exit() == -signal.SIGTERM
    finally:
        waiting.close()
