"""etcd and rusd accept and reject the same TLS clients, tested with openssl and etcdctl.

Both servers use the same certificates, and have a plaintext port besides the TLS port.
`tests/unit/tls` covers certificate rotation and revocation.
"""

import os
import re
import ssl
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from cryptography import x509

from tests.support.certificates import Certificates
from tests.support.config.spellings import SPELLINGS
from tests.support.members import Member, free_ports, rusd_command
from tests.support.requirements import require_program

TIMEOUT_S = 30.0


class TlsProbe:
    """Connects to the TLS port of a running member with openssl and etcdctl."""

    def __init__(self, member: Member, port: int, certificates: Certificates) -> None:
        self.member = member
        self.port = port
        self.certificates = certificates

    def accepts_openssl(self, name: str = "", *options: str) -> bool:
        """Returns True if `openssl s_client` with certificate `name` can GET /health."""
        command = [
            require_program("openssl"),
            "s_client",
            "-connect",
            f"127.0.0.1:{self.port}",
            "-quiet",
        ]
        command += ["-CAfile", self.certificates["ca.crt"], "-verify_return_error"]
        if name:
            command += ["-cert", self.certificates[f"{name}.crt"]]
            command += ["-key", self.certificates[f"{name}.key"]]
        result = subprocess.run(
            [*command, *options],
            input=b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
            capture_output=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        return b'"health"' in result.stdout

    def accepts_etcdctl(
        self, program: Path, name: str, *options: str, timeout_s: float = 20
    ) -> bool:
        """Returns True if etcdctl can put and get, with a timeout of `timeout_s` for each."""
        flags = [f"--endpoints=https://127.0.0.1:{self.port}", f"--command-timeout={timeout_s}s"]
        flags += [f"--dial-timeout={timeout_s}s", f"--cacert={self.certificates['ca.crt']}"]
        if name:
            flags += [f"--cert={self.certificates[f'{name}.crt']}"]
            flags += [f"--key={self.certificates[f'{name}.key']}"]
        environment = {name: value for name, value in os.environ.items() if "ETCD" not in name}
        for command, expected_output in (("put key value", b"OK\n"), ("get key", b"key\nvalue\n")):
            result = subprocess.run(
                [program, *flags, *options, *command.split()],
                capture_output=True,
                env=environment,
                timeout=TIMEOUT_S,
                check=False,
            )
            if result.returncode != 0:
                return False
            assert result.stdout == expected_output
        return True

    def rejects_etcdctl(self, program: Path, name: str) -> bool:
        return not self.accepts_etcdctl(program, name, timeout_s=1)

    def server_certificate(self) -> x509.Certificate:
        """Returns the certificate that the TLS port presents, without verifying it."""
        pem = ssl.get_server_certificate(("127.0.0.1", self.port), timeout=TIMEOUT_S)
        return x509.load_pem_x509_certificate(pem.encode())


@contextmanager
def tls_member(
    command: Sequence[str], directory: Path, certificates: Certificates, *flags: str
) -> Iterator[TlsProbe]:
    """Runs a member with a plaintext and a TLS client URL. `flags` configure TLS."""
    (port,) = free_ports(1)
    member = Member(command, directory)
    urls = f"{member.client_url},https://127.0.0.1:{port}"
    member.flags = ("--listen-client-urls", urls, "--advertise-client-urls", urls, *flags)
    try:
        member.start()
        yield TlsProbe(member, port, certificates)
    finally:
        member.close()


StartTlsMember = Callable[..., TlsProbe]


@pytest.fixture(params=["rusd", "etcd"])
def command(request: pytest.FixtureRequest) -> Sequence[str]:
    """The command that starts rusd, then the one that starts etcd."""
    if request.param == "rusd":
        return rusd_command()
    given: Sequence[str] = request.getfixturevalue("etcd_command")
    return given


@pytest.fixture(scope="module")
def etcdctl(etcd_programs: Path) -> Path:
    return etcd_programs / "etcdctl"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """Certificates shared by all tests that do not modify them."""
    return Certificates.generate(tmp_path_factory.mktemp("certificates"))


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[StartTlsMember]:
    """A function `serve(command, certificates, *flags)`. Its members stop when the test ends."""
    with ExitStack() as stack:
        count = 0

        def start(command: Sequence[str], certificates: Certificates, *flags: str) -> TlsProbe:
            nonlocal count
            count += 1
            directory = tmp_path / f"member{count}"
            return stack.enter_context(tls_member(command, directory, certificates, *flags))

        yield start


def client_cert_auth_flags(certificates: Certificates) -> tuple[str, ...]:
    """Returns server flags that require a client certificate."""
    return (
        *certificates.key_pair_flags("server"),
        "--client-cert-auth",
        *("--trusted-ca-file", certificates["ca.crt"]),
    )


def test_client_cert_auth_accepts_only_valid_certificates(
    command: Sequence[str], serve: StartTlsMember, certificates: Certificates, etcdctl: Path
) -> None:
    flags = (*client_cert_auth_flags(certificates), "--client-crl-file", certificates["crl.der"])
    probe = serve(command, certificates, *flags)
    for name, accepted in (
        ("client", True),
        ("user-root", True),
        ("", False),
        ("wrong", False),
        ("expired", False),
        ("revoked", False),
    ):
        for version in ("-tls1_2", "-tls1_3"):
            assert probe.accepts_openssl(name, version) is accepted, (name, version)
    assert probe.accepts_etcdctl(etcdctl, "client")
    for name in ("revoked", ""):
        assert probe.rejects_etcdctl(etcdctl, name), name
    assert probe.accepts_openssl("client")


def test_disallowed_tls_versions_and_cipher_suites_are_rejected(
    command: Sequence[str], serve: StartTlsMember, certificates: Certificates
) -> None:
    old = ("-cipher", "ALL:@SECLEVEL=0")
    pair = certificates.key_pair_flags("server")
    suite = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
    for flags, outcomes in (
        ((), {"tls1_1": False, "tls1_2": True, "tls1_3": True}),
        (("--tls-min-version=TLS1.3",), {"tls1_2": False, "tls1_3": True}),
        (("--tls-max-version=TLS1.2",), {"tls1_2": True, "tls1_3": False}),
    ):
        probe = serve(command, certificates, *pair, *flags)
        for version, accepted in outcomes.items():
            ciphers = old if version == "tls1_1" else ()
            assert probe.accepts_openssl("", f"-{version}", *ciphers) is accepted, (flags, version)
        probe.member.close()
    probe = serve(command, certificates, *pair, f"--cipher-suites={suite}")
    for cipher, accepted in (
        ("ECDHE-ECDSA-AES128-GCM-SHA256", True),
        ("ECDHE-ECDSA-AES256-GCM-SHA384", False),
        ("ECDHE-ECDSA-CHACHA20-POLY1305", False),
        ("ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-ECDSA-AES128-GCM-SHA256", True),
    ):
        assert probe.accepts_openssl("", "-tls1_2", "-cipher", cipher) is accepted, cipher
    # The cipher suites of TLS 1.3 cannot be chosen.
    assert probe.accepts_openssl("", "-tls1_3")


def test_auto_tls_generates_and_keeps_self_signed_certificate(
    command: Sequence[str], serve: StartTlsMember, certificates: Certificates, etcdctl: Path
) -> None:
    probe = serve(command, certificates, "--auto-tls", "--self-signed-cert-validity=2")
    directory = probe.member.data_dir / "fixtures" / "client"
    assert (directory / "key.pem").stat().st_mode & 0o777 == 0o600
    generated = x509.load_pem_x509_certificate((directory / "cert.pem").read_bytes())
    assert probe.server_certificate() == generated
    assert (generated.not_valid_after_utc - generated.not_valid_before_utc).days in (729, 730)
    names = generated.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {str(each) for each in names.get_values_for_type(x509.IPAddress)} == {"127.0.0.1"}
    assert not probe.accepts_openssl()  # it is self-signed
    assert probe.accepts_etcdctl(
        etcdctl, "", "--insecure-skip-tls-verify", "--insecure-transport=false"
    )
    probe.member.stop()
    probe.member.start()
    assert probe.server_certificate() == generated


@pytest.mark.soak_except("rusd-file")
@pytest.mark.parametrize("source", ["environment", "file"])
def test_tls_is_configurable_by_environment_and_config_file(
    source: str, command: Sequence[str], certificates: Certificates, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    member = Member(command, tmp_path / "member")
    urls = f"{member.client_url},https://127.0.0.1:{port}"
    settings = {
        "cert-file": certificates["server.crt"],
        "key-file": certificates["server.key"],
        "client-cert-auth": "true",
        "trusted-ca-file": certificates["ca.crt"],
    }
    if source == "environment":
        names = {name: f"ETCD_{name.upper().replace('-', '_')}" for name in settings}
        member.environment = {names[name]: value for name, value in settings.items()}
        member.flags = ("--listen-client-urls", urls, "--advertise-client-urls", urls)
    else:
        lines = [
            *("name: default", f"data-dir: {member.data_dir}", "logger: zap"),
            *(f"listen-client-urls: {urls}", f"advertise-client-urls: {urls}"),
            *(f"listen-peer-urls: {member.peer_url}", "client-transport-security:"),
            *(f"  {name}: {value}" for name, value in settings.items()),
            f"initial-advertise-peer-urls: {member.peer_url}",
            f"initial-cluster: default={member.peer_url}",
            *SPELLINGS,
        ]
        path = tmp_path / "config.yaml"
        path.write_text("\n".join(lines))
        member.flags = ("--config-file", str(path))
    try:
        member.start()
        probe = TlsProbe(member, port, certificates)
        assert probe.accepts_openssl("client")
        assert not probe.accepts_openssl()
    finally:
        member.close()


INVALID_TLS_FLAGS = {
    "no certificate": (),
    "no key": ("--cert-file", "{}/server.crt"),
    "no file": ("--cert-file", "{}/none.crt", "--key-file", "{}/server.key"),
    "no key file": ("--cert-file", "{}/server.crt", "--key-file", "{}/none.key"),
    "mismatched key": ("--cert-file", "{}/server.crt", "--key-file", "{}/peer.key"),
    "no PEM": ("--cert-file", "{}/crl.der", "--key-file", "{}/server.key"),
    "a key for a certificate": ("--cert-file", "{}/server.key", "--key-file", "{}/server.key"),
    "no CA file": ("{pair}", "--trusted-ca-file", "{}/none.crt"),
    "client certificate without key": ("{pair}", "--client-cert-file", "{}/client.crt"),
    "an unknown suite": ("{pair}", "--cipher-suites", "TLS_FOO"),
    "no suite for HTTP/2": ("{pair}", "--cipher-suites", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"),
    "suites for 1.3": (
        "{pair}",
        *("--cipher-suites", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
        "--tls-min-version=TLS1.3",
    ),
    "min version above max version": (
        "{pair}",
        "--tls-min-version=TLS1.3",
        "--tls-max-version=TLS1.2",
    ),
    "an unknown version": ("{pair}", "--tls-min-version=TLS1.1"),
    "zero validity": ("--auto-tls", "--self-signed-cert-validity=0"),
    "both allowed CN and hostname": (
        *("{pair}", "{peer}", "--listen-peer-urls=https://127.0.0.1:{port}"),
        *("--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"),
    ),
    "no peer certificate": ("{pair}", "--listen-peer-urls=https://127.0.0.1:{port}"),
}
"""Flags that make a server with an https client URL fail at startup, by case name."""
CASES_THAT_NAME_A_FILE = ("no file", "no key file", "mismatched key", "no PEM", "no CA file")

_LOGGED_ERROR = re.compile(r'"level":"(?:fatal|warn)".*"error":"((?:[^"\\]|\\.)*)"')


@pytest.mark.parametrize("name", INVALID_TLS_FLAGS)
def test_invalid_tls_flags_fail_with_etcd_error(
    name: str, certificates: Certificates, tmp_path: Path, etcd_command: Sequence[str]
) -> None:
    pairs = {
        "{pair}": certificates.key_pair_flags("server"),
        "{peer}": certificates.key_pair_flags("peer", "peer-"),
    }
    client_port, port = free_ports(2)
    url = f"https://127.0.0.1:{client_port}"
    flags: list[str] = []
    for flag in INVALID_TLS_FLAGS[name]:
        text = flag.replace("{port}", str(port)).replace("{}", str(certificates.directory))
        flags += pairs.get(flag, (text,))
    members = {
        server: Member(command, tmp_path / server)
        for server, command in (("etcd", etcd_command), ("rusd", rusd_command()))
    }
    logs = {}
    try:
        # They run in turn, because each binds the same ports before it reads its files.
        for server, member in members.items():
            member.flags = ("--listen-client-urls", url, "--advertise-client-urls", url, *flags)
            member.launch()
            assert member.wait_exit(TIMEOUT_S) == 1, member.log
            logs[server] = member.log
    finally:
        for member in members.values():
            member.close()
    reason = _LOGGED_ERROR.findall(logs["etcd"])[-1].replace('\\"', '"')
    # etcd names the kind of input here, whereas rusd names the file.
    reason = reason.removeprefix("tls: failed to find any PEM data in certificate input")
    reason = re.sub("^tls: failed to find certificate PEM data in certificate input.*", "", reason)
    assert reason in logs["rusd"].replace('\\"', '"')
    if name in CASES_THAT_NAME_A_FILE:
        assert str(certificates.directory) in logs["rusd"].splitlines()[-1]


def test_private_keys_are_not_logged(serve: StartTlsMember, certificates: Certificates) -> None:
    probe = serve(
        rusd_command(), certificates, *client_cert_auth_flags(certificates), "--log-level=debug"
    )
    assert probe.accepts_openssl("client")
    assert not probe.accepts_openssl("wrong")
    for name in ("server", "client", "wrong"):
        secret = Path(certificates[f"{name}.key"]).read_text().splitlines()[1]
        assert secret not in probe.member.log
    assert "PRIVATE KEY" not in probe.member.log
