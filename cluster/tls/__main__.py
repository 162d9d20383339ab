"""Creates or renews the certificates of a cluster: `python -m cluster.tls --help`."""

from pathlib import Path

import click

from cluster.tls.directory import write_certificates


@click.command(context_settings={"max_content_width": 100})
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="certs",
    show_default=True,
    help="Output directory. Its CA is reused, and its hosts and users are kept.",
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
    """Create or renew the server, peer and client certificates. The first run creates a CA."""
    write_certificates(out, hosts, users)
    click.echo(f"certificates and keys are in {out}")


if __name__ == "__main__":
    main()
