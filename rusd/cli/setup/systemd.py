"""Runs the member of `rusd init` or `rusd join` under the packaged systemd unit.

The unit makes the file system read-only, hides home directories, and runs as the user `rusd`. A
drop-in adapts it to the member's settings: it names this installation's program, the directories
that the member writes, and a file with the credentials of the archive. Each run writes the drop-in
again, so an operator's own settings belong in another one (`systemctl edit rusd`).

`settings` always means the member's flags by name, as in rusd.yaml.
"""

import hashlib
import json
import os
import pwd
import stat
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from importlib import resources
from itertools import count
from pathlib import Path
from typing import Final

import click

import rusd
from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup.member_paths import MemberPath, PathUse, member_paths
from rusd.cli.setup.store_environment import StoreEnvironment
from rusd.pki.authority import write_file
from rusd.runtime.files import exists, is_directory, is_regular_file, list_directory
from rusd.runtime.ownership import transfer_tree
from rusd.runtime.sd_notify import WAITING_FOR_OPERATOR
from rusd.runtime.terminal import escape_unprintable

CONFIG_FILE: Final = Path("/etc/rusd/rusd.yaml")
PKI_DIR: Final = Path("/var/lib/rusd-pki")
DATA_DIR: Final = Path("/var/lib/rusd")
LOG_DIR: Final = Path("/var/log/rusd")
_VOLUMES_DIR: Final = Path("/mnt")
"""The packaged unit may write below this directory."""
_ENVIRONMENT_FILE: Final = Path("/etc/rusd/rusd.env")
_UNIT_FILE: Final = Path("/etc/systemd/system/rusd.service")
_DROP_IN_FILE: Final = Path("/etc/systemd/system/rusd.service.d/10-setup.conf")
_RELEASE_LINK: Final = "/opt/rusd"
_USER: Final = "rusd"
_PREFERRED_UID: Final = 900
"""A `file://` archive needs the same user ID on all machines."""
_HIDDEN_DIRECTORIES: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""What ProtectHome= and PrivateTmp= hide from the unit."""
_POLL_INTERVAL_S: Final = 2.0
_FAILED_STARTS: Final = 2
_POLLS_FOR_OPERATOR: Final = 5
"""A wait for the operator ends the command once this many polls in a row have seen it. A shorter
one may have been an election, or a failed request that the member repeats.
"""
_SHOWN_LOG_LINES: Final = 8
_UNMARKED_UNIT_SHA256: Final = "dd0305bf3184bff31969ba4f86afa54940614ba211468cd8bc7dde983d92f7bc"
"""The digest of the unit that rusd 0.4.0 has installed, without the line of `_marked`."""


def is_available() -> bool:
    """Returns whether this is root on a machine that systemd has booted, as sd_booted(3) tells."""
    return os.geteuid() == 0 and is_directory(Path("/run/systemd/system"))


def member_command(config_file: Path) -> list[str]:
    """Returns the command that runs a member with this installation, whatever its directory."""
    return [sys.executable, "-P", "-m", "rusd", "--config-file", str(config_file)]


def check(settings: Mapping[str, str]) -> Path | None:
    """Returns the file that configures another member for the unit, if there is one. Changes
    nothing.

    Raises CommandError if the unit could not run this installation with `settings`, and OSError.
    """
    for path in (sys.executable, rusd.__file__):
        if hidden := _hidden_parent(Path(path)):
            raise CommandError(
                f"the systemd unit cannot read {path}, because it hides {hidden}. Install rusd and "
                "its Python elsewhere, such as in /opt/rusd, or add --dir to run in the foreground"
            )
    for each in _further_paths(settings, store_environment(settings)):
        if obstacle := _find_obstacle(each):
            raise CommandError(f"{each.setting}: the systemd unit cannot use {each.path}{obstacle}")
    has_member = exists(_ENVIRONMENT_FILE) and b"ETCD_" in _ENVIRONMENT_FILE.read_bytes()
    return _ENVIRONMENT_FILE if has_member else None


def install_and_start(settings: Mapping[str, str]) -> bool:
    """Fits the unit to `settings`, enables it, and waits until the member is ready. Returns False
    if it already was, and does not restart it then.

    Raises OSError, and CommandError if `check` does, or if the member fails or needs an operator.
    """
    check(settings)
    environment = store_environment(settings)
    paths = _further_paths(settings, environment)
    is_running = _property("ActiveState") == "active"
    if not is_running:
        # A member that waits, or fails again and again, still has the previous settings.
        stop()
    user = _ensure_user()
    CONFIG_FILE.parent.chmod(0o755)
    os.chown(CONFIG_FILE, 0, user.pw_gid)
    CONFIG_FILE.chmod(0o640)
    data_dir = Path(settings.get("data-dir") or DATA_DIR)
    is_new_cluster = "initial-cluster-token" in settings and not exists(data_dir / "member")
    for each in (MemberPath("--pki-dir", PKI_DIR, PathUse.DATA), *paths):
        # The files of a running member come and go, which would fail a change of their owner.
        if not (is_running and each.use is PathUse.DATA and exists(each.path)):
            _grant(each, user, is_new_cluster=is_new_cluster)
    # systemd leaves the content of a directory alone that the user already owns, and root may have
    # restored data into it.
    if not is_running and exists(member := DATA_DIR / "member") and not member.stat().st_uid:
        transfer_tree(DATA_DIR, (user.pw_uid, user.pw_gid))
    has_changed = _write_files(paths, environment)
    _run("systemctl", "daemon-reload")
    _run("systemctl", "enable", "rusd")
    if environment.notice:
        click.echo(environment.notice)
    if is_running:
        if has_changed:
            click.echo("The unit has changed. `systemctl restart rusd` applies that.")
        return False
    click.echo("Starting rusd.service. `journalctl -u rusd` shows its log.")
    _start()
    return True


def stop() -> None:
    """Stops the unit, if there is one, and waits until it has stopped. Raises CommandError."""
    if _property("ActiveState") not in ("inactive", "failed"):
        _run("systemctl", "stop", "rusd")


def disable() -> None:
    """Like `stop`, and the unit does not start at the next boot."""
    # systemd may still know a unit whose file is gone, and would fail to disable that.
    _run("systemctl", "daemon-reload")
    if _property("LoadState") != "not-found":
        _run("systemctl", "disable", "rusd")
    stop()
    if _property("ActiveState") == "failed":
        _run("systemctl", "reset-failed", "rusd")


def installed_files() -> list[Path]:
    """Returns the existing files that `install_and_start` has written, except a unit that an
    operator has edited. Raises OSError.
    """
    # The drop-in is last, because only it proves that an unmarked unit is not the operator's.
    files = [_credentials_file(), *([_UNIT_FILE] if _is_own_unit() else []), _DROP_IN_FILE]
    return list(filter(exists, files))


def uninstall() -> None:
    """Disables the unit, and removes the `installed_files`. It can be repeated after a crash. The
    user, the logs and the member's own files stay. Raises CommandError and OSError.
    """
    disable()
    for path in (_credentials_file(), _UNIT_FILE, _DROP_IN_FILE):
        # A crash in `write_file` leaves this file behind.
        path.with_name(f"{path.name}.part").unlink(missing_ok=True)
    for path in installed_files():
        path.unlink()
    if exists(_DROP_IN_FILE.parent) and not list_directory(_DROP_IN_FILE.parent):
        _DROP_IN_FILE.parent.rmdir()
    _run("systemctl", "daemon-reload")


def _credentials_file() -> Path:
    return _ENVIRONMENT_FILE.with_name("archive.env")


def store_environment(settings: Mapping[str, str]) -> StoreEnvironment:
    """Returns the variables that the unit has, or gets, for its archive."""
    return StoreEnvironment.plan(settings, _credentials_file(), _ENVIRONMENT_FILE)


def _further_paths(settings: Mapping[str, str], environment: StoreEnvironment) -> list[MemberPath]:
    """Returns the member's paths, except those in the directories that systemd gives it."""
    return [
        each
        for each in (*member_paths(settings), *environment.paths())
        if each.directory not in (DATA_DIR, PKI_DIR, LOG_DIR)
    ]


