"""The image's commands choose the data directory, the listen address and the user."""

import errno
import os
import subprocess
import sys
from contextvars import copy_context
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest

from rusd.cli import container
from rusd.cli.container import expand_aliases
from rusd.cli.container.privileges import become_owner, member_owner
from rusd.cli.container.variables import default_variables, reject_unsupported_variables
from rusd.cli.container.volumes import Volumes, check_persistence, check_volumes
from rusd.config import ConfigError, load
from rusd.config.errors import exit_with_config_error
from rusd.node.error_reporter import advice_fields
from rusd.runtime.ownership import transfer_tree
from rusd.storage.etcd_data import EtcdDataError
from tests.support.backup.files import put_record, restore_snapshot, write_snapshot

_BITNAMI = {"ALLOW_NONE_AUTHENTICATION": "yes"}
_ENTRY_POINT = """
from pathlib import Path
from rusd.cli.container import main
from rusd.cli.container.volumes import Volumes
Volumes.mounted = lambda: Volumes(frozenset([Path({root!r}, {mounted!r})]), Path({root!r}))
main()
"""


@pytest.fixture(autouse=True)
def _image_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "var/lib/etcd").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "var/lib/etcd")


def _volumes(root: Path, *mounted: str) -> Volumes:
    return Volumes(frozenset(root / each for each in ("var/lib/rusd", *mounted)), root)


def _restore_in_image(
    root: Path, mounted: str, flags: str, environ: dict[str, str]
) -> subprocess.CompletedProcess[str]:
    """Runs the image's `etcdutl snapshot restore`, with one volume and a private snapshot."""
    backup = write_snapshot(root / "backup", dict([put_record(2)]))
    backup.chmod(0o600)
    program = _ENTRY_POINT.format(root=str(root), mounted=mounted)
    restore = ["etcdutl", "snapshot", "restore", os.path.relpath(backup), "--skip-hash-check"]
    command = [sys.executable, "-c", program, *restore, *flags.split()]
    return subprocess.run(
        command, env=os.environ | environ, capture_output=True, text=True, check=False
    )


def _touch(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("rusd", ""),
        ("rusd --name etcd", "--name etcd"),
        ("rusd etcd --name a", "--name a"),
        ("rusd etcd --data-dir=/etcd", "--data-dir=/etcd"),
        ("rusd --data-dir=/var/lib/rusd", "--data-dir=/var/lib/rusd"),
        ("rusd /usr/local/bin/etcd", ""),
        ("rusd rusd doctor", "doctor"),
        ("rusd etcdctl get etcd", "ctl get etcd"),
        ("/usr/local/bin/etcdctl endpoint health", "ctl endpoint health"),
        ("/usr/local/bin/etcdutl snapshot status a", "ctl snapshot status a"),
        ("rusd sh -c etcd", "sh -c etcd"),
        ("/opt/bitnami/scripts/etcd/healthcheck.sh", "healthcheck"),
        ("/opt/bitnami/scripts/etcd/setup.sh", "/opt/bitnami/scripts/etcd/setup.sh"),
    ],
)
def test_program_names_are_aliases(command: str, expected: str) -> None:
    assert expand_aliases(command.split()) == expected.split()


@pytest.mark.parametrize(
    ("mounted", "file", "expected"),
    [
        ((), "", "var/lib/rusd"),
        (("bitnami",), "", "bitnami/etcd/data"),
        (("bitnami/etcd",), "", "bitnami/etcd/data"),
        (("bitnami/etcd/data",), "", "bitnami/etcd/data"),
        (("bitnami/etcd",), "var/lib/rusd/member/FORMAT", "var/lib/rusd"),
        ((), "var/lib/rusd/a.etcd/member/FORMAT", "var/lib/rusd/a.etcd"),
        (("default.etcd",), "default.etcd/member/snap/db", "default.etcd"),
        (("var/lib/etcd",), "", "var/lib/etcd/default.etcd"),
        (("var/lib/etcd",), "var/lib/etcd/other.etcd/member/FORMAT", "var/lib/etcd/default.etcd"),
    ],
)
def test_default_data_dir_is_where_the_data_or_the_volume_is(
    tmp_path: Path, mounted: tuple[str, ...], file: str, expected: str
) -> None:
    if file:
        _touch(tmp_path / file)
    assert _volumes(tmp_path, *mounted).find_data_dir("default") == tmp_path / expected


