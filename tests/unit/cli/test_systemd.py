"""The unit of `rusd init` and `rusd join` fits the member's settings, and can be removed again.

Nothing is installed: the paths are in a temporary directory, and systemd is a model. The job
`systemd` runs the real one.
"""

import hashlib
import json
import os
import pwd
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, count, repeat
from pathlib import Path
from typing import Final

import pytest

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup import systemd
from rusd.runtime.sd_notify import WAITING_FOR_OPERATOR

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="it needs root, to act as another user")

_PATHS: Final = (
    *("CONFIG_FILE", "PKI_DIR", "DATA_DIR", "LOG_DIR", "_VOLUMES_DIR"),
    *("_ENVIRONMENT_FILE", "_UNIT_FILE", "_DROP_IN_FILE"),
)
_NEW_CLUSTER: Final = {"initial-cluster-token": "t"}
_S3: Final = {"archive-url": "s3://backups/prod"}
_START: Final = systemd._start


@dataclass
class Host:
    """A root directory, and a model of the systemd that runs there."""

    root: Path
    user: pwd.struct_passwd
    state: str = "inactive"
    is_loaded: bool = False
    is_enabled: bool = False
    starts: int = 0
    statuses: Iterator[str] = field(default_factory=lambda: repeat(""))
    restarts: Iterator[int] = field(default_factory=lambda: repeat(0))
    journal: list[str] = field(default_factory=list)

    def run(self, *command: str) -> str:
        match command:
            case ("journalctl", *_):
                return "\n".join(self.journal)
            case (*_, "ActiveState", "rusd"):
                return self.state
            case (*_, "LoadState", "rusd"):
                return "loaded" if self.is_loaded else "not-found"
            case (*_, "StatusText", "rusd"):
                return next(self.statuses)
            case (*_, "NRestarts", "rusd"):
                return str(next(self.restarts))
            case (_, "daemon-reload"):
                self.is_loaded = systemd._UNIT_FILE.exists()
            case (_, "enable" | "disable" as verb, "rusd"):
                if not systemd._UNIT_FILE.exists():
                    raise CommandError("Unit file rusd.service does not exist")
                self.is_enabled = verb == "enable"
            case (_, "stop" | "reset-failed", "rusd"):
                assert self.state != "inactive"
                self.state = "inactive"
            case _:
                raise AssertionError(command)
        return ""

    def start(self) -> None:
        assert self.state == "inactive", "a process with the previous settings would keep running"
        self.state = "active"
        self.starts += 1

    def files(self) -> dict[Path, tuple[int, int, int, bytes]]:
        """Returns the owner, group, mode and content of everything below the root."""
        return {
            path: (*path.lstat()[4:6], path.lstat().st_mode, path.read_bytes() if is_file else b"")
            for path in self.root.rglob("*")
            for is_file in [path.is_file()]
        }

    def create(self, name: str, mode: int, text: str = "", gid: int = 0) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)
        os.chown(path, 0, gid)
        return path

    def drop_in(self, key: str) -> list[str]:
        lines = systemd._DROP_IN_FILE.read_text().replace(str(self.root), "").splitlines()
        return [line.partition("=")[2].strip('"') for line in lines if line.startswith(f"{key}=")]


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    # Other users cannot enter pytest's temporary directories.
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        host = Host(Path(name), pwd.getpwnam("nobody"))
        host.root.chmod(0o755)
        for each in _PATHS:
            monkeypatch.setattr(systemd, each, host.root / getattr(systemd, each).relative_to("/"))
        monkeypatch.setattr(systemd, "_HIDDEN_DIRECTORIES", (f"{name}/home",))
        monkeypatch.setattr(systemd, "_USER", "nobody")
        monkeypatch.setattr(systemd, "_run", host.run)
        monkeypatch.setattr(systemd, "_start", host.start)
        for each in list(os.environ):
            if each.startswith(("AWS_", "GOOGLE_", "AZURE_", "SSL_CERT_FILE")):
                monkeypatch.delenv(each)
        umask = os.umask(0o022)
        systemd._UNIT_FILE.parent.mkdir(parents=True)
        host.create("etc/rusd/rusd.yaml", 0o600)
        try:
            yield host
        finally:
            os.umask(umask)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("data-dir", "{}/home/data", "it hides {}/home"),
        ("wal-dir", "{}/link/wal", "it hides {}/home"),
        ("archive-url", "file://{}/home/archive", "it hides"),
        ("audit-log", "{}/home/audit.log", "it hides"),
        ("log-outputs", "stderr,{}/home/rusd.log", "it hides"),
        ("archive-key-file", "{}/home/key", "it hides"),
        ("auth-token", "jwt,sign-method=ES256,priv-key={}/home/key", "it hides"),
        ("audit-log", "audit.log", "is relative"),
        ("audit-log", "{}/shared/audit.log", "may not write to {}/shared"),
        ("archive-url", "file://{}/shared", "may not write to it"),
        ("data-dir", "{}/private/data", "may not enter {}/private"),
        ("root-password-file", "{}/shared/missing", "no such file"),
        ("root-password-file", "{}/shared/of-a-group", "may not read it"),
    ],
)
def test_unusable_path_is_refused_before_anything_changes(
    host: Host, name: str, value: str, reason: str
) -> None:
    host.create("home/key", 0o644)
    host.create("shared/of-a-group", 0o640, gid=4)
    (host.root / "link").symlink_to("home")
    (host.root / "private").mkdir(0o700)
    before = host.files()
    for function in (systemd.check, systemd.install_and_start):
        with pytest.raises(CommandError, match=f"^--{name}: .*{reason.format(host.root)}"):
            function({name: value.format(host.root)})
    assert (host.files(), host.starts) == (before, 0)