def _hidden_parent(path: Path) -> str:
    """Returns the directory in which the unit hides `path`, or the target of a link; else ""."""
    forms = (path, Path(os.path.realpath(path)))
    return next((x for x in _HIDDEN_DIRECTORIES for form in forms if form.is_relative_to(x)), "")


def _find_obstacle(wanted: MemberPath) -> str:
    """Returns the end of a sentence that says why `_grant` cannot make a path usable; else ""."""
    path = wanted.path
    example = {
        PathUse.DATA: Path("/srv", path.name),
        PathUse.ARCHIVE: _VOLUMES_DIR / "VOLUME" / path.name,
        PathUse.LOG: LOG_DIR / path.name,
        PathUse.INPUT: CONFIG_FILE.parent / path.name,
    }[wanted.use]
    elsewhere = f"Choose another path, such as {example}"
    if not path.is_absolute():
        return f", because that path is relative. {elsewhere}"
    if hidden := _hidden_parent(path):
        return f", because it hides {hidden}. {elsewhere}"
    for parent in filter(exists, reversed(path.parents)):
        is_granted_later = parent in (CONFIG_FILE.parent, DATA_DIR, PKI_DIR, LOG_DIR)
        if is_granted_later:
            break
        if not _user_may("x", parent):
            return f", because the user {_USER} may not enter {parent}. {elsewhere}"
    if wanted.use is PathUse.INPUT:
        if not exists(path):
            return ", because there is no such file"
        if not (_user_may("r", path) or _is_private_file(path)):
            return f", because the user {_USER} may not read it. Name a copy, such as {example}"
    elif wanted.use is PathUse.LOG:
        target = path if exists(path) else path.parent
        if exists(target) and not _user_may("w", target):
            return f", because the user {_USER} may not write to {target}. {elsewhere}"
    elif wanted.use is PathUse.ARCHIVE and list_directory(path) and not _user_may("w", path):
        return (
            f", because the user {_USER}, with the ID {_user_ids()[0]}, may not write to it. Give "
            "it to that user, who needs the same ID on all machines, or choose a new directory"
        )
    return ""


