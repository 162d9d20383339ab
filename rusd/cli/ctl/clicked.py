"""The commands of `rusd ctl` as click sees them: it writes their help and completes their lines."""

from typing import Any, Final, NoReturn

import click

from rusd.cli.ctl.commands import Command, Group, Place, Runnable
from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.flags import Flag, read
from rusd.cli.ctl.global_flags import GLOBAL_FLAGS

_CONTEXT: Final = {"help_option_names": ["-h", "--help"], "max_content_width": 100}


def option(flag: Flag) -> click.Option:
    def offer(ctx: click.Context, param: click.Parameter, start: str) -> list[str]:  # noqa: ARG001
        return [each for each in flag.values if each.startswith(start)]

    made = click.Option(
        flag.names,
        default=flag.default,
        help=flag.text,
        metavar=flag.kind.name,
        show_default=not flag.is_switch and flag.default not in ("", 0),
        shell_complete=offer if flag.values else None,
        type=click.UNPROCESSED,
    )
    if flag.is_switch:
        made.make_metavar = lambda ctx: ""  # type: ignore[method-assign]  # noqa: ARG005
    return made


class _Shown(click.Command):
    """A command or a group, with the global flags beside its own."""

    made: Runnable

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        return [*map(option, self.made.all_flags()), *super().get_params(ctx)]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if isinstance(self, click.Group):
            self.format_commands(ctx, formatter)
        of_all = {each.names for each in GLOBAL_FLAGS}
        sections: dict[str, list[tuple[str, str]]] = {"Options": [], "Global options": []}
        for param in self.get_params(ctx):
            if not isinstance(param, click.Option):
                continue  # the usage shows the arguments
            record = param.get_help_record(ctx)
            if record is not None:
                title = "Global options" if tuple(param.opts) in of_all else "Options"
                sections[title].append(record)
        for title, rows in sections.items():
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """For completion, read the line as etcdctl does; it may be incomplete."""
        if not ctx.resilient_parsing:
            ctx.obj = list(args)
            return []
        flags = list[str]()
        try:
            given, args = read(
                args, self.made.all_flags(), interspersed=not isinstance(self, click.Group)
            )
            flags = [f"{flag.names[-1]}={text}" for flag, text in given]
        except Exit:
            pass
        return super().parse_args(ctx, [*flags, "--", *args])

    def invoke(self, ctx: click.Context) -> Any:
        """As a command of one of click's groups, run the line to its end."""
        self.made.main(ctx.obj, ctx.command_path)


class _Command(_Shown):
    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_usage(ctx.command_path, self.options_metavar or "")


class _Group(_Shown, click.Group):
    made: Group

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return self.made.names()

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        found = self.made.find(cmd_name)
        return None if found is None else as_click(found)


def as_click(made: Runnable) -> click.Command:
    shown: _Shown
    if isinstance(made, Command):
        words = click.Argument(["words"], nargs=-1, type=click.UNPROCESSED)
        usage = f"{made.usage} [flags]".strip()
        shown = _Command(made.name, params=[words], options_metavar=usage, help=made.help)
    else:
        shown = _Group(made.name, help=made.help, invoke_without_command=True)
    shown.context_settings = _CONTEXT
    shown.made = made
    return shown


class Program(click.Group):
    """A group of click's own commands, which may raise Exit, too."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except Exit as error:
            error.show()
            ctx.exit(error.exit_code)


def help_of(place: Place) -> str:
    ctx: click.Context | None = None
    for name, made in place:
        settings: dict[str, Any] = {} if ctx else _CONTEXT
        ctx = click.Context(as_click(made), info_name=name, parent=ctx, **settings)
    assert ctx is not None
    return ctx.get_help()


def end(error: BaseException) -> NoReturn:
    """End the program as click ends its own: after Ctrl-C, a closed pipe, or a No."""

    def fail() -> None:
        raise error

    click.Command("rusd", callback=fail).main([])
    raise SystemExit(0)
