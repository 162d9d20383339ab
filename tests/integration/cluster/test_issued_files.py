"""The files of `rusd cert` work in other clients than rusd's own."""

import json
import re
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from threading import Event
from urllib.parse import urlsplit

import grpc
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, pkcs12

from rusd.pb.pki_pb2 import IssueRequest
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from rusd.pki.authority import Credential, generate_key
from tests.support.cluster.setup import TIMEOUT_S, Machine, login, machines
from tests.support.members import wait_for
from tests.support.requirements import require_program

pytestmark = pytest.mark.extensions

JAVA_CLIENT = """
import java.nio.file.*; import java.security.*; import java.security.cert.*; import javax.net.ssl.*;
public class Client { public static void main(String[] args) throws Exception {
    var parser = CertificateFactory.getInstance("X.509");
    var pem = Files.readString(Path.of(args[3])).replaceAll("-----.*-----", "");
    var spec = new java.security.spec.PKCS8EncodedKeySpec(
        java.util.Base64.getMimeDecoder().decode(pem));
    var chain = parser.generateCertificates(Files.newInputStream(Path.of(args[2])));
    var store = KeyStore.getInstance("JKS");
    store.load(null, null);
    store.setKeyEntry("own", KeyFactory.getInstance("EC").generatePrivate(spec), new char[0],
        chain.toArray(new X509Certificate[0]));
    for (var ca : parser.generateCertificates(Files.newInputStream(Path.of(args[1]))))
        store.setCertificateEntry("ca" + ca.hashCode(), ca);
    var keys = KeyManagerFactory.getInstance("SunX509");
    keys.init(store, new char[0]);
    var trust = TrustManagerFactory.getInstance("PKIX");
    trust.init(store);
    var context = SSLContext.getInstance("TLS");
    context.init(keys.getKeyManagers(), trust.getTrustManagers(), null);
    SSLContext.setDefault(context);
    java.net.URI.create(args[0]).toURL().openStream().transferTo(System.out);
} }
"""
NODE_CLIENT = """
const [ca, cert, key] = process.argv.slice(2).map(each => require("fs").readFileSync(each));
require("https").get(process.argv[1], {ca, cert, key}, response => response.pipe(process.stdout));
"""


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with machines(tmp_path_factory.mktemp("issued"), 1) as (machine,):
        machine.init()
        yield machine


def issue(member: Machine, user: str, out: Path, *flags: str) -> tuple[Path, Path, Path]:
    """Returns the CA file, the certificate and the key."""
    member.rusd("cert", "issue", user, f"--out={out}", *flags)
    return out / "rusd-ca.crt", out / f"{user}.crt", out / f"{user}.key"


def tls_flags(files: tuple[Path, Path, Path]) -> list[str]:
    return [f"--{name}={path}" for name, path in zip(("cacert", "cert", "key"), files, strict=True)]


def post(url: str, files: tuple[Path, Path, Path], path: str, body: dict, token: str = "") -> dict:
    """Calls the JSON gateway, and verifies the member as Python 3.13 does by default."""
    context = ssl.create_default_context(cafile=files[0])
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(*files[1:])
    connection = HTTPSConnection(urlsplit(url).netloc, timeout=TIMEOUT_S, context=context)
    try:
        headers = {"Authorization": token} if token else {}
        connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
        return json.load(connection.getresponse())
    finally:
        connection.close()


def test_clients_connect_in_every_state_of_a_rotation(tmp_path: Path, etcd_programs: Path) -> None:
    for program, package in (
        ("java", "default-jdk-headless"),
        ("node", "nodejs"),
        ("curl", "curl"),
    ):
        require_program(program, f"apt install {package}")
    (tmp_path / "Client.java").write_text(JAVA_CLIENT)
    with machines(tmp_path, 1) as (member,):
        member.init()

        def check(files: tuple[Path, Path, Path]) -> None:
            url = f"{member.url}/version"
            ca, cert, key = files
            assert post(member.url, files, "auth/authenticate", {})
            for command in (
                ("java", tmp_path / "Client.java", url, *files),
                ("node", "-e", NODE_CLIENT, url, *files),
                ("curl", "--silent", "--cacert", ca, "--cert", cert, "--key", key, url),
            ):
                assert "etcdserver" in member.run(*command)
            etcdctl = etcd_programs / "etcdctl", f"--endpoints={member.url}", *tls_flags(files)
            member.run(*etcdctl, "put", "/shop/a", "1")

        old = issue(member, "shop", tmp_path / "old", "--prefix=/shop/")
        check(old)
        served = (member.pki / "server.crt").read_bytes()
        member.rusd("cert", "rotate-ca", "--wait=0s", code=1)
        wait_for(lambda: (member.pki / "server.crt").read_bytes() != served, TIMEOUT_S, "a renewal")
        new = issue(member, "shop", tmp_path / "new")
        check(old)
        check(new)
        member.rusd("cert", "rotate-ca", f"--wait={TIMEOUT_S}s")
        check(new)


