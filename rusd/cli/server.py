"""The root `rusd` command: runs the server with etcd's flags, or dispatches to a subcommand."""

from itertools import takewhile
from typing import Any

import click

import rusd
from rusd.cli import SUBCOMMANDS
from rusd.cli.help_text import COMMON_FLAGS, GENERAL_FLAGS, HELP_SECTIONS, INTRODUCTION, HelpRows
from rusd.cli.lazy_group import LazyGroup
from rusd.config import ConfigError
from rusd.config.errors import exit_with_config_error
from rusd.config.flag_types import BOOL
from rusd.config.flags import FLAGS, IGNORED, ServerFlag
from rusd.config.loader import HELP_FLAGS, parse_command_line
from rusd.extensions import EXTENSIONS


class ServerCommand(LazyGroup):
    """The root click group. Unless a subcommand comes first, it parses etcd's flags with Go's
    syntax.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Handles --help and --version, and leaves all other flags in `ctx.args` for the server."""
        if args and args[0] in ("help", "version"):
            args = [*takewhile(lambda word: not word.startswith("-"), args[1:]), f"--{args[0]}"]
        if ctx.resilient_parsing or (args and args[0] in self.lazy_subcommands):
            return super().parse_args(ctx, args)
        if args and not args[0].startswith("-"):
            exit_with_config_error(
                ConfigError(f"'{args[0]}' is not a valid flag{self._suggest_command(ctx, args[0])}")
            )
        try:
            flags = parse_command_line(args)
        except ConfigError as error:
            exit_with_config_error(error)
        if flags.keys() & HELP_FLAGS:
            click.echo(self._help_text(ctx, is_complete="help-all" in flags))
            ctx.exit()
        if flags.get("version") == "true":
            click.echo(_version_text())
            ctx.exit()
        ctx.args = args
        return []

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Exposes the server's flags as click options, but only during shell completion."""
        if not ctx.resilient_parsing:
            return []
        general = (
            click.Option(["--config-file"], type=click.Path()),
            *(click.Option([name], is_flag=True) for name in ("--version", "--help", "--help-all")),
        )
        return [*general, *map(_completion_option, FLAGS.values())]

    def _suggest_command(self, ctx: click.Context, word: str) -> str:
        """Returns a hint to append to the error for the unknown command `word`: "did you mean" with
        the most similar command, or a pointer to --help.
        """
        from difflib import get_close_matches

        from rusd.cli.ctl import ctl

        if word in ("serve", "server", "start", "run"):
            return "; the server has no subcommand: run `rusd`, followed only by flags"
        commands = {"health": "rusd ctl endpoint health"}
        commands |= {name: f"rusd ctl {name}" for name in ctl.lazy_subcommands}
        commands |= {name: f"rusd {name}" for name in self._visible_commands(ctx)}
        matches = get_close_matches(word, commands, 1)
        return (
            f"; did you mean `{commands[matches[0]]}`?"
            if matches
            else "; `rusd --help` lists commands"
        )

    def _visible_commands(self, ctx: click.Context) -> dict[str, click.Command]:
        commands = {name: self.get_command(ctx, name) for name in self.lazy_subcommands}
        return {name: each for name, each in commands.items() if each and not each.hidden}

    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_usage(ctx.command_path, "[flags] | COMMAND [options]")

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(
                [
                    (name, each.get_short_help_str(100))
                    for name, each in self._visible_commands(ctx).items()
                ]
            )

    def _help_text(self, ctx: click.Context, is_complete: bool) -> str:
        """Returns the commands and the common flags or, if `is_complete`, the whole manual."""
        formatter = ctx.make_formatter()
        self.format_help(ctx, formatter)
        # The URLs' defaults would each take another line, and the short help must fit on a screen.
        common = [
            _help_row(FLAGS[name], summary, has_default=not name.endswith("-urls"))
            for name, summary in COMMON_FLAGS.items()
        ]
        sections: dict[str, HelpRows] = {"Common flags": [*common, *GENERAL_FLAGS]}
        if is_complete:
            sections = {"General": GENERAL_FLAGS, **_flag_groups(), **HELP_SECTIONS}
        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows, col_max=44)
        return formatter.getvalue().rstrip("\n")


def _flag_groups() -> dict[str, HelpRows]:
    """Returns the help of all flags by etcd's groups, with the ignored flags last."""
    groups: dict[str, HelpRows] = {}
    for flag in sorted(FLAGS.values(), key=lambda flag: flag.support is IGNORED):
        groups.setdefault(flag.support.value or flag.group, []).append(_help_row(flag, flag.help))
    return groups


def _help_row(flag: ServerFlag, text: str, *, has_default: bool = True) -> tuple[str, str]:
    default = f" (default: {flag.default})" if flag.default and has_default else ""
    return f"--{flag.name} {flag.value_type.metavar}", text + default


def _completion_option(flag: ServerFlag) -> click.Option:
    """Returns a click option that lets the shell complete a server flag."""
    param_type: click.ParamType[Any] | None = None
    if "|" in flag.value_type.metavar:
        param_type = click.Choice(flag.value_type.metavar.split("|"))
    elif flag.name.endswith(("-dir", "-file")):
        param_type = click.Path()
    return click.Option(
        [f"--{flag.name}"], type=param_type, is_flag=flag.value_type is BOOL, help=flag.help
    )


@click.group(
    "rusd",
    cls=ServerCommand,
    lazy_subcommands=SUBCOMMANDS,
    help=INTRODUCTION,
    context_settings={"max_content_width": 100},
    add_help_option=False,
    invoke_without_command=True,
)
@click.pass_context
def serve(ctx: click.Context) -> None:
    """The root `rusd` command, which runs a member unless a subcommand was given."""
    if ctx.invoked_subcommand is None:
        # Imported here so that subcommands do not load the server's modules.
        from rusd.server.start import start_member

        start_member(ctx.args, EXTENSIONS)


def _version_text() -> str:
    # Imported here because `importlib.metadata` takes 30 ms to load, and most subcommands do not
    # need it.
    import importlib.metadata
    import platform

    try:
        rocksdict_version = importlib.metadata.version("rocksdict")
    except importlib.metadata.PackageNotFoundError:
        # rocksdict is not installed on a Python version that is too new to run the server.
        rocksdict_version = "not installed"
    return "\n".join(
        (
            f"rusd {rusd.__version__}",
            f"etcd Version: {rusd.ETCD_VERSION}",
            f"Python Version: {platform.python_version()}",
            f"rocksdict Version: {rocksdict_version}",
            f"Compiled: {'yes' if rusd.is_compiled() else 'no'}",
        )
    )
