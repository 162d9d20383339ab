"""click commands and groups that behave as etcdctl's do.

They accept Go's flag syntax, flags before or after a command's name, and unique prefixes of command
names.
"""

import os
from collections.abc import Callable, Sequence
from typing import Any

import click
from click.core import ParameterSource

from rusd.cli.ctl.errors import CommandError, bad_arguments_error, suggest_similar
from rusd.cli.ctl.flags import HELP_FLAG, SEPARATORS, CtlFlag, split_flags
from rusd.cli.ctl.global_flags import (
    GLOBAL_FLAG_NAMES,
    GLOBAL_FLAGS,
    GlobalFlags,
    given_values,
    reject_empty_variables,
    unknown_variables,
)
from rusd.cli.ctl.session import CommandSession
from rusd.cli.lazy_group import LazyGroup


class _EtcdctlSyntax(click.Command):
    """Adds the global flags to a command or group, and rewrites Go's flag syntax into click's."""

    def __init__(
        self, name: str, flags: Sequence[CtlFlag] = (), *, waits: bool = False, **kwargs: Any
    ) -> None:
        self.waits = waits
        """Whether requests have no timeout unless --command-timeout is given."""
        taken = {option for flag in flags for option in flag.opts}
        self.own_flags = tuple(flags)
        self._flags = [*flags, *(flag for flag in GLOBAL_FLAGS if taken.isdisjoint(flag.opts))]
        settings = {"help_option_names": HELP_FLAG.opts, "max_content_width": 100}
        super().__init__(name, params=[*self._flags], context_settings=settings, **kwargs)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            given, positional = split_flags(
                args, [HELP_FLAG, *self._flags], interspersed=ctx.allow_interspersed_args
            )
        except CommandError:
            if not ctx.resilient_parsing:
                raise
            # Shell completion passes incomplete command lines, so a parse error is expected.
            given = []
            positional = args
        texts: dict[CtlFlag, str] = {}
        for flag, text in given:
            separator = SEPARATORS.get(flag.value_type)
            texts[flag] = f"{texts.get(flag, '')}{separator}{text}" if separator else text
        options = [
            "--help" if flag is HELP_FLAG else f"{flag.opts[-1]}={text}"
            for flag, text in texts.items()
            if flag is not HELP_FLAG or flag.parse_value(text)
        ]
        return super().parse_args(ctx, [*options, "--", *self._drop_separator(positional)])

    def _drop_separator(self, positional: list[str]) -> list[str]:
        """Removes the `--` that ended this command's flags."""
        return positional[1:] if positional[:1] == ["--"] else positional

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if isinstance(self, click.Group):
            self.format_commands(ctx, formatter)
        own = (param for param in self.get_params(ctx) if param not in GLOBAL_FLAGS)
        options = (param for param in own if isinstance(param, click.Option))
        with formatter.section("Options"):
            formatter.write_dl([row for each in options if (row := each.get_help_record(ctx))])
        formatter.write_paragraph()
        formatter.write_text("`rusd ctl options` lists the global options, such as --context.")


class CtlCommand(_EtcdctlSyntax):
    """A `rusd ctl` command. Its callback is called with a `CommandSession`, the positional
    arguments, and the values of the command's non-global flags.
    """

    def __init__(
        self,
        name: str,
        usage: str,
        callback: Callable[..., None],
        flags: Sequence[CtlFlag],
        keep_separator: bool,
        waits: bool,
    ) -> None:
        usage = f"{usage} [flags]".strip()
        super().__init__(
            name,
            flags,
            waits=waits,
            callback=callback,
            help=callback.__doc__,
            options_metavar=usage,
        )
        self.params.append(click.Argument(["args"], nargs=-1, type=click.UNPROCESSED))
        self._keep_separator = keep_separator

    def _drop_separator(self, positional: list[str]) -> list[str]:
        if "--" not in positional or self._keep_separator:
            return positional
        index = positional.index("--")
        return positional[:index] + positional[index + 1 :]

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return [self.options_metavar or ""]

    def parse_arguments(self, args: Sequence[str]) -> dict[str, Any]:
        """Returns the callback's keyword arguments for a command line, without running it.

        Raises `CommandError` for an invalid flag, and for a global one.
        """
        split_flags(args, self.own_flags, interspersed=True)
        return self._callback_arguments(self.make_context(self.name, list(args)))

    def _callback_arguments(self, ctx: click.Context) -> dict[str, Any]:
        values = ctx.params | _flags_on_command_line(ctx)
        own = {flag.name for flag in self.own_flags} - GLOBAL_FLAG_NAMES
        return {name: values[name] for name in ("args", *own)}

    def invoke(self, ctx: click.Context) -> None:
        command_line = _flags_on_command_line(ctx)
        settings = GlobalFlags.from_command_line(command_line)
        reject_empty_variables(settings, self._flags)
        parent = ctx.parent.command if ctx.parent else None
        # The flags of the parent group, such as `endpoint --cluster`, can also be set through
        # ETCDCTL_* variables.
        inherited = parent.own_flags if isinstance(parent, CtlGroup) else ()
        arguments = self._callback_arguments(ctx) | given_values(inherited, command_line)
        for name in unknown_variables((*GLOBAL_FLAGS, *inherited)):
            # The value is left out, because a misspelled variable may hold a password.
            click.echo(f"unrecognized environment variable {name}", err=True)
        assert self.callback is not None
        waits = self.waits or (isinstance(parent, CtlGroup) and parent.waits)
        with CommandSession(settings, waits=waits) as session:
            ctx.invoke(self.callback, session, **arguments)