@pytest.mark.medium
def test_unit_can_use_the_paths_of_the_settings(host: Host) -> None:
    key = host.create("keys/archive.key", 0o600)
    os.umask(0o077)
    settings = {
        **_NEW_CLUSTER,
        "data-dir": f"{host.root}/srv/a/data",
        "wal-dir": f"{host.root}/wal",
        "archive-url": f"file://{host.root}/backups/my%20prod",
        "archive-key-file": str(key),
        "audit-log": f"{host.root}/audit/audit.log",
        "log-outputs": f"stderr,/dev/null,{systemd.LOG_DIR}/rusd.log",
    }
    assert systemd.install_and_start(settings)
    writable = ["/srv/a/data", "/wal", "-/audit", "-/backups/my prod"]
    assert host.drop_in("ReadWritePaths") == writable
    assert host.drop_in("RequiresMountsFor") == writable[:2]
    assert host.drop_in("LogsDirectory") == ["rusd"]
    for each in writable:
        assert systemd._user_may("w", host.root / each.lstrip("-/"))
    assert systemd._user_may("r", key)
    assert (key.stat().st_uid, stat.S_IMODE(key.stat().st_mode)) == (0, 0o640)


@pytest.mark.medium
def test_shared_directories_keep_their_owner(host: Host) -> None:
    for name in ("logs", "archive"):
        host.create(f"{name}/other", 0o600).parent.chmod(0o1777)
    before = host.files()
    paths = {"audit-log": f"{host.root}/logs/a.log", "archive-url": f"file://{host.root}/archive"}
    systemd.install_and_start(_NEW_CLUSTER | paths)
    del before[systemd.CONFIG_FILE]
    assert host.files().items() >= before.items()


@pytest.mark.medium
@pytest.mark.parametrize("has_joined", [False, True])
def test_missing_archive_of_an_existing_cluster_is_not_created(
    host: Host, capsys: pytest.CaptureFixture[str], has_joined: bool
) -> None:
    if not has_joined:
        (systemd.DATA_DIR / "member").mkdir(parents=True)
    archive = host.root / "nfs/prod"
    settings = {"archive-url": f"file://{archive}"} | ({} if has_joined else _NEW_CLUSTER)
    systemd.install_and_start(settings)
    assert not archive.exists()
    assert "Mount its volume" in capsys.readouterr().out


