"""`rusd reset`, which makes a machine new again.

It erases only what rusd has written. The machine is retired first, and its record goes last, so a
half-erased machine never starts, and the command can be repeated.
"""

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from rusd.backup.local_backups import backups_directory
from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup.machine import Machine
from rusd.cli.setup.survey import Survey
from rusd.client import contexts
from rusd.config import ConfigError
from rusd.config.machine import JOIN_URLS_FILE, LOCK_FILE, MACHINE_FILE, retire_machine
from rusd.pki.directory import STATE_FILE
from rusd.pki.state import PkiError
from rusd.runtime.files import exists, is_directory, list_directory, sync_directory
from rusd.storage.datadir import has_member_data, own_entries
from rusd.storage.quarantine import quarantine_dirs
from rusd.storage.wal_dir import own_wal_entries
from rusd.tls.errors import TlsError


def reset_machine(machine: Machine, *, is_sure: bool = False, erases_data: bool = False) -> None:
    """Shows what it erases, asks unless `is_sure`, and erases it.

    Without `erases_data`, it refuses if the cluster needs the member, or may lack its data.
    """
    host = machine.host
    pki_dir = machine.pki.path
    with machine.locked():
        if not (machine.is_set_up or any(exists(pki_dir / x) for x in (MACHINE_FILE, STATE_FILE))):
            host.echo(f"There is nothing to erase: neither {machine.config_file} nor keys exist.")
            return
        # Without a configuration, nothing shows that a data directory is this machine's.
        settings = machine.stored_settings() if machine.is_set_up else {}
        is_guarded = bool(settings) and not machine.record().is_being_erased
        risk = _find_risk(machine, settings) if is_guarded else ""
        if risk and not erases_data:
            raise CommandError(f"{risk}. Nothing was changed. To erase it anyway, add --erase-data")
        names = _own_contexts(machine)
        backups = backups_directory(Path(settings.get("data-dir", "")))
        plan = {
            "data": _data_paths(settings),
            "local backups": [backups] if settings and list_directory(backups) else [],
            "context": [contexts.context_path(name) for name in names],
            "unit": machine.supervisor.installed_files(),
            "keys": [pki_dir],
            "configuration": [machine.config_file] if settings else [],
        }
        host.echo("This stops the member, and erases:")
        for kind, paths in plan.items():
            for path in paths:
                host.echo(f"  {kind:<15}{path}")
        if risk:
            host.echo(f"Caution: {risk}.")
        if not is_sure:
            host.require_consent("Erase all of that?")
        # The operator may have taken long, so the plan applies only if it is still as shown.
        if is_guarded and not is_sure and not risk and (risk := _find_risk(machine, settings)):
            raise CommandError(f"{risk}. Nothing was changed")
        _erase_all(machine, settings, names)
    host.echo("This machine is new again. `rusd init` or `rusd join` sets it up.")


def _find_risk(machine: Machine, settings: Mapping[str, str]) -> str:
    """Returns what could be lost with the machine's member; empty if nothing could."""
    data_dir = Path(settings["data-dir"])
    wal_dir = settings.get("wal-dir")
    has_data = has_member_data(data_dir) or bool(wal_dir and own_wal_entries(Path(wal_dir)))
    try:
        survey = Survey.take(machine, settings)
    except (ConfigError, PkiError, TlsError) as error:
        survey = None
        unproven = f"the cluster cannot be asked: {error}"
    else:
        unproven = "no serving member is known to have all of it"
    if survey is not None and survey.own is not None and not survey.is_copy:
        if not any(x != survey.own and not x.isReadReplica for x in survey.members or ()):
            return f"this is the cluster's only voter, so {data_dir} has the only copy of its data"
        return f"this machine is still a member, which {machine.suggest('leave')} ends safely"
    if quarantined := quarantine_dirs(data_dir):
        return f"{quarantined[0]} has quarantined data, which no member may have"
    if has_data and not (survey and survey.is_data_covered):
        if survey is not None and survey.is_running:
            return f"the member runs without a quorum, so {data_dir} may be the data's only copy"
        return f"{data_dir} may have the only copy of the data, because {unproven}"
    return ""


def _own_contexts(machine: Machine) -> list[str]:
    """Returns the names of this user's contexts that log in with the machine's keys."""
    own = os.path.realpath(machine.pki.path)
    names = []
    for name in contexts.context_names():
        try:
            directory = contexts.machine_directory(contexts.load_context(name))
        except contexts.ContextError:
            continue  # The commands never write an invalid context.
        if directory is not None and os.path.realpath(directory) == own:
            names.append(name)
    return names


def _data_paths(settings: Mapping[str, str]) -> list[Path]:
    if not settings:
        return []
    wal_dir = settings.get("wal-dir")
    wal = [*own_wal_entries(Path(wal_dir)), *quarantine_dirs(Path(wal_dir))] if wal_dir else []
    data_dir = Path(settings["data-dir"])
    return list(dict.fromkeys((*wal, *quarantine_dirs(data_dir), *own_entries(data_dir))))


def _erase_all(machine: Machine, settings: Mapping[str, str], context_names: list[str]) -> None:
    pki_dir = machine.pki.path
    if settings:
        machine.supervisor.disable(settings)
    machine.host.before_change(pki_dir / MACHINE_FILE)
    retire_machine(pki_dir)
    record = machine.record()
    record.is_being_erased = True
    machine.write_record(record)
    # The member may have added files while it stopped, so they are listed again.
    for path in _data_paths(settings):
        _erase(machine, path)
    for name in context_names:
        machine.host.before_change(contexts.context_path(name))
        contexts.remove_context(name)
    machine.supervisor.uninstall()
    # Version 0.4.0 could leave `join-attempt` behind, and a crash can leave a temporary file.
    others = (pki_dir / name for name in (LOCK_FILE, JOIN_URLS_FILE, "join-attempt"))
    keys = (*list_directory(pki_dir, "*.part"), *others, *machine.pki.own_files())
    for path in (machine.config_file, *keys, pki_dir / MACHINE_FILE):
        _erase(machine, path)
    directories = [Path(settings[name]) for name in ("wal-dir", "data-dir") if settings.get(name)]
    for directory in (*directories, pki_dir, machine.config_file.parent):
        # A directory stays if it has other files, or is a link or a mount point.
        with suppress(OSError):
            directory.rmdir()


def _erase(machine: Machine, path: Path) -> None:
    if not os.path.lexists(path):
        return
    machine.host.before_change(path)
    if is_directory(path) and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()
    sync_directory(path.parent)
