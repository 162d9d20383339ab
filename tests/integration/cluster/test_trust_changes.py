"""A changed CA file or revocation list reaches the open connections of a running cluster."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

import pytest

from rusd.client import Client, UnavailableError
from rusd.pki.authority import LOCAL_HOSTS, CertificateAuthority, Credential
from tests.support.certificates import Certificates
from tests.support.members import Cluster, Member, rusd_command, wait_for

WAIT_S = 60
LOST_LINK = "lost connection with remote peer"


class Site:
    """Three members with a peer certificate each, from a CA that signs nothing else."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.certificates = Certificates.generate(directory / "clients")
        # The two CAs have one name, as they do after `openssl req` was repeated.
        self.old = CertificateAuthority.create("peers")
        self.new = CertificateAuthority.create("peers")
        self.trust(self.old)
        self.publish_lists()
        flags = ("--election-timeout=5000", f"--peer-trusted-ca-file={directory}/ca.crt")
        flags += (f"--peer-crl-file={directory}/crl",)
        self.cluster = Cluster(rusd_command(), directory, 3, flags, self.certificates)
        for member in self.cluster.members:
            self.issue(member, self.old)
            pair = directory / member.name
            member.flags = (*flags, f"--peer-cert-file={pair}.crt", f"--peer-key-file={pair}.key")

    def issue(self, member: Member, authority: CertificateAuthority) -> Credential:
        credential = authority.issue(member.name, LOCAL_HOSTS)
        credential.write(self.directory, member.name)
        return credential

    def trust(self, *authorities: CertificateAuthority) -> None:
        bundle = b"".join(each.credential.certificate_pem for each in authorities)
        (self.directory / "ca.crt").write_bytes(bundle)

    def publish_lists(self) -> None:
        (self.directory / "crl").write_bytes(self.old.build_crl() + self.new.build_crl())

    def client(self, member: Member) -> Client:
        files = self.certificates.etcdctl_env
        options = {name: files[f"ETCDCTL_{name.upper()}"] for name in ("cacert", "cert", "key")}
        return Client(member.client_url, **options, timeout=WAIT_S)

    def findings(self) -> list[dict[str, str]]:
        command = [*rusd_command(), "doctor", "-w=json", f"--command-timeout={WAIT_S}s"]
        command.append(f"--endpoints={self.cluster.leader().client_url}")
        result = subprocess.run(command, env=self.certificates.etcdctl_env, capture_output=True)
        findings = json.loads(result.stdout)["findings"]
        return [each for each in findings if each["check"] in ("certificates", "peer-urls")]

    def follower(self) -> Member:
        leader = self.cluster.leader()
        return next(each for each in self.cluster.members if each is not leader)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    with closing(site.cluster):
        site.cluster.start()
        yield site


def test_ca_rotation_keeps_all_links_and_a_revocation_cuts_them(site: Site) -> None:
    leader = site.cluster.leader()
    late = site.follower()
    site.trust(site.old, site.new)
    for member in set(site.cluster.members) - {late}:
        site.issue(member, site.new)

    # The old CA is removed too early.
    site.trust(site.new)
    message = f"the certificate of {late.name} depends on the CA"
    wait_for(lambda: message in leader.log, WAIT_S, "the leader's log to name the mistake")
    stranded = [each for each in site.findings() if "depends on the CA" in each["message"]]
    assert stranded
    assert all(each["severity"] == "critical" for each in stranded)
    with site.client(late) as client:
        client.put("kept", "1")

    renewed = site.issue(late, site.new)
    wait_for(lambda: not site.findings(), WAIT_S, "the findings to end", interval_s=3)
    assert LOST_LINK not in site.cluster.log

    # The links still have the member's first certificate, which is not revoked.
    site.new.revoke(renewed)
    site.publish_lists()
    wait_for(lambda: LOST_LINK in leader.log, WAIT_S, "the revoked member's links to close")
    with site.client(leader) as client, site.client(late) as revoked:
        client.put("secret", "1")
        assert any("revoked" in each["message"] for each in site.findings())
        assert revoked.get("secret", serializable=True) is None


def test_revocation_closes_only_the_revoked_clients_connection(tmp_path: Path) -> None:
    certificates = Certificates.generate(tmp_path / "certs")
    authority = CertificateAuthority(Credential.read(certificates.directory, "ca"))
    crl = tmp_path / "crl"
    crl.write_bytes(authority.build_crl())
    flags = [f"--client-crl-file={crl}"]
    member = Member(rusd_command(), tmp_path, flags, certificates=certificates)

    def is_served(connection: HTTPSConnection) -> bool:
        try:
            connection.request("GET", "/version")
            return bool(connection.getresponse().read())
        except (OSError, HTTPException):
            return False

    def connect(name: str) -> closing[HTTPSConnection]:
        context = certificates.ssl_context(name)
        return closing(HTTPSConnection(member.host, member.port, timeout=WAIT_S, context=context))

    with closing(member.start()), connect("client") as revoked, connect("server") as other:
        assert is_served(revoked)
        assert is_served(other)
        first_socket = other.sock
        authority.revoke(Credential.read(certificates.directory, "client"))
        crl.write_bytes(authority.build_crl())
        wait_for(lambda: not is_served(revoked), WAIT_S, "the connection to close")
        assert is_served(other)
        assert other.sock is first_socket


@pytest.mark.soak
def test_wrong_name_is_blamed_on_the_certificate(site: Site) -> None:
    member = site.follower()
    member.stop()
    # The member's source address passes the others' check, but its URL's host does not.
    site.old.issue(member.name, ["localhost"]).write(site.directory, member.name)
    member.start()
    wait_for(lambda: "cannot dial this one" in member.log, WAIT_S, "it to notice")
    findings = site.findings()
    assert {each["check"] for each in findings} == {"certificates"}
    assert any("valid for localhost, not 127.0.0.1" in each["message"] for each in findings)


def test_removed_ca_moves_a_renewed_client_without_an_error_and_cuts_another(
    tmp_path: Path,
) -> None:
    files = Certificates.generate(tmp_path / "certs")
    old = CertificateAuthority.create("old")
    ca_file = tmp_path / "ca.crt"
    current = Path(files["ca.crt"]).read_bytes()
    ca_file.write_bytes(current + old.credential.certificate_pem)
    member = Member(rusd_command(), tmp_path, [f"--trusted-ca-file={ca_file}"], certificates=files)

    def connect(name: str) -> Client:
        cert, key = old.issue(name).write(tmp_path, name)
        return Client(member.client_url, cacert=files["ca.crt"], cert=cert, key=key, timeout=WAIT_S)

    def is_cut() -> bool:
        renewed.put("key", "value")
        try:
            stale.get("key", timeout=1)
        except UnavailableError:
            return "no longer trusted" in member.log
        return False

    with closing(member.start()), connect("renewed") as renewed, connect("stale") as stale:
        assert not is_cut()
        Credential.read(files.directory, "client").write(tmp_path, "renewed")
        ca_file.write_bytes(current)
        wait_for(is_cut, WAIT_S, "the stale client to be cut off")
        assert member.log.count("no longer trusted") >= 2
        renewed.put("key", "again")