class CtlGroup(_EtcdctlSyntax, LazyGroup):
    """A group of `rusd ctl` subcommands, which may be abbreviated to any unique prefix. Without a
    subcommand, it prints its help.
    """

    def __init__(self, name: str, flags: Sequence[CtlFlag] = (), **kwargs: Any) -> None:
        super().__init__(
            name,
            flags,
            callback=_print_help_without_subcommand,
            invoke_without_command=True,
            **kwargs,
        )

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, self.command_first(args))

    def command_first(self, args: Sequence[str]) -> list[str]:
        """Moves the subcommand's name before all flags, so that the subcommand parses them.

        As in cobra's `stripFlags`, a flag that this group does not know is assumed to take a value.
        """
        switches = {
            name for flag in (HELP_FLAG, *self._flags) if flag.is_switch for name in flag.opts
        }
        remaining = enumerate(args)
        for index, arg in remaining:
            if arg == "--":
                break
            if not arg.startswith("-"):
                return [arg, *args[:index], *args[index + 1 :]]
            if (arg.startswith("--") or len(arg) == 2) and "=" not in arg and arg not in switches:
                next(remaining, None)
        return list(args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        names = self.list_commands(ctx)
        matches = [name for name in names if cmd_name and name.startswith(cmd_name)]
        return super().get_command(ctx, matches[0] if len(matches) == 1 else cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        found = self.get_command(ctx, args[0])
        if found is None and not ctx.resilient_parsing:
            error = f'unknown command "{args[0]}" for "{ctx.command_path}"'
            raise CommandError(error + suggest_similar(args[0], self.list_commands(ctx)))
        return found.name if found else None, found, args[1:]


def _print_help_without_subcommand(**_flags: object) -> None:
    ctx = click.get_current_context()
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())


def _flags_on_command_line(ctx: click.Context | None) -> dict[str, Any]:
    """Returns the flags given to a command and to the groups above it. The last value wins."""
    if ctx is None:
        return {}
    return _flags_on_command_line(ctx.parent) | {
        name: value
        for name, value in ctx.params.items()
        if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }


def command(
    name: str, usage: str, *flags: CtlFlag, keep_separator: bool = False, waits: bool = False
) -> Callable[[Callable[..., None]], CtlCommand]:
    """Returns a decorator that turns a function into a `rusd ctl` command, with the function's
    docstring as its help text.

    `usage` describes the positional arguments. With `keep_separator`, a `--` on the command line is
    passed on among them. With `waits`, requests have no timeout unless --command-timeout is given.
    """
    return lambda callback: CtlCommand(name, usage, callback, flags, keep_separator, waits)


def group(
    name: str,
    text: str,
    *commands: click.Command,
    flags: Sequence[CtlFlag] = (),
    waits: bool = False,
) -> CtlGroup:
    """Creates a group of `rusd ctl` subcommands, with `text` as its help. The group's `flags` may
    be given before the subcommand's name, and `waits` is as for `command`.
    """
    return CtlGroup(name, flags, waits=waits, help=text, commands=commands)


def reject_arguments(args: Sequence[str]) -> None:
    """Raises `CommandError` if there is any positional argument.

    If a member's URL were silently ignored, the command would run against --endpoints instead,
    which is localhost by default.
    """
    if args:
        raise bad_arguments_error(f'unexpected argument "{args[0]}"; members go into --endpoints')


def as_bytes(args: Sequence[str]) -> list[bytes]:
    """Returns command-line arguments as their original bytes, which may not be UTF-8."""
    return [os.fsencode(arg) for arg in args]