def _is_private_file(path: Path) -> bool:
    """Returns whether no user but root would lose access if a file got another group."""
    status = path.stat()
    return is_regular_file(path) and (status.st_gid == 0 or not status.st_mode & stat.S_IRWXG)


def _user_may(permission: str, path: Path) -> bool:
    """Returns whether the unit's user has the permission "r", "w" or "x". A process of that user
    asks the kernel, because the mode does not show ACLs, nor what a file server allows.
    """
    uid, gid = _user_ids()
    command = ("/bin/sh", "-c", f'test -{permission} "$0"', path)
    groups = os.getgrouplist(_USER, gid)
    asked = subprocess.run(command, user=uid, group=gid, extra_groups=groups, check=False)
    return asked.returncode == 0


def _user_ids() -> tuple[int, int]:
    """Returns the user and group ID of the unit or, before its user exists, an unused ID."""
    try:
        user = pwd.getpwnam(_USER)
    except KeyError:
        used = {id_ for each in pwd.getpwall() for id_ in (each.pw_uid, each.pw_gid)}
        unused = next(each for each in count(_PREFERRED_UID) if each not in used)
        return unused, unused
    return user.pw_uid, user.pw_gid


def _grant(wanted: MemberPath, user: pwd.struct_passwd, *, is_new_cluster: bool) -> None:
    """Creates a missing directory, and gives the `user` what it needs there."""
    path = wanted.path
    owner = (user.pw_uid, user.pw_gid)
    match wanted.use:
        case PathUse.INPUT:
            if not _user_may("r", path):
                os.chown(path, -1, user.pw_gid)
                path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXG | stat.S_IRGRP)
                click.echo(f"The group {_USER} may now read {path}.")
        # Safety: a new directory in place of an unmounted volume would pose as an empty archive.
        case PathUse.ARCHIVE if not exists(path) and not is_new_cluster:
            click.echo(f"The archive's directory {path} is missing. Mount its volume.")
        # Safety: other programs may use these directories, so they keep their owner.
        case PathUse.ARCHIVE if list_directory(path) or _user_may("w", path):
            pass
        case PathUse.LOG if exists(path.parent):
            pass
        case _:
            for parent in reversed(wanted.directory.parents):
                if not exists(parent):
                    parent.mkdir()
                    parent.chmod(0o755)
            wanted.directory.mkdir(0o700, exist_ok=True)
            transfer_tree(wanted.directory, owner)