def test_files_are_written_although_the_output_pipe_is_closed(member: Machine) -> None:
    # The command starts only once `true` has exited, which the end of `yes` shows.
    script = '{ yes; "$@"; } | true'
    member.run("sh", "-c", script, "sh", *member.command, "cert", "issue", "late", "--prefix=/a/")
    assert member.rusd("ctl", *login(member, "late", member), "put", "/a/b", "c") == "OK\n"


@pytest.mark.soak
def test_gateway_client_logs_in_with_a_password_and_never_by_certificate(
    member: Machine, tmp_path: Path
) -> None:
    output = member.rusd("cert", "issue", "patroni", "--prefix=a", f"--out={tmp_path}")
    assert re.search("user passwd .*patroni", output)
    files = tmp_path / "rusd-ca.crt", tmp_path / "patroni.crt", tmp_path / "patroni.key"
    put = {"key": "YQ=="}
    assert "header" not in post(member.url, files, "kv/put", put)
    login = {"name": "patroni", "password": ""}
    assert "token" not in post(member.url, files, "auth/authenticate", login)
    with member.client() as client:
        client.auth.change_password("patroni", "secret")
    token = post(member.url, files, "auth/authenticate", login | {"password": "secret"})["token"]
    assert "header" in post(member.url, files, "kv/put", put, token)


def test_browser_file_has_the_algorithms_that_macos_reads(member: Machine, tmp_path: Path) -> None:
    require_program("openssl", "apt install openssl")
    output = member.rusd("cert", "issue", "carol", "--browser", f"--out={tmp_path}")
    password = re.findall(r"password ([0-9a-f]{20,})", output)[0]
    script = 'openssl pkcs12 -info -noout -in "$0" -passin "pass:$1" 2>&1'
    info = member.run("sh", "-c", script, tmp_path / "carol.p12", password)
    assert "MAC: sha1" in info
    assert info.count("pbeWithSHA1And3-KeyTripleDES-CBC") == 2


@pytest.mark.soak
def test_gateway_issues_only_for_a_console_certificate_with_its_own_users_token(
    member: Machine, tmp_path: Path
) -> None:
    public = generate_key().public_key()
    pem = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()

    def post(files, path, token="", **request):
        context = ssl.create_default_context(cafile=member.pki / "client-ca.crt")
        context.load_cert_chain(*files)
        url = urlsplit(member.url)
        with closing(HTTPSConnection(url.hostname, url.port, context=context)) as connection:
            headers = {"Authorization": token} if token else {}
            connection.request("POST", f"/v3/{path}", json.dumps(request), headers)
            return json.load(connection.getresponse())

    def log_in(user, *command):
        output = member.rusd("cert", *command, user, f"--out={tmp_path}")
        (password,) = re.findall(r"password ([0-9a-f]{20,})", output)
        bundle = pkcs12.load_pkcs12((tmp_path / f"{user}.p12").read_bytes(), password.encode())
        files = Credential(bundle.cert.certificate, bundle.key).write(tmp_path, user)
        return files, post(files, "auth/authenticate", name=user, password=password)["token"]

    def invite(files, token):
        return post(files, "pki/issue", token, kind="INVITATION", lifetime_s=60, public_key=pem)

    console, own_token = log_in("dana", "console")
    ordinary, other_token = log_in("erin", "issue", "--role=root", "--browser")
    of_proxy = member.pki / "root.crt", member.pki / "root.key"
    assert "certificate" in invite(console, own_token)
    assert invite(console, "")["message"] == "etcdserver: user name is empty"
    for files, token in (
        (console, other_token),
        (ordinary, other_token),
        (ordinary, own_token),
        (of_proxy, own_token),
    ):
        assert "rusd cert console" in invite(files, token)["message"]
    assert post(console, "pki/join", own_token)["message"] == "Not Found"

    member.rusd("ctl", "user", "revoke-role", "dana", "root")
    assert invite(console, own_token)["message"] == "etcdserver: permission denied"
    flags = f"--cacert={tmp_path}/rusd-ca.crt", f"--cert={console[0]}", f"--key={console[1]}"
    denial = member.rusd("ctl", f"--endpoints={member.url}", *flags, "user", "list", code=1)
    assert "permission denied" in denial
    member.rusd("ctl", "user", "delete", "dana")
    assert re.search(r"console of dana .* revoked", member.rusd("cert", "list"))


