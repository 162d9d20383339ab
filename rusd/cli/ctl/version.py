"""The `version` command."""

import click

import rusd
from rusd.cli.ctl.base import command
from rusd.cli.ctl.session import CommandSession


@command("version", "")
def version(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Print the etcdctl version that this command matches. `rusd --version` prints rusd's."""
    click.echo(f"etcdctl version: {rusd.ETCD_VERSION}")
    click.echo(f"API version: {'.'.join(rusd.ETCD_VERSION.split('.')[:2])}")
