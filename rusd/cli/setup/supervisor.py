"""Starts and stops a machine's member: in the foreground, or through systemd."""

import os
import signal
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import click

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup import systemd
from rusd.config.machine import LOCK_FILE
from rusd.runtime.files import exists
from rusd.runtime.process_lock import find_lock_holder
from rusd.runtime.prog_name import program_name
from rusd.runtime.shell import format_command
from rusd.storage.datadir import DirectoryInUseError, lock_directory

_STOP_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.05


class Supervisor:
    """Runs the member in the foreground. `settings` are the flags of its configuration file. The
    methods raise CommandError and OSError.
    """

    is_foreground = True

    def __init__(self, config_file: Path, pki_dir: Path) -> None:
        self._config_file = config_file
        self._lock_file = pki_dir / LOCK_FILE

    def check(self, _settings: Mapping[str, str], /) -> Path | None:
        """Fails if the member could not run. Returns a file that configures another member."""
        return None

    def member_environment(self, _settings: Mapping[str, str], /) -> Mapping[str, str]:
        """Returns the variables that the member has for its archive, and does not inherit."""
        return {}

    def is_running(self, settings: Mapping[str, str]) -> bool:
        """Returns whether the member's process exists, even if it waits."""
        if find_lock_holder(self._lock_file) is not None:
            return True
        # A member of 0.4.0 holds only the lock of its data directory.
        if exists(data_dir := Path(settings["data-dir"])):
            try:
                os.close(lock_directory(data_dir))
            except DirectoryInUseError:
                return True
        return False

    def start(self, settings: Mapping[str, str]) -> bool:
        """Starts the member. Returns whether it did, or False if the member was already running.

        In the foreground, the member replaces this process, which also takes a token off its
        command line.
        """
        if self.is_running(settings):
            return False
        return self._become_member()

    def _become_member(self) -> NoReturn:
        again = format_command(program_name(), flags={"config-file": str(self._config_file)})
        click.echo(f"Starting the member. Ctrl-C stops it, and `{again}` starts it again.\n")
        sys.stdout.flush()
        os.execv(sys.executable, systemd.member_command(self._config_file))

    def stop(self, settings: Mapping[str, str]) -> None:
        """Stops the member if it runs, and waits for that."""
        if (process := find_lock_holder(self._lock_file)) is not None:
            with suppress(ProcessLookupError):
                os.kill(process, signal.SIGTERM)
        # A member that cannot be signalled may be about to exit, as after its removal.
        deadline = time.monotonic() + (_STOP_TIMEOUT_S if process else _STOP_TIMEOUT_S / 6)
        while self.is_running(settings):
            if time.monotonic() > deadline:
                raise CommandError("the member is still running: stop it, and repeat this command")
            time.sleep(_POLL_INTERVAL_S)

    def disable(self, settings: Mapping[str, str]) -> None:
        """Like `stop`, and the member does not start at the next boot."""
        self.stop(settings)

    def installed_files(self) -> list[Path]:
        """Returns the files that `uninstall` removes."""
        return []

    def uninstall(self) -> None:
        """Removes what `start` has installed."""


class SystemdSupervisor(Supervisor):
    """Runs the member as rusd.service. It also stops one that an operator has started by hand."""

    is_foreground = False

    def check(self, settings: Mapping[str, str], /) -> Path | None:
        return systemd.check(settings)

    def member_environment(self, settings: Mapping[str, str], /) -> Mapping[str, str]:
        return systemd.store_environment(settings).variables

    def start(self, settings: Mapping[str, str]) -> bool:
        return systemd.install_and_start(settings)

    def stop(self, settings: Mapping[str, str]) -> None:
        systemd.stop()
        super().stop(settings)

    def disable(self, settings: Mapping[str, str]) -> None:
        systemd.disable()
        super().stop(settings)

    def installed_files(self) -> list[Path]:
        return systemd.installed_files()

    def uninstall(self) -> None:
        systemd.uninstall()
