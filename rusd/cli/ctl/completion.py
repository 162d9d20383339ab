"""The `completion` commands, which print shell completion scripts for `rusd`."""

from typing import Final

import click
from click.shell_completion import ShellComplete, get_completion_class

from rusd.cli import COMPLETION_VARIABLE
from rusd.cli.ctl.base import CtlCommand, command, group
from rusd.cli.ctl.session import CommandSession

_PROGRAM: Final = "rusd"
_SETUP_BY_SHELL: Final = {
    "bash": "put `source <(rusd ctl completion bash)` into ~/.bashrc",
    "fish": "put `rusd ctl completion fish | source` into ~/.config/fish/config.fish",
    "powershell": "put `rusd ctl completion powershell | Out-String | iex` into $PROFILE",
    "zsh": "put `source <(rusd ctl completion zsh)` into ~/.zshrc, after `compinit`",
}
"""The help text that explains how to enable completion, by shell. PowerShell needs click 8.5 or
later.
"""


def _completion_command(
    shell: str, setup: str, completion_class: type[ShellComplete]
) -> CtlCommand:
    """Returns the command that prints the completion script of one shell."""

    @command(shell, "")
    def write(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
        click.echo(completion_class(click.Group(), {}, _PROGRAM, COMPLETION_VARIABLE).source())

    write.help = f"Print the completion script for {shell}.\n\nTo enable it, {setup}."
    return write


completion = group(
    "completion",
    "Print a shell completion script.",
    *(
        _completion_command(shell, loading, made)
        for shell, loading in _SETUP_BY_SHELL.items()
        if (made := get_completion_class(shell))
    ),
)
