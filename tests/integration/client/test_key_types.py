"""A certificate whose key grpcio cannot use is reported with the key's type, by all its users."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from rusd.client import Client
from rusd.client.dialing import diagnose_key_types
from rusd.client.options import Options
from tests.integration.client.conftest import FAST_FLAGS, WAIT_S
from tests.integration.client.test_auth import assert_rejects
from tests.support.certificates import Certificates
from tests.support.members import Member, rusd_command, wait_for
from tests.support.programs import run_command
from tests.support.requirements import require_program

KEYS: Final = {
    "RSA": "rsa:2048",
    "RSA-PSS": "rsa-pss",
    "Ed25519": "ed25519",
    "Ed448": "ed448",
    **{f"P-{bits}": f"ec -pkeyopt ec_paramgen_curve:P-{bits}" for bits in (256, 384, 521)},
}


def reissue(files: Certificates, name: str, key_type: str) -> None:
    """Replaces a certificate. A member reads its own again at the next handshake."""
    arguments = (
        f"req -x509 -nodes -newkey {KEYS[key_type]} -subj /CN={name}"
        " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    )
    run_command(
        require_program("openssl"),
        *arguments.split(),
        *("-CA", files["ca.crt"], "-CAkey", files["ca.key"]),
        *("-out", files[f"{name}.crt"], "-keyout", files[f"{name}.key"]),
    )


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates.generate(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module")
def server(files: Certificates, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    directory = tmp_path_factory.mktemp("member")
    with closing(Member(rusd_command(), directory, FAST_FLAGS, certificates=files)) as member:
        yield member.start()


@pytest.mark.parametrize(
    ("name", "key_type"),
    [
        *(("server", each) for each in ("RSA", "P-384", "P-521", "Ed25519")),
        *(("client", each) for each in ("P-521", "Ed25519", "Ed448", "RSA-PSS")),
    ],
)
def test_client_names_the_key_type_exactly_if_grpcio_cannot_use_it(
    server: Member, files: Certificates, name: str, key_type: str
) -> None:
    for each in ("server", "client"):
        reissue(files, each, key_type if each == name else "P-256")
    options = Options(cacert=files["ca.crt"], cert=files["client.crt"], key=files["client.key"])
    with Client(server.client_url, cacert=options.cacert, cert=options.cert, key=options.key) as db:
        if diagnose_key_types(server.client_url, options):
            assert_rejects(db, f"has a key of type (ECDSA )?{key_type},")
        else:
            assert db.get("k", timeout=WAIT_S) is None


@pytest.fixture
def ed25519_server(server: Member, files: Certificates) -> Member:
    reissue(files, "server", "Ed25519")
    reissue(files, "client", "P-256")
    return server


@pytest.mark.parametrize("arguments", ["get k", "endpoint health --insecure-skip-tls-verify"])
def test_ctl_names_the_key_type(
    ed25519_server: Member, files: Certificates, arguments: str
) -> None:
    result = run_command(
        *(*rusd_command(), "ctl", f"--endpoints={ed25519_server.client_url}"),
        *(f"--cacert={files['ca.crt']}", f"--cert={files['client.crt']}"),
        *(f"--key={files['client.key']}", "--command-timeout=0.5s", *arguments.split()),
        code=1,
    )
    assert "key of type Ed25519" in result.stderr


@pytest.mark.parametrize("flag", ["join", pytest.param("standby-of", marks=pytest.mark.extensions)])
def test_joining_member_and_standby_log_the_key_type(
    ed25519_server: Member, files: Certificates, tmp_path: Path, flag: str
) -> None:
    flags = [f"--{flag}={ed25519_server.client_url}"]
    if flag == "standby-of":
        flags += [f"--standby-cacert={files['ca.crt']}", f"--standby-cert={files['client.crt']}"]
        flags += [f"--standby-key={files['client.key']}"]
    with closing(Member(rusd_command(), tmp_path, flags, name="new", certificates=files)) as new:
        new.launch()
        wait_for(lambda: "key of type Ed25519" in new.log, WAIT_S, "the reason")
