"""The `completion` commands, which print shell completion scripts for `rusd`."""

from typing import Final

import click
from click.shell_completion import ShellComplete, get_completion_class

from rusd.cli import COMPLETION
from rusd.cli.ctl.base import CtlCommand, command, group
from rusd.cli.ctl.session import Session

_PROGRAM: Final = "rusd"
_SHELLS: Final = {
    "bash": "put `source <(rusd ctl completion bash)` into ~/.bashrc",
    "fish": "put `rusd ctl completion fish | source` into ~/.config/fish/config.fish",
    "powershell": "put `rusd ctl completion powershell | Out-String | iex` into $PROFILE",
    "zsh": "put `source <(rusd ctl completion zsh)` into ~/.zshrc, after `compinit`",
}
"""How to load each shell's script. click supports PowerShell since 8.5."""


def _script(shell: str, loading: str, made: type[ShellComplete]) -> CtlCommand:
    """Returns the command that prints the completion script of one shell."""

    @command(shell, "")
    def write(session: Session, args: tuple[str, ...]) -> None:  # noqa: ARG001
        click.echo(made(click.Group(), {}, _PROGRAM, COMPLETION).source())

    write.help = f"Print the completion script for {shell}.\n\nTo enable it, {loading}."
    return write


completion = group(
    "completion",
    "Print a shell completion script.",
    *(
        _script(shell, loading, made)
        for shell, loading in _SHELLS.items()
        if (made := get_completion_class(shell))
    ),
)