def test_new_user_ends_the_certificates_of_a_lost_user_with_its_name(
    member: Machine, tmp_path: Path
) -> None:
    """A restore loses a user without a deletion, which leaves certificates that have no user."""
    public = generate_key().public_key()
    pem = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    files = (member.pki / name for name in ("client-ca.crt", "root.key", "root.crt"))
    credentials = grpc.ssl_channel_credentials(*(each.read_bytes() for each in files))
    options = [("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(urlsplit(member.url).netloc, credentials, options) as channel:
        for name, holder in ("lost", ""), ("lost", "console of lost"):
            request = IssueRequest(name=name, holder=holder, lifetime_s=600, public_key=pem)
            channel.unary_unary("/rusdpki.Pki/Issue")(request.SerializeToString(), TIMEOUT_S)
    # This raises the auth revision. The name is also that of the machines' peer certificates.
    issue(member, "rusd peer", tmp_path)
    member.rusd("cert", "console", "lost", f"--out={tmp_path}")
    listed = member.rusd("cert", "list")
    assert sorted(re.findall(r" lost .* (valid|revoked)", listed)) == ["revoked"] * 2 + ["valid"]
    assert re.findall(r"peer port .* (valid|revoked)", listed) == ["valid"]


@pytest.mark.soak
def test_prefix_is_granted_exactly_as_given(member: Machine, tmp_path: Path) -> None:
    files = issue(member, "eu", tmp_path, "--prefix=/ou=eu,dc=shop/", '--prefix= "a" ')
    ctl = "ctl", f"--endpoints={member.url}", *tls_flags(files)
    for key in ("/ou=eu,dc=shop/a", ' "a" b'):
        member.rusd(*ctl, "get", key)
    for key in ("/ou=europe", "dc=shop/", "a"):
        assert "permission denied" in member.rusd(*ctl, "get", key, code=1)


@pytest.mark.soak
def test_member_host_must_be_a_name_or_an_address(member: Machine, tmp_path: Path) -> None:
    command = "cert", "member", "m4", f"--out={tmp_path}"
    for host in ("10.0.0.4:2380", "[::1]", "https://m4", "m4:2380", "m 4"):
        assert "neither a host name" in member.rusd(*command, f"--host={host}", code=128)
    assert not list(tmp_path.iterdir())
    member.rusd(*command, "--host=2001:db8::4", "--host=*.m_4.example.com,m4")


@pytest.mark.soak
def test_error_of_a_revoked_certificate_does_not_call_it_missing(
    member: Machine, tmp_path: Path
) -> None:
    files = issue(member, "former", tmp_path)
    member.rusd("cert", "revoke", "former")
    ctl = "ctl", f"--endpoints={member.url}", *tls_flags(files)
    error = member.rusd(*ctl, "get", "a", code=1)
    assert "revoked" in error
    assert "missing" not in error


@pytest.mark.soak
def test_adding_users_fails_no_request_of_a_client_that_never_retries(
    member: Machine, tmp_path: Path
) -> None:
    ca, cert, key = (each.read_bytes() for each in issue(member, "app", tmp_path, "--prefix=a"))
    credentials = grpc.ssl_channel_credentials(ca, key, cert)
    done = Event()
    with grpc.secure_channel(urlsplit(member.url).netloc, credentials) as channel:

        def repeat(method: str, request: PutRequest | RangeRequest) -> int:
            call = channel.unary_unary(f"/etcdserverpb.KV/{method}")
            count = 0
            while not done.is_set():
                call(request.SerializeToString(), timeout=TIMEOUT_S)
                count += 1
            return count

        with ThreadPoolExecutor(5) as pool, member.client() as admin:
            loads = [pool.submit(repeat, "Put", PutRequest(key=b"a")) for _ in range(4)]
            loads.append(pool.submit(repeat, "Range", RangeRequest(key=b"a")))
            try:
                for number in range(100):
                    admin.auth.add_user(f"other{number}", None)
            finally:
                done.set()
            assert all(each.result() for each in loads)