def _write_files(paths: Sequence[MemberPath], environment: StoreEnvironment) -> bool:
    """Brings the unit, its drop-in and the credentials up to date. Returns whether any changed."""
    files = {}
    if environment.variables:
        files[_credentials_file()] = (environment.encode(), 0o600)
    else:
        _credentials_file().unlink(missing_ok=True)
    if not os.path.lexists(_UNIT_FILE) or _is_own_unit():
        packaged = resources.files(rusd).joinpath("data/rusd.service").read_bytes()
        files[_UNIT_FILE] = (_marked(packaged), 0o644)
    files[_DROP_IN_FILE] = (os.fsencode(drop_in(paths)), 0o644)
    _DROP_IN_FILE.parent.mkdir(0o755, exist_ok=True)
    has_changed = False
    for path, (content, mode) in files.items():
        if not exists(path) or path.read_bytes() != content:
            write_file(path, content, mode)
            has_changed = True
    return has_changed


def _marked(unit: bytes) -> bytes:
    """Returns a unit with a first line by which `_is_own_unit` notices an edit."""
    digest = hashlib.sha256(unit).hexdigest()[:16]
    return f"# Installed by `rusd init` or `rusd join`; checksum {digest}.\n".encode() + unit


def _is_own_unit() -> bool:
    """Returns whether `install_and_start` has written the unit, and it is unedited."""
    if not exists(_UNIT_FILE):
        return False
    content = _UNIT_FILE.read_bytes()
    if hashlib.sha256(content).hexdigest() == _UNMARKED_UNIT_SHA256:
        return exists(_DROP_IN_FILE)
    return content == _marked(content.partition(b"\n")[2])


def drop_in(paths: Sequence[MemberPath]) -> str:
    """Returns the settings that adapt the unit to this machine, and to the member's `paths`."""
    words = member_command(CONFIG_FILE)
    # An upgrade points this link to another release, so the unit must not name its target.
    if os.path.realpath(_RELEASE_LINK) == os.path.realpath(sys.prefix):
        words = [f"{_RELEASE_LINK}/bin/rusd", "--config-file", str(CONFIG_FILE)]
    command = " ".join(_quote(each).replace("$", "$$") for each in words)
    required = [_quote(str(each.path)) for each in paths if each.use is PathUse.DATA]
    # A missing archive or log directory must not keep the member from starting, hence the `-`.
    optional = [
        _quote(f"-{each.directory}")
        for each in paths
        if each.use in (PathUse.ARCHIVE, PathUse.LOG) and not each.path.is_relative_to(_VOLUMES_DIR)
    ]
    lines = [
        "# `rusd init` and `rusd join` overwrite this file. Use `systemctl edit rusd` instead.",
        "[Unit]",
        *(f"RequiresMountsFor={each}" for each in required),
        "[Service]",
        "ExecStart=",
        f"ExecStart={command}",
        # The last file wins, which must be the operator's.
        f"EnvironmentFile=-{_credentials_file()}",
        f"EnvironmentFile=-{_ENVIRONMENT_FILE}",
        f"StateDirectory={PKI_DIR.name}",
        # The unit may be an operator's copy from a release that lacked this directory.
        f"LogsDirectory={LOG_DIR.name}",
        *(f"ReadWritePaths={each}" for each in dict.fromkeys((*required, *optional))),
    ]
    return "".join(f"{line}\n" for line in lines)


def _quote(word: str) -> str:
    """Quotes a word for a unit file (systemd.syntax(7), and the specifiers of systemd.unit(5))."""
    for old, new in (("\\", "\\\\"), ('"', '\\"'), ("\n", "\\n"), ("%", "%%")):
        word = word.replace(old, new)
    return f'"{word}"'


