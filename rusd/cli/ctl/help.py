"""`help` and `options`: describe the commands and the global flags."""

import click

from rusd.cli.ctl.clicked import help_of, option
from rusd.cli.ctl.commands import Group, command
from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.global_flags import GLOBAL_FLAGS
from rusd.cli.ctl.session import Session


@command("help", "[command]")
def show_help(session: Session, words: tuple[str, ...]) -> None:
    """Show the help of a command."""
    place = session.place[:-1]
    for word in words:
        group = place[-1][1]
        found = group.find(word) if isinstance(group, Group) else None
        if found is None:
            raise Exit(f"Unknown help topic {' '.join(words)}")
        place = (*place, (found.name, found))
    click.echo(help_of(place))


@command("options", "")
def options(session: Session, words: tuple[str, ...]) -> None:  # noqa: ARG001
    """Show the flags that all commands have."""
    ctx = click.Context(click.Command("options"), max_content_width=100)
    formatter = ctx.make_formatter()
    rows = [option(each).get_help_record(ctx) for each in GLOBAL_FLAGS]
    formatter.write_dl([row for row in rows if row])
    click.echo(formatter.getvalue(), nl=False)