@pytest.mark.medium
@pytest.mark.parametrize("state", ["activating", "active"])
def test_repeated_run_rewrites_the_drop_in_and_restarts_only_a_waiting_member(
    host: Host, capsys: pytest.CaptureFixture[str], state: str
) -> None:
    systemd.install_and_start({"data-dir": f"{host.root}/old"})
    assert not systemd.install_and_start({"data-dir": f"{host.root}/old"})
    assert "restart" not in capsys.readouterr().out
    host.state = state
    has_started = systemd.install_and_start({"data-dir": f"{host.root}/new"})
    assert host.drop_in("ReadWritePaths") == ["/new"]
    assert (has_started, host.starts) == ((False, 1) if state == "active" else (True, 2))
    assert ("systemctl restart rusd" in capsys.readouterr().out) != has_started


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("s3://b", "AWS_SECRET_ACCESS_KEY"),
        ("gs://b", "GOOGLE_SERVICE_ACCOUNT_KEY"),
        ("az://b", "AZURE_STORAGE_ACCOUNT_KEY"),
    ],
)
def test_only_the_archives_credentials_reach_the_unit(
    host: Host, monkeypatch: pytest.MonkeyPatch, url: str, name: str
) -> None:
    secret = 'a "b"\n\\n $c `d`\nE="f"'
    with monkeypatch.context() as shell:
        for each in ("AWS_OTHER", "GOOGLE_OTHER", "AZURE_OTHER", name):
            shell.setenv(each, secret)
        systemd.install_and_start({})
        assert not systemd._credentials_file().exists()
        systemd.install_and_start({"archive-url": url})
    # A later command in another shell keeps them.
    systemd.install_and_start({"archive-url": url})
    systemd.install_and_start({})
    file = systemd._credentials_file()
    assert (file.stat().st_uid, stat.S_IMODE(file.stat().st_mode)) == (0, 0o600)
    assert host.drop_in("EnvironmentFile") == ["-/etc/rusd/archive.env", "-/etc/rusd/rusd.env"]
    assert file.read_text().count("_OTHER=") == 1
    # systemd follows the shell's rules for double quotes.
    script = f'. {file}; printf %s "${name}"'
    assert subprocess.check_output(("/bin/sh", "-c", script), text=True) == secret


