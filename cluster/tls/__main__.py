"""Generates a complete set of test certificates: `python -m cluster.tls --help`."""

from pathlib import Path

import click

from cluster.tls.authority import LOCAL_HOSTS, CertificateAuthority

CA_NAME = "rusd lab CA"


def write_certificates(
    directory: Path, hosts: tuple[str, ...] = (), users: tuple[str, ...] = ()
) -> CertificateAuthority:
    """Creates and returns a CA, and writes the certificates of README.md into `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    all_hosts = tuple(dict.fromkeys((*LOCAL_HOSTS, *hosts)))
    authority = CertificateAuthority.create(CA_NAME)
    authority.credential.write(directory, "ca")
    authority.issue("rusd server", all_hosts).write(directory, "server")
    authority.issue("rusd peer", all_hosts).write(directory, "peer")
    authority.issue("", server=False).write(directory, "client")
    for user in dict.fromkeys(("root", *users)):
        authority.issue(user, server=False).write(directory, f"user-{user}")
    return authority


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
    """Generate test certificates: CA, server, peer and clients."""
    write_certificates(out, hosts, users)
    click.echo(f"certificates and keys are in {out}")


if __name__ == "__main__":
    main()
