"""The `help` and `options` commands, which describe the commands and the global flags."""

import click

from rusd.cli.ctl.base import command
from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.global_flags import GLOBAL_FLAGS
from rusd.cli.ctl.session import CommandSession


@command("help", "[command]")
def show_help(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Show the help of a command."""
    ctx = click.get_current_context().parent
    assert ctx is not None
    for name in args:
        found = ctx.command.get_command(ctx, name) if isinstance(ctx.command, click.Group) else None
        if found is None:
            raise CommandError(f"Unknown help topic {' '.join(args)}")
        ctx = click.Context(found, ctx, found.name)
    click.echo(ctx.get_help())


@command("options", "")
def options(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Show the global flags, which every command accepts."""
    ctx = click.get_current_context()
    formatter = ctx.make_formatter()
    formatter.write_dl([row for flag in GLOBAL_FLAGS if (row := flag.get_help_record(ctx))])
    click.echo(formatter.getvalue(), nl=False)