def test_two_directories_with_data_need_a_choice(tmp_path: Path) -> None:
    _touch(tmp_path / "var/lib/rusd/member/FORMAT")
    _touch(tmp_path / "bitnami/etcd/data/member/snap/db")
    with pytest.raises(ConfigError, match="choose one with ETCD_DATA_DIR"):
        _volumes(tmp_path).find_data_dir("default")


def test_default_data_dir_is_where_a_restore_waits(tmp_path: Path) -> None:
    volumes = _volumes(tmp_path)
    _touch(volumes.rusd / "a.etcd/member.restored/FORMAT")
    assert volumes.find_data_dir("default") == volumes.rusd / "a.etcd"


def test_data_beside_the_volume_needs_a_choice(tmp_path: Path) -> None:
    _touch(data := tmp_path / "var/lib/etcd/default.etcd/member/FORMAT")
    assert Volumes(frozenset(), tmp_path).find_data_dir("default") == data.parents[1]
    with pytest.raises(ConfigError, match=r"would be lost .* move it to .*/var/lib/rusd"):
        _volumes(tmp_path).find_data_dir("default")


@pytest.mark.parametrize(
    ("flags", "environ", "listened"),
    [
        ({}, {}, "http://0.0.0.0:2379"),
        ({}, {"ETCD_ADVERTISE_CLIENT_URLS": "https://etcd:2379"}, "https://0.0.0.0:2379"),
        ({}, {"ETCD_LISTEN_CLIENT_URLS": "http://127.0.0.1:1"}, "http://127.0.0.1:1"),
        ({}, {"ETCD_JOIN": "http://127.0.0.1:1"}, "http://127.0.0.1:2379"),
        ({"name": "a"}, {}, "http://localhost:2379"),
        ({"data-dir": "/etcd"}, {}, "http://localhost:2379"),
    ],
)
def test_member_listens_on_all_addresses_only_without_flags(
    tmp_path: Path, flags: dict[str, str], environ: dict[str, str], listened: str
) -> None:
    variables = environ | default_variables(flags, environ, _volumes(tmp_path))
    config = load([f"--{name}={value}" for name, value in flags.items()], variables)
    assert [str(url) for url in config.listen_client_urls] == [listened]


@pytest.mark.parametrize(
    ("flags", "environ", "host"),
    [
        ({}, {}, "localhost"),
        ({}, {"ETCD_NAME": "a"}, "localhost"),
        ({}, _BITNAMI, "0.0.0.0"),
        ({}, {"ETCD_ROOT_PASSWORD": "secret"}, "0.0.0.0"),
        ({"name": "a"}, _BITNAMI, "0.0.0.0"),
        ({"listen-client-urls": "http://127.0.0.1:1"}, _BITNAMI, "127.0.0.1"),
    ],
)
def test_member_listens_as_in_the_image_that_the_service_was_written_for(
    tmp_path: Path, flags: dict[str, str], environ: dict[str, str], host: str
) -> None:
    variables = environ | default_variables(flags, environ, Volumes(frozenset(), tmp_path))
    config = load([f"--{name}={value}" for name, value in flags.items()], variables)
    assert [url.host for url in config.listen_client_urls] == [host]
    assert config.advertise_client_urls[0].host in ("localhost", "127.0.0.1")


def test_empty_root_password_must_be_allowed(tmp_path: Path) -> None:
    empty = {"ETCD_ROOT_PASSWORD": ""}
    with pytest.raises(ConfigError, match="requires a root password"):
        load([], empty | default_variables({}, empty, _volumes(tmp_path)))
    allowed = empty | _BITNAMI
    load([], allowed | default_variables({}, allowed, _volumes(tmp_path)))