def _ensure_user() -> pwd.struct_passwd:
    users = pwd.getpwall()
    if all(each.pw_name != _USER for each in users):
        is_free = all(each.pw_uid != _PREFERRED_UID for each in users)
        _run(
            *("useradd", "--system", "--user-group", "--no-create-home"),
            *("--shell", "/usr/sbin/nologin"),
            *(("--uid", str(_PREFERRED_UID)) if is_free else ()),
            _USER,
        )
    return pwd.getpwnam(_USER)


def _start() -> None:
    """Starts the unit, and shows why the member waits until it is ready. Raises CommandError."""
    started_at = time.time()
    restarts = int(_property("NRestarts") or 0)
    shown = {""}
    polls_for_operator = 0
    with subprocess.Popen(("systemctl", "start", "rusd"), stderr=subprocess.PIPE) as start:
        try:
            while not _has_exited(start):
                status = escape_unprintable(_property("StatusText"))
                errors = [text for is_error, text in _read_log(started_at) if is_error]
                for line in (*errors, status):
                    if line not in shown:
                        shown.add(line)
                        click.echo(f"  {line}")
                needs_operator = status.startswith(WAITING_FOR_OPERATOR)
                polls_for_operator = polls_for_operator + 1 if needs_operator else 0
                if polls_for_operator >= _POLLS_FOR_OPERATOR:
                    raise CommandError(
                        f"the member is {status}\n{_format_log(errors)}It keeps waiting. Correct "
                        f"the cause, or edit {CONFIG_FILE}, and repeat this command"
                    )
                # The unit restarts without limit, so failed starts are counted. systemd may have
                # reset the counter for this start.
                current = int(_property("NRestarts") or 0)
                restarts = min(restarts, current)
                if current >= restarts + _FAILED_STARTS:
                    break
        finally:
            # This ends only the wait. systemd continues with the start.
            start.terminate()
        complaint = os.fsdecode(start.communicate()[1]).splitlines()
    if start.returncode or _property("ActiveState") != "active":
        lines = [text for _, text in _read_log(started_at)] or complaint
        raise CommandError(
            f"the member does not start:\n{_format_log(lines)}`journalctl -u rusd` has its whole "
            f"log. Correct the cause, or edit {CONFIG_FILE}, and repeat this command"
        )


def _has_exited(process: "subprocess.Popen[bytes]") -> bool:
    """Waits for one poll interval at most."""
    try:
        process.wait(_POLL_INTERVAL_S)
    except subprocess.TimeoutExpired:
        return False
    return True


def _read_log(since: float) -> Iterator[tuple[bool, str]]:
    """Yields what may explain a failure in the unit's journal since a Unix time: whether a line is
    an error of the member, and its text. The other lines are those of systemd, and plain output.
    """
    try:
        journal = _run("journalctl", "--unit=rusd", f"--since=@{since:.3f}", "--output=cat", "-q")
    except (CommandError, FileNotFoundError) as error:
        yield False, f"cannot read the journal: {error}"
        return
    for line in journal.splitlines():
        try:
            entry = json.loads(line)
        except json.JSONDecodeError:
            entry = None
        if not isinstance(entry, dict):
            yield False, escape_unprintable(line)
        elif entry.get("level") not in ("debug", "info", "warn"):
            parts = [
                str(value) if name in ("msg", "error") else f"{name}: {value}"
                for name, value in entry.items()
                if name not in ("level", "ts", "logger", "caller", "stacktrace")
            ]
            yield True, escape_unprintable(": ".join(parts))


def _format_log(lines: Sequence[str]) -> str:
    """Returns the last distinct `lines`, indented. Each failed start repeats the same ones."""
    return "".join(f"  {line}\n" for line in list(dict.fromkeys(lines))[-_SHOWN_LOG_LINES:])


def _property(name: str) -> str:
    return _run("systemctl", "show", "--value", "--property", name, "rusd").strip()


def _run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if result.returncode:
        raise CommandError(f"`{' '.join(command)}` failed: {result.stderr.strip()}")
    return result.stdout