def test_new_credentials_replace_the_stored_ones_unless_the_operator_has_some(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    systemd.install_and_start(_S3)
    assert "temporary" in capsys.readouterr().out
    monkeypatch.delenv("AWS_SESSION_TOKEN")
    systemd.install_and_start(_S3)
    assert "AWS_SESSION_TOKEN" not in systemd._credentials_file().read_text()
    host.create("etc/rusd/rusd.env", 0o600, "AWS_SECRET_ACCESS_KEY=own\n")
    systemd.install_and_start(_S3)
    assert not systemd._credentials_file().exists()


def test_missing_or_hidden_credentials_are_reported(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    systemd.install_and_start(_S3)
    assert "export AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY" in capsys.readouterr().out
    monkeypatch.setenv("AWS_PROFILE", "prod")
    with pytest.raises(CommandError, match=r"cannot read ~/\.aws"):
        systemd.check(_S3)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(host.create("home/config", 0o644)))
    with pytest.raises(CommandError, match=r"^AWS_CONFIG_FILE: .* hides"):
        systemd.check(_S3)


@pytest.fixture
def slow_start(host: Host, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Returns a file until whose creation `systemctl start` waits."""
    ready = host.root / "ready"
    host.create("bin/systemctl", 0o755, f"#!/bin/sh\nuntil [ -e {ready} ]; do sleep 0.01; done\n")
    monkeypatch.setenv("PATH", f"{host.root}/bin:{os.environ['PATH']}")
    monkeypatch.setattr(systemd, "_POLL_INTERVAL_S", 0.001)
    return ready


@pytest.mark.usefixtures("slow_start")
def test_start_ends_with_the_reason_of_a_wait_for_the_operator(host: Host) -> None:
    host.statuses = repeat(f"{WAITING_FOR_OPERATOR}the archive is unreadable")
    host.journal = [
        json.dumps({"level": "warn", "msg": "noise"}),
        json.dumps({"level": "error", "ts": 1, "msg": "it fails", "error": "no credentials"}),
    ]
    with pytest.raises(CommandError, match="unreadable\n  it fails: no credentials\nIt keeps"):
        _START()


def test_start_shows_each_wait_once_and_outlasts_a_short_one_for_the_operator(
    host: Host, slow_start: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shown = [f"{WAITING_FOR_OPERATOR}an election", "starting: no leader"]

    def statuses() -> Iterator[str]:
        yield from shown * 2 * systemd._POLLS_FOR_OPERATOR
        host.state = "active"
        slow_start.touch()
        yield from repeat("")

    host.statuses = statuses()
    _START()
    assert capsys.readouterr().out.splitlines() == [f"  {each}" for each in shown]


@pytest.mark.usefixtures("slow_start")
def test_start_ends_with_the_errors_of_a_member_that_keeps_failing(host: Host) -> None:
    host.restarts = chain([1000, 0, 1], repeat(2))
    host.journal = ["Error: --name is invalid", "rusd.service: Failed."] * 3
    with pytest.raises(CommandError, match=r"start:\n  Error: --name is invalid\n  rusd[^\n]*\n`"):
        _START()


class CrashError(Exception):
    pass


@pytest.mark.medium
@pytest.mark.parametrize("is_from_0_4", [False, True])
def test_uninstall_can_be_repeated_after_a_crash_at_any_step(
    host: Host, monkeypatch: pytest.MonkeyPatch, is_from_0_4: bool
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setattr(systemd, "_UNMARKED_UNIT_SHA256", hashlib.sha256(b"old").hexdigest())
    systemd.PKI_DIR.mkdir(parents=True)
    before = host.files().keys()
    steps_left = 0

    def crashing(function: object) -> object:
        def step(*arguments: object, **options: object) -> object:
            nonlocal steps_left
            if (steps_left := steps_left - 1) < 0:
                raise CrashError
            assert callable(function)
            return function(*arguments, **options)

        return step

    for steps in count():
        systemd.install_and_start(_S3)
        host.create("etc/rusd/archive.env.part", 0o600)
        if is_from_0_4:
            systemd._UNIT_FILE.write_text("old")
        assert len(systemd.installed_files()) == 3
        steps_left = steps
        with monkeypatch.context() as patch, suppress(CrashError):
            patch.setattr(systemd, "_run", crashing(host.run))
            patch.setattr(Path, "unlink", crashing(Path.unlink))
            patch.setattr(Path, "rmdir", crashing(Path.rmdir))
            systemd.uninstall()
        systemd.uninstall()
        assert host.files().keys() == before
        assert (host.state, host.is_enabled, host.is_loaded) == ("inactive", False, False)
        if steps_left >= 0:
            break


@pytest.mark.parametrize("is_edited", [False, True])
def test_operators_files_are_neither_rewritten_nor_removed(host: Host, is_edited: bool) -> None:
    unit = (Path(systemd.__file__).parents[2] / "data/rusd.service").read_text()
    if is_edited:
        systemd.install_and_start({})
        unit = systemd._UNIT_FILE.read_text() + "# edited\n"
    own = {
        "etc/systemd/system/rusd.service": unit,
        "etc/systemd/system/rusd.service.d/override.conf": "[Service]\n",
        "etc/rusd/rusd.env": "HTTPS_PROXY=\n",
    }
    for name, text in own.items():
        host.create(name, 0o644, text)
    systemd.install_and_start({})
    assert systemd.installed_files() == [systemd._DROP_IN_FILE]
    systemd.uninstall()
    assert {name: (host.root / name).read_text() for name in own} == own
    assert (host.state, host.is_enabled, systemd.installed_files()) == ("inactive", False, [])
