"""Generates a complete set of test certificates: `python -m cluster.tls --help`."""

from pathlib import Path

import click
from cryptography.hazmat.primitives.serialization import Encoding

from cluster.tls.authority import LOCAL, Authority

_NAME = "rusd lab CA"


def write_all(folder: Path, hosts: tuple[str, ...] = (), users: tuple[str, ...] = ()) -> None:
    """Creates a CA, and writes it and all the certificates listed in README.md into `directory`."""
    folder.mkdir(parents=True, exist_ok=True)
    everywhere = tuple(dict.fromkeys((*LOCAL, *hosts)))
    authority = Authority.create(_NAME)
    authority.credential.write(folder, "ca")
    authority.issue("rusd server", everywhere).write(folder, "server")
    authority.issue("rusd peer", everywhere).write(folder, "peer")
    authority.issue("", server=False).write(folder, "client")
    for user in dict.fromkeys(("root", *users)):
        authority.issue(user, server=False).write(folder, f"user-{user}")
    authority.issue("expired", everywhere, days=-1).write(folder, "expired")
    revoked = authority.issue("revoked", everywhere)
    revoked.write(folder, "revoked")
    authority.revoke(revoked)
    (folder / "crl.pem").write_bytes(authority.revocations())
    (folder / "crl.der").write_bytes(authority.revocations(Encoding.DER))
    stranger = Authority.create(_NAME)  # the same name, but another key
    stranger.credential.write(folder, "wrong-ca")
    stranger.issue("stranger", everywhere).write(folder, "wrong")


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
    write_all(out, hosts, users)
    click.echo(f"certificates and keys are in {out}")


if __name__ == "__main__":
    main()