def test_bitnami_configuration_file_is_used_without_flags(tmp_path: Path) -> None:
    volumes = _volumes(tmp_path)
    _touch(file := tmp_path / "opt/bitnami/etcd/conf/etcd.yaml")
    assert default_variables({}, _BITNAMI, volumes) == {"ETCD_CONFIG_FILE": str(file)}
    assert "ETCD_CONFIG_FILE" not in default_variables({"name": "a"}, _BITNAMI, volumes)
    with pytest.raises(ConfigError, match="move it into that file"):
        default_variables({}, {"ETCD_INITIAL_CLUSTER": "a=http://a:2380"}, volumes)


@pytest.mark.parametrize(
    ("name", "harmless"),
    [
        ("ETCD_CFG_CLIENT_CERT_AUTH", {"ETCD_CFG_NAME": ""}),
        ("ETCD_CLIENT_CERT_AUTH_FILE", {"ETCD_CONFIG_FILE": "a"}),
        ("ETCD_CERT_FILE_FILE", {"ETCD_CERT_FILE": "a"}),
        ("ALLOW_NONE_AUTHENTICATION_FILE", {"ETCD_ROOT_PASSWORD_FILE": "a"}),
        ("ETCD_START_FROM_SNAPSHOT", {"ETCD_START_FROM_SNAPSHOT": "no"}),
        ("ETCD_DISASTER_RECOVERY", {"ETCD_ON_K8S": "yes"}),
    ],
)
def test_variables_of_bitnami_scripts_are_rejected(name: str, harmless: dict[str, str]) -> None:
    reject_unsupported_variables(harmless)
    with pytest.raises(ConfigError, match=f"{name} is not supported"):
        reject_unsupported_variables({name: "True"})


@pytest.mark.parametrize(
    ("flag", "mounted"),
    [
        *product(("data-dir", "wal-dir"), ("data", "opt/bitnami/etcd", "var/lib/rusd")),
        ("data-dir", "bitnami/etcd"),
    ],
)
def test_directory_beside_its_volume_is_rejected(tmp_path: Path, flag: str, mounted: str) -> None:
    def check(*mount_points: str) -> None:
        volumes = Volumes(frozenset(tmp_path / each for each in mount_points), tmp_path)
        check_persistence(flag, Path("data"), volumes)

    check("certificates")
    check(mounted, "var/lib/etcd")
    with pytest.raises(ConfigError, match=f"change it to .*/{mounted}.*--{flag}"):
        check(mounted)


@pytest.mark.skipif(os.getuid() != 0, reason="needs a directory of root")
@pytest.mark.parametrize(("mode", "user"), [(0o777, 1001), (0o775, 1001), (0o755, 0)])
def test_bitnami_user_takes_a_new_volume_that_is_open_to_it(
    tmp_path: Path, mode: int, user: int
) -> None:
    volumes = _volumes(tmp_path)
    tmp_path.chmod(mode)
    assert member_owner(volumes.bitnami, volumes) == (user, 0)
    assert member_owner(tmp_path / "other", volumes) == (0, 0)
    _touch(volumes.bitnami / "member/FORMAT")
    (volumes.bitnami / "member").chmod(mode)
    assert member_owner(volumes.bitnami, volumes) == (0, 0)


