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
from tests.conftest import StartMember
from tests.support.certificates import Certificates
from tests.support.cli_runner import invoke_cli
from tests.support.members import (
    Cluster,
    Member,
    free_ports,
    running_cluster,
    rusd_command,
    wait_for,
)

TIMEOUT_S = 20.0
_tokens = map("token{}".format, count())


def put_registry_key(service: Member, key: str, value: str) -> None:
    """Writes a key below `/_etcd/registry/`."""
    encoded = (b64encode(each.encode()).decode() for each in (f"/_etcd/registry/{key}", value))
    with Gateway(service.host, service.port, TIMEOUT_S) as gateway:
        gateway.call("kv/put", key=next(encoded), value=next(encoded))


def register_cluster(service: Member, size: str) -> str:
    """Sets a cluster's size in the discovery service, and returns its new token."""
    token = next(_tokens)
    put_registry_key(service, f"{token}/_config/size", size)
    return token


def discovery_flags(service: Member, token: str) -> tuple[str, ...]:
    return f"--discovery-token={token}", f"--discovery-endpoints={service.client_url}"


def member_config(number: int, *extra_flags: str) -> Config:
    """Returns the configuration of a member that has never started."""
    url = f"--initial-advertise-peer-urls=http://127.0.0.1:{number}"
    return load([f"--name=m{number}", url, *extra_flags], {})


async def discover_all(*configs: Config) -> list[Config]:
    """Runs discovery for several members concurrently, and returns the resulting configs."""
    async with asyncio.timeout(TIMEOUT_S):
        return await asyncio.gather(
            *(discover_initial_cluster(each, NULL_LOGGER) for each in configs)
        )


@pytest.mark.soak_except("rusd")
@pytest.mark.timeout(900)  # the first run may have to build etcd
@pytest.mark.parametrize("kind", ["etcd", "rusd"])
def test_discovery_interoperates_with_etcd(
    kind: str, etcd37_command: Sequence[str], start_member: StartMember, tmp_path: Path
) -> None:
    """Etcd uses rusd as its service, and vice versa. Restarts no longer need the service."""
    commands = {"etcd": etcd37_command, "rusd": rusd_command()}
    service = start_member(commands.pop(kind))
    token = register_cluster(service, "3")
    (command,) = commands.values()
    extra_flags = ("--initial-cluster=", *discovery_flags(service, token))
    cluster = Cluster(command, tmp_path / "cluster", flags=extra_flags)
    try:
        cluster.start().leader()
        service.kill()
        cluster.members[0].kill()
        cluster.start()
    finally:
        cluster.close()


def test_first_members_to_register_form_the_cluster(server: Member) -> None:
    """A member that restarts before the cluster is complete keeps its registration."""
    token = register_cluster(server, "2")
    one, two, late = (
        member_config(number, *discovery_flags(server, token)) for number in (1, 2, 3)
    )

    async def test() -> None:
        first = asyncio.ensure_future(discover_initial_cluster(one, NULL_LOGGER))
        await asyncio.wait([first], timeout=0.01)
        first.cancel()
        identities = [bootstrap_identity(each) for each in await discover_all(one, two)]
        assert identities[0].cluster_id == identities[1].cluster_id
        assert [each.member.name for each in identities] == ["m1", "m2"]
        with pytest.raises(BootstrapError, match=r"\(discovery: cluster is full\)"):
            await discover_all(late)
        put_registry_key(
            server, f"{token}/members/0", "m0=http://127.0.0.1:4"
        )  # a late member that skipped the size check
        assert [bootstrap_identity(each) for each in await discover_all(one, two)] == identities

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
def test_discovery_rejects_invalid_registry(
    size: str, other: str, reason: str, server: Member
) -> None:
    token = register_cluster(server, size) if size else "unknown"
    if other:
        put_registry_key(server, f"{token}/members/1", other)
    with pytest.raises(BootstrapError) as caught:
        asyncio.run(discover_all(member_config(1, *discovery_flags(server, token))))
    assert str(caught.value) == f"failed to join discovery cluster ({reason})"


def test_discovery_rejects_joining_existing_cluster(server: Member) -> None:
    extra_flags = (*discovery_flags(server, "any"), "--initial-cluster-state=existing")
    with pytest.raises(ConfigError, match="discovery URL should not be set when joining"):
        asyncio.run(discover_all(member_config(1, *extra_flags)))


def test_discovery_uses_tls_and_user_flags(etcd_command: Sequence[str], tmp_path: Path) -> None:
    """Of several endpoints, the first reachable one is used."""
    certificates = Certificates.generate(tmp_path / "certificates")
    with running_cluster(etcd_command, tmp_path, 1, certificates=certificates) as service:
        environment = {
            **certificates.etcdctl_env,
            "ETCDCTL_ENDPOINTS": service.members[0].client_url,
        }
        for command_line in (
            "put /_etcd/registry/a/_config/size 1",
            "user add root:secret",
            "user grant-role root root",
            "auth enable",
        ):
            result = invoke_cli(ctl, command_line.split(), env=environment)
            assert result.exit_code == 0, result.output
        (unused_port,) = free_ports(1)
        extra_flags = (
            "--discovery-token=a",
            f"--discovery-endpoints=https://127.0.0.1:{unused_port},{service.members[0].client_url}",
            f"--discovery-cacert={certificates['ca.crt']}",
            f"--discovery-cert={certificates['client.crt']}",
            f"--discovery-key={certificates['client.key']}",
        )
        with pytest.raises(BootstrapError, match="authentication failed, invalid user ID or pass"):
            asyncio.run(discover_all(member_config(1, *extra_flags, "--discovery-user=root:wrong")))
        (config,) = asyncio.run(
            discover_all(member_config(1, *extra_flags, "--discovery-user=root:secret"))
        )
        assert [each.name for each in config.initial_cluster] == ["m1"]


def test_sigterm_stops_member_during_discovery(reference: Member, tmp_path: Path) -> None:
    token = register_cluster(reference, "2")
    extra_flags = ("--initial-cluster=", *discovery_flags(reference, token))
    waiting = Member(rusd_command(), tmp_path, extra_flags)
    try:
        waiting.launch()
        wait_for(
            lambda: "waiting for members to register" in waiting.log,
            TIMEOUT_S,
            "the member to wait for others",
        )
        waiting.terminate()
        assert waiting.wait_exit() == -signal.SIGTERM
    finally:
        waiting.close()
