"""DNS discovery: a new member finds its peers in the SRV records of a domain."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.tls.authority import CertificateAuthority
from rusd.config import Config, ConfigError, load
from rusd.membership.discovery import discover_initial_cluster
from rusd.node.identity import bootstrap_identity
from rusd.runtime.log import NULL_LOGGER
from tests.certificates import Certificates
from tests.members import Cluster
from tests.unit.dns_server import Zone, answering

PLAIN, SECURE = "_etcd-server._tcp.example.test", "_etcd-server-ssl._tcp.example.test"
ONE, TWO = "0 0 2380 127.0.0.1.", "0 0 2380 127.0.0.2."

WITH_DNS = """
import dns.resolver
from rusd.cli import main
from tests.unit.dns_server import resolver
dns.resolver.default_resolver = resolver({port})
main()
"""


def member(host: str, *flags: str) -> Config:
    """Returns the configuration of a member that uses discovery in example.test."""
    url = f"--initial-advertise-peer-urls=http://{host}:2380"
    return load(["--name=local", "--discovery-srv=example.test", url, *flags], {})


async def test_members_agree_on_the_cluster_in_dns(zone: Callable[[Zone], None]) -> None:
    """The cluster ID is derived from the URLs of all members."""
    zone({PLAIN: [ONE, TWO], "_etcd-server-two._tcp.example.test": [TWO]})
    one, two = [
        bootstrap_identity(await discover_initial_cluster(member(f"127.0.0.{n}"), NULL_LOGGER))
        for n in (1, 2)
    ]
    assert one.cluster_id == two.cluster_id
    assert [each.peerURLs for each in one.other_members] == [["http://127.0.0.2:2380"]]
    assert (one.member, one.other_members[0].ID) != (two.member, two.member.ID)
    assert [one.other_members[0].ID, two.other_members[0].ID] == [two.member.ID, one.member.ID]
    alone = await discover_initial_cluster(
        member("127.0.0.2", "--discovery-srv-name=two"), NULL_LOGGER
    )
    assert bootstrap_identity(alone).other_members == ()


async def test_where_a_cluster_is_listed_twice_the_own_url_decides(
    zone: Callable[[Zone], None],
) -> None:
    zone({PLAIN: [ONE, TWO], SECURE: [ONE, TWO]})
    found = (await discover_initial_cluster(member("127.0.0.1"), NULL_LOGGER)).initial_cluster
    assert [str(each.peer_urls[0]) for each in found] == [
        "http://127.0.0.1:2380",
        "http://127.0.0.2:2380",
    ]


@pytest.mark.parametrize(
    ("records", "reason"),
    [
        ({}, f"lookup {SECURE}: .* and lookup {PLAIN}: "),
        ({PLAIN: [TWO]}, 'cannot find local etcd member "local" in SRV records'),
        (
            {SECURE: [ONE, TWO]},
            "https://127.0.0.1:2380 has scheme mismatch with expected peer",
        ),
    ],
    ids=["no records", "not among them", "only with TLS"],
)
async def test_a_member_that_dns_does_not_name_does_not_start(
    records: Zone, reason: str, zone: Callable[[Zone], None]
) -> None:
    zone(records)
    with pytest.raises(ConfigError, match=f"--discovery-srv: error setting up .*{reason}"):
        await discover_initial_cluster(member("127.0.0.1"), NULL_LOGGER)


def test_members_that_dns_names_form_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the system's CAs, peer certificates must name the domain, as in etcd. Forged DNS records
    could otherwise name any host that has a valid certificate.
    """
    zone: dict[str, list[str]] = {}
    made = Certificates.made(tmp_path / "certificates")
    authority = CertificateAuthority.create("the system's")
    authority.credential.write(made.folder, "system")
    authority.issue("domain", ["example.test"]).write(made.folder, "domain")
    monkeypatch.setenv("SSL_CERT_FILE", made["system.crt"])
    flags: tuple[str, ...] = ("--initial-cluster=", "--discovery-srv=example.test")
    flags += (*made.pair("domain", "peer-"), "--peer-trusted-ca-file=")
    flags += ("--peer-client-cert-auth=false", "--peer-crl-file=")
    with answering(zone) as port:
        command = (sys.executable, "-c", WITH_DNS.format(port=port))
        cluster = Cluster(command, tmp_path, 2, flags, certificates=made)
        zone[SECURE] = [f"0 0 {each.peer_port} 127.0.0.1." for each in cluster.members]
        try:
            cluster.start().leader()
        finally:
            cluster.close()