@pytest.mark.skipif(os.getuid() != 0, reason="needs a directory of root")
@pytest.mark.parametrize(
    ("mounted", "mode", "data_dir", "user"),
    [
        ("bitnami/etcd", 0o777, "bitnami/etcd/data", 1001),
        ("bitnami/etcd", 0o755, "bitnami/etcd/data", 1001),
        ("bitnami/etcd", 0o700, "bitnami/etcd/data", 0),
        ("data", 0o777, "data", 1001),
        ("data", 0o755, "data", 0),
        ("var/lib/rusd", 0o777, "var/lib/rusd", 0),
    ],
)
def test_service_for_bitnami_is_root_only_on_a_volume_that_needs_it(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mounted: str,
    mode: int,
    data_dir: str,
    user: int,
) -> None:
    monkeypatch.setenv("ALLOW_NONE_AUTHENTICATION", "yes")
    volumes = _volumes(tmp_path, mounted)
    (tmp_path / mounted).mkdir(parents=True)
    (tmp_path / mounted).chmod(mode)
    assert member_owner(tmp_path / data_dir, volumes) == (user, 0)
    _touch(tmp_path / data_dir / "member/FORMAT")
    (tmp_path / data_dir / "member").chmod(0o770)
    assert member_owner(tmp_path / data_dir, volumes) == (user, 0)
    (tmp_path / data_dir / "member").chmod(0o700)  # it has run as root, without Bitnami's variables
    assert member_owner(tmp_path / data_dir, volumes) == (0, 0)
    (tmp_path / data_dir / "emptied").mkdir(0o700)
    assert member_owner(tmp_path / data_dir / "emptied", volumes) == (0, 0)
    os.chown(tmp_path / data_dir / "member", 900, 901)
    owner = (0, 0) if mode == 0o700 else (900, 901)
    assert member_owner(tmp_path / data_dir, volumes) == owner


@pytest.mark.skipif(os.getuid() != 0, reason="needs a directory of root")
@pytest.mark.parametrize(
    ("data_dir", "group", "mode", "user"),
    [
        ("volume/data", 0, 0o700, 0),
        ("volume/data", 0, 0o710, 1001),
        ("volume/data", 5, 0o750, 0),
        ("volume/data", 5, 0o701, 1001),
        ("volume/data", 2000, 0o770, 1001),  # as with Kubernetes' fsGroup
        ("volume", 0, 0o710, 0),  # the member opens this directory to lock it
        ("volume", 0, 0o750, 1001),
    ],
)
def test_member_stays_root_if_the_owner_cannot_reach_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data_dir: str, group: int, mode: int, user: int
) -> None:
    monkeypatch.setattr(os, "getgroups", lambda: [0, 2000])
    _touch(tmp_path / data_dir / "member/FORMAT")
    transfer_tree(tmp_path / data_dir, (1001, 0))
    os.chown(tmp_path / "volume", 0, group)
    (tmp_path / "volume").chmod(mode)
    assert member_owner(tmp_path / data_dir, _volumes(tmp_path, "volume")) == (user, 0)


@pytest.mark.parametrize(
    ("etcd", "data_dir"),
    [
        ("bitnami/etcd/data/member/snap/db", "var/lib/rusd"),
        ("var/lib/rusd/data/member/snap/db", "var/lib/rusd"),
        ("var/lib/rusd/data/member/snap/db", "var/lib/rusd/new/data"),
        ("var/lib/rusd/member/snap/db", "var/lib/rusd/data"),
        ("var/lib/rusd/member/wal/0-0.wal", "var/lib/rusd"),
    ],
)
def test_volume_with_etcd_data_is_not_taken_for_empty(
    tmp_path: Path, etcd: str, data_dir: str
) -> None:
    check_volumes(tmp_path / data_dir, _volumes(tmp_path))
    _touch(tmp_path / etcd)
    with pytest.raises(EtcdDataError, match=r"--standby-of.*docs/migration/with-snapshot\.md"):
        check_volumes(tmp_path / data_dir, _volumes(tmp_path))
    _touch(tmp_path / data_dir / "member" / "FORMAT")  # as after a migration
    check_volumes(tmp_path / data_dir, _volumes(tmp_path))


@pytest.mark.skipif(os.getuid() != 0, reason="only root can switch users")
@pytest.mark.parametrize("owner", [0, 900])
def test_root_becomes_the_owner_of_the_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: int
) -> None:
    os.chown(tmp_path, owner, owner + 1)
    calls: list[object] = []
    monkeypatch.setenv("HOME", "/root")
    monkeypatch.setattr(os, "getgroups", lambda: [0, 2000])
    for name in ("setgroups", "setgid", "setuid"):  # these would change the test process
        monkeypatch.setattr(os, name, calls.append)
    copy_context().run(become_owner, tmp_path / "new" / "data")
    assert calls == ([[2000], 901, 900] if owner else [])


