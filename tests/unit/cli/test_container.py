"""The image's commands choose the data directory, the listen address and the user."""

import os
from pathlib import Path

import pytest

from rusd.cli import container
from rusd.cli.container import Volumes, check_volumes, default_variables, expand_aliases
from rusd.config import ConfigError, load
from rusd.storage.format_version import EtcdDataError


def _volumes(root: Path, *mounted: str) -> Volumes:
    return Volumes(frozenset(root / each for each in ("var/lib/rusd", *mounted)), root)


def _touch(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("rusd", ""),
        ("rusd --name etcd", "--name etcd"),
        ("rusd etcd --name a", "--name a"),
        ("rusd /usr/local/bin/etcd", ""),
        ("rusd rusd doctor", "doctor"),
        ("rusd etcdctl get etcd", "ctl get etcd"),
        ("/usr/local/bin/etcdctl endpoint health", "ctl endpoint health"),
        ("/usr/local/bin/etcdutl snapshot status a", "ctl snapshot status a"),
        ("rusd sh -c etcd", "sh -c etcd"),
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
    ],
)
def test_default_data_dir_is_where_the_data_or_the_volume_is(
    tmp_path: Path, mounted: tuple[str, ...], file: str, expected: str
) -> None:
    if file:
        _touch(tmp_path / file)
    assert _volumes(tmp_path, *mounted).default_data_dir() == tmp_path / expected


def test_two_directories_with_data_need_a_choice(tmp_path: Path) -> None:
    _touch(tmp_path / "var/lib/rusd/member/FORMAT")
    _touch(tmp_path / "bitnami/etcd/data/member/snap/db")
    with pytest.raises(ConfigError, match="choose one with ETCD_DATA_DIR"):
        _volumes(tmp_path).default_data_dir()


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
    container.become_owner(tmp_path / "new" / "data")
    assert calls == ([[2000], 901, 900] if owner else [])
