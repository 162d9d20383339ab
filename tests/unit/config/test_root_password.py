"""The root password comes from Bitnami's environment variables, or from a flag."""

from pathlib import Path

import pytest

from rusd.config import ConfigError, load


def test_root_password_is_read_and_never_logged(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret\n")
    (tmp_path / "etcd.yaml").write_text("name: a\n")
    for variables in (
        {"ETCD_ROOT_PASSWORD": "secret", "ALLOW_NONE_AUTHENTICATION": "no"},
        {"ETCD_ROOT_PASSWORD": "secret", "ALLOW_NONE_AUTHENTICATION": "yes"},
        {"ETCD_ROOT_PASSWORD_FILE": str(tmp_path / "password"), "ETCD_ROOT_PASSWORD": ""},
    ):
        config = load([], variables)
        assert (config.root_password, config.notices) == ("secret", ())
        assert "secret" not in str(config.values_to_log())
        assert load([f"--config-file={tmp_path}/etcd.yaml"], variables).root_password == "secret"


@pytest.mark.parametrize("value", ["", "yes", "TRUE", "1"])
def test_no_root_password_is_needed_by_default(value: str) -> None:
    assert not load([], {"ALLOW_NONE_AUTHENTICATION": value}).root_password


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"ALLOW_NONE_AUTHENTICATION": "no"}, "requires a root password"),
        ({"ALLOW_NONE_AUTHENTICATION": "yse", "ETCD_ROOT_PASSWORD": ""}, "requires a root"),
        ({"ETCD_ROOT_PASSWORD": "x" * 73}, "1 to 72 bytes"),
        ({"ETCD_ROOT_PASSWORD": "\udcff"}, "must be UTF-8"),
        ({"ETCD_ROOT_PASSWORD_FILE": "/dev/null"}, "1 to 72 bytes"),
        ({"ETCD_ROOT_PASSWORD_FILE": "missing"}, "missing: No such file"),
        ({"ETCD_ROOT_PASSWORD_FILE": "file", "ETCD_ROOT_PASSWORD": "x"}, "set only one"),
    ],
)
def test_unusable_root_password_is_rejected(variables: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load([], variables)