@pytest.fixture
def _no_switch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps `become_owner` from changing the test process."""
    if os.getuid() != 0:
        pytest.skip("only root can switch users")
    monkeypatch.setattr(Volumes, "mounted", lambda: _volumes(tmp_path))
    monkeypatch.setenv("HOME", "/root")
    for name in ("setgroups", "setgid", "setuid"):
        monkeypatch.setattr(os, name, Mock())


@pytest.mark.usefixtures("_no_switch")
def test_bitnami_user_gets_a_new_directory_in_a_volume_of_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ALLOW_NONE_AUTHENTICATION", "yes")
    tmp_path.chmod(0o755)
    copy_context().run(become_owner, tmp_path / "data")
    assert (tmp_path.stat().st_uid, (tmp_path / "data").stat().st_uid) == (0, 1001)


@pytest.mark.usefixtures("_no_switch")
def test_denied_permission_names_the_user_that_the_image_has_switched_to(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    os.chown(tmp_path, 900, 901)
    context = copy_context()
    context.run(become_owner, tmp_path)
    for cause in (PermissionError(), FileNotFoundError()):
        error = ConfigError("--key-file")
        error.__context__ = cause
        with pytest.raises(SystemExit):
            context.run(exit_with_config_error, error)
        for text in (capsys.readouterr().err, str(context.run(advice_fields, cause))):
            assert ("user 900:901" in text) == isinstance(cause, PermissionError)


@pytest.mark.usefixtures("_no_switch")
@pytest.mark.parametrize(
    ("data_dir", "owner", "mode"),
    [("var/lib/rusd", 900, 0o700), ("var/lib/rusd", 0, 0o1777), ("data", 900, 0o1777)],
)
def test_only_a_volume_with_the_images_own_mode_is_made_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data_dir: str, owner: int, mode: int
) -> None:
    (directory := tmp_path / data_dir).mkdir()
    directory.chmod(0o1777)
    os.chown(directory, owner, owner)
    monkeypatch.setattr(os, "getuid", lambda: owner)
    become_owner(directory)
    assert directory.stat().st_mode & 0o7777 == mode


@pytest.mark.parametrize(
    ("command", "switches"),
    [
        ("conflict resolve --data-dir d", True),
        ("ctl defrag --data-dir=d", True),
        ("ctl --data-dir restore def", True),
        ("ctl --data-dir defrag snapshot restore f", False),
        ("snapshot salvage f --data-dir d", False),
        ("archive restore url --data-dir d", False),
        ("statefulset init --data-dir d -- snapshot restore f", False),
    ],
)
def test_only_commands_that_change_existing_data_switch_users(command: str, switches: bool) -> None:
    assert (container._data_dir_option(command.split()) is not None) == switches


@pytest.mark.soak_except("--data-dir .")
@pytest.mark.skipif(os.getuid() != 0, reason="only root can change a file's owner")
@pytest.mark.parametrize("flags", ["", "--data-dir .", "--data-dir a/data --wal-dir b/wal"])
@pytest.mark.medium
def test_root_restores_a_private_snapshot_for_the_owner_of_the_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: str
) -> None:
    (volume := tmp_path / "volume").mkdir()
    os.chown(volume, 900, 901)
    monkeypatch.chdir(volume)
    _restore_in_image(tmp_path, "volume", flags, {}).check_returncode()
    assert {(each.stat().st_uid, each.stat().st_gid) for each in volume.rglob("*")} == {(900, 901)}


@pytest.mark.soak_except("d--environ3-d")
@pytest.mark.parametrize(
    ("mounted", "flags", "environ", "expected"),
    [
        ("var/lib/rusd", "", {}, "var/lib/rusd"),
        ("bitnami/etcd", "", _BITNAMI, "bitnami/etcd/data"),
        ("var/lib/etcd", "", {"ETCD_NAME": "a"}, "var/lib/etcd/a.etcd"),
        ("d", "", {"ETCD_DATA_DIR": "../../../d", "ETCD_LISTEN_CLIENT_URLS": "http://[::]:1"}, "d"),
        ("var/lib/etcd", "--data-dir=a", {"ETCD_DATA_DIR": "unused"}, "var/lib/etcd/a"),
        ("bitnami/etcd", "--data-dir=data", _BITNAMI, "var/lib/etcd/data"),
        ("bitnami/etcd", "", _BITNAMI | {"ETCD_DATA_DIR": "data"}, None),
    ],
)
@pytest.mark.medium
def test_restore_goes_where_the_member_has_its_data_or_fails(
    tmp_path: Path, mounted: str, flags: str, environ: dict[str, str], expected: str | None
) -> None:
    (tmp_path / mounted).mkdir(parents=True, exist_ok=True)
    (tmp_path / mounted).chmod(0o755)
    result = _restore_in_image(tmp_path, mounted, flags, environ)
    restored = [path.parent for path in tmp_path.rglob("member")]
    assert restored == ([tmp_path / expected] if expected else []), result.stderr
    assert (result.returncode == 0) if expected else ("would be lost" in result.stderr)
    assert ("Warning" in result.stderr) == (flags == "--data-dir=data")
    if environ == _BITNAMI and not flags and os.getuid() == 0:
        assert all((each / "member").stat().st_uid == 1001 for each in restored)


def test_member_only_warns_of_a_directory_off_the_volume_that_its_flag_clearly_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Volumes, "mounted", lambda: _volumes(tmp_path, "bitnami/etcd"))
    monkeypatch.setattr(os, "environ", {"ETCD_DATA_DIR": str(tmp_path / "drill")})
    with pytest.raises(ConfigError, match="would be lost"):
        container._prepare_member([])
    monkeypatch.setattr(os, "environ", {})
    with pytest.raises(ConfigError, match="would be lost"):
        container._prepare_member(["--data-dir=relative"])
    _touch(Path("relative/member/FORMAT"))
    for data_dir in (tmp_path / "drill", Path("relative")):
        assert container._prepare_member([f"--data-dir={data_dir}"]) == data_dir.absolute()
        assert "is not on a volume" in capsys.readouterr().err


@pytest.mark.medium
def test_restore_uses_the_directories_of_bitnamis_configuration_file(tmp_path: Path) -> None:
    volumes = _volumes(tmp_path)
    _touch(volumes.bitnami_config)
    volumes.bitnami_config.write_text("{data-dir: data, wal-dir: wal}")
    _restore_in_image(tmp_path, "opt/bitnami/etcd", "", _BITNAMI).check_returncode()
    assert (volumes.bitnami_home / "data/member").is_dir()
    assert list(volumes.bitnami_home.glob("wal/*.log"))


@pytest.mark.skipif(os.getuid() != 0, reason="only root can change a file's owner")
def test_restore_outside_the_image_and_link_targets_keep_their_owner(tmp_path: Path) -> None:
    backup = write_snapshot(tmp_path / "backup", dict([put_record(2)]))
    os.chown(tmp_path, 900, 900)
    restore_snapshot(backup, tmp_path / "data")
    (links := tmp_path / "links").mkdir()
    (links / "file").symlink_to(backup)
    (links / "directory").symlink_to(tmp_path / "data")
    transfer_tree(links, (900, 900))
    assert backup.stat().st_uid == (tmp_path / "data/member").stat().st_uid == 0


def test_transfer_ignores_only_a_missing_capability(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [OSError(errno.EPERM, "no capability"), OSError(errno.EACCES, "denied")]
    monkeypatch.setattr(os, "chown", Mock(side_effect=errors))
    transfer_tree(tmp_path, (900, 900))
    with pytest.raises(OSError, match="denied"):
        transfer_tree(tmp_path, (900, 900))
