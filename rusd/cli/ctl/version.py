"""The `version` command."""

import click

import rusd
from rusd.cli.ctl.base import command
from rusd.cli.ctl.session import CommandSession


@command("version", "")
def version(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Print the versions of rusd ctl and of the etcd API."""
    click.echo(f"rusd ctl version: {rusd.__version__}")
    click.echo(f"API version: {'.'.join(rusd.ETCD_VERSION.split('.')[:2])}")
