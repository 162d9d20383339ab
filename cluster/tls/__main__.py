"""Generates a complete set of test certificates: `python -m cluster.tls --help`."""

from pathlib import Path

import click
from cryptography.hazmat.primitives.serialization import Encoding

from cluster.tls.authority import LOCAL_HOSTS, CertificateAuthority

_CA_NAME = "rusd lab CA"


def write_certificates(
    directory: Path, hosts: tuple[str, ...] = (), users: tuple[str, ...] = ()
) -> None:
    """Creates a CA, and writes it and all the certificates listed in README.md into `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    all_hosts = tuple(dict.fromkeys((*LOCAL_HOSTS, *hosts)))
    authority = CertificateAuthority.create(_CA_NAME)
    authority.credential.write(directory, "ca")
    authority.issue("rusd server", all_hosts).write(directory, "server")
    authority.issue("rusd peer", all_hosts).write(directory, "peer")
    authority.issue("", server=False).write(directory, "client")
    for user in dict.fromkeys(("root", *users)):
        authority.issue(user, server=False).write(directory, f"user-{user}")
    authority.issue("expired", all_hosts, days=-1).write(directory, "expired")
    revoked = authority.issue("revoked", all_hosts)
    revoked.write(directory, "revoked")
    authority.revoke(revoked)
    (directory / "crl.pem").write_bytes(authority.build_crl())
    (directory / "crl.der").write_bytes(authority.build_crl(Encoding.DER))
    untrusted_ca = CertificateAuthority.create(_CA_NAME)  # the same name, but another key
    untrusted_ca.credential.write(directory, "wrong-ca")
    untrusted_ca.issue("stranger", all_hosts).write(directory, "wrong")


@click.command(context_settings={"max_content_width": 100})
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="certs",
    show_default=True,
    help="Output directory. Existing files with the same names are overwritten.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="A member's host name or IP address, besides localhost, 127.0.0.1 and ::1. Repeatable.",
)
@click.option(
    "--user",
    "users",
    multiple=True,
    help="A user to create a client certificate for, besides root. Repeatable.",
)
def main(out: Path, hosts: tuple[str, ...], users: tuple[str, ...]) -> None:
    """Generate test certificates: CA, server, peer, clients, and invalid ones."""
    write_certificates(out, hosts, users)
    click.echo(f"certificates and keys are in {out}")


if __name__ == "__main__":
    main()
