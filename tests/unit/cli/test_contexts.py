"""Which cluster and credentials a command and the Python client get from a context."""

import json
from pathlib import Path

import pytest

from rusd.cli.ctl.errors import CommandError, ExitCode
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.cli.ctl.session import CommandSession
from rusd.cli.server import serve
from rusd.client import contexts
from rusd.client.contexts import Context
from rusd.client.options import resolve_options
from rusd.pki.authority import CertificateAuthority
from tests.support.cli_runner import invoke_cli
from tests.support.members import free_ports

PROD = ("p:1",), "root", "secret"
TEST = ("t:1",), "", ""


@pytest.fixture(autouse=True)
def saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    contexts.save_context(Context("prod", ("p:1",), user="root", password="secret"))
    contexts.save_context(Context("test", ("t:1",)))
    contexts.set_current_context("prod")


@pytest.mark.parametrize(
    ("flags", "variables", "expected"),
    [
        ({}, {}, PROD),
        ({"context": "test"}, {"RUSD_CONTEXT": "prod"}, TEST),
        ({"context": "test"}, {"ETCDCTL_ENDPOINTS": "e:1", "ETCDCTL_USER": "e:e"}, TEST),
        ({}, {"RUSD_CONTEXT": "test", "ETCDCTL_USER": "e:e"}, TEST),
        ({"user": "alice"}, {}, (("p:1",), "alice", "")),
        ({"endpoints": ("x:1",)}, {}, (("x:1",), "", "")),
        ({"endpoints": ("p:1",)}, {"RUSD_CONTEXT": "prod"}, (("p:1",), "", "")),
        ({"endpoint": ("x:1",)}, {}, (("127.0.0.1:2379",), "", "")),
        ({"discovery_srv": "x"}, {}, (("127.0.0.1:2379",), "", "")),
        ({}, {"ETCDCTL_ENDPOINTS": "e:1"}, (("e:1",), "", "")),
        ({}, {"ETCDCTL_USER": "e:e"}, (("127.0.0.1:2379",), "e:e", "")),
        ({"context": "prod", "endpoints": ("x:1",)}, {}, "must be among those"),
        ({"context": "prod", "endpoints": ("https://x:1",)}, {}, "must be among those"),
        ({"context": "prod", "endpoints": ("p:1",)}, {}, PROD),
        ({"context": "prod", "discovery_srv": "x"}, {}, "both set"),
        ({}, {"RUSD_CONTEXT": "prod", "ETCDCTL_ENDPOINTS": "e:1"}, "both set"),
        ({"context": ""}, {}, "empty string"),
        ({"context": "prd"}, {}, "the contexts are: prod, test"),
        ({"context": "../prod"}, {}, "not a context's name"),
    ],
)
def test_credentials_go_only_to_their_own_cluster(monkeypatch, flags, variables, expected) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    if isinstance(expected, str):
        with pytest.raises(CommandError, match=expected):
            GlobalFlags.from_command_line(flags).with_context()
    else:
        settings = GlobalFlags.from_command_line(flags).with_context()
        assert (settings.endpoints, settings.user, settings.password) == expected


def test_python_client_uses_a_context_only_if_told_to(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolved(endpoints: str | None = None, **given: str) -> tuple[object, ...]:
        options = resolve_options(endpoints, given)
        return options.endpoints, options.user, options.password

    assert resolved() == (("127.0.0.1:2379",), "", "")
    monkeypatch.setenv("ETCDCTL_USER", "e:e")
    assert resolved(context="test") == TEST
    monkeypatch.setenv("RUSD_CONTEXT", "prod")
    assert resolved() == PROD
    assert resolved("x:1") == (("x:1",), "", "")
    with pytest.raises(ValueError, match="either endpoints or a context"):
        resolved("x:1", context="prod")


def test_suggested_command_names_the_context() -> None:
    advice = GlobalFlags.from_command_line({}).complete_commands("run `rusd ctl alarm disarm`")
    assert "prod" in advice


def run(line: str, stdin: str | None = None) -> str:
    result = invoke_cli(serve, ["context", *line.split()], input=stdin)
    assert not result.exit_code, result.output
    return result.stdout


def test_exported_context_works_without_the_original_files(tmp_path: Path, monkeypatch) -> None:
    issued = CertificateAuthority.create("ca").issue("root")
    cert, key = issued.write(tmp_path, "root")
    run(f"add a.b --endpoints=https://a:1 --cacert={cert} --cert={cert} --key={key} --user=u:p:q")
    file = tmp_path / "exported"
    run(f"export {file} --context=a.b")
    assert file.stat().st_mode & 0o077 == 0
    key.unlink()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "elsewhere"))
    # Windows PowerShell's `>` writes UTF-16.
    file.write_text(file.read_text(), encoding="utf-16")
    run(f"import {file}")
    options = resolve_options(None, {"context": "a.b"})
    assert Path(options.key).read_bytes() == issued.key_pem
    assert Path(options.key).stat().st_mode & 0o077 == 0
    assert (options.user, options.password) == ("u", "p:q")
    assert "exists" in invoke_cli(serve, ["context", "import", str(file)]).stderr
    run("use a.b")
    assert "p:q" not in run("list") + run("list -w json")
    run("remove a.b")
    assert not [each for each in (tmp_path / "elsewhere").rglob("*") if each.is_file()]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"key": "/home/me/own.key"}, "has no private key"),
        ({"name": "../outside"}, "not a context's name"),
        ({"endpoints": ["htps://a:1"]}, "the scheme must be"),
        ({"endpoints": "a:1"}, "must be a list"),
        ({"cacrt": "x"}, "no field 'cacrt'"),
    ],
)
def test_invalid_import_stores_nothing(fields: dict[str, object], error: str) -> None:
    text = json.dumps({"name": "new", "endpoints": ["a:1"], **fields})
    assert error in invoke_cli(serve, ["context", "import", "-"], input=text).stderr
    assert contexts.context_names() == ["prod", "test"]


def test_corrupt_current_context_can_be_removed() -> None:
    contexts.context_path("prod").write_text("{")
    assert "prod.json is not a context" in invoke_cli(serve, ["status"]).stderr
    run("remove prod")
    assert contexts.current_context_name() == ""


@pytest.mark.parametrize(
    "variable", ["RUSD_CONTEXT", "ETCDCTL_ENDPOINTS", "ETCDCTL_USER", "ETCDCTL_CERT"]
)
def test_empty_variable_does_not_select_the_current_context(monkeypatch, variable) -> None:
    def error_of(*words: str) -> str:
        return invoke_cli(serve, ["ctl", "version", *words]).stderr

    monkeypatch.setenv(variable, "")
    assert f"{variable} is empty" in error_of()
    assert error_of("--context=test") == error_of("--endpoints=x:1") == ""
    assert resolve_options("x:1", {}).endpoints == ("x:1",)
    assert resolve_options(None, {"context": "test"}).endpoints == ("t:1",)
    contexts.set_current_context("")
    if variable in ("RUSD_CONTEXT", "ETCDCTL_ENDPOINTS"):
        assert f"{variable} is empty" in error_of()
        with pytest.raises(ValueError, match=f"{variable} is empty"):
            resolve_options(None, {})
    else:
        assert error_of() == ""
        assert resolve_options(None, {}).user == ""


def test_healthcheck_ignores_an_empty_variable_for_the_endpoints(monkeypatch) -> None:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "")
    assert "unexpected argument" in invoke_cli(serve, ["healthcheck", "extra"]).stderr


@pytest.fixture
def with_certificate(tmp_path: Path) -> None:
    cert, key = map(str, CertificateAuthority.create("ca").issue("root").write(tmp_path, "root"))
    contexts.save_context(Context("admin", (f"unixs://{tmp_path}/none",), cert, cert, key))


@pytest.mark.usefixtures("with_certificate")
@pytest.mark.parametrize(
    "flags",
    [
        "--user=shop",
        "--user=shop:",
        "--user=shop --password=",
        "--user=:secret",
        "--user=",
        "--auth-jwt-token=",
    ],
)
def test_incomplete_login_does_not_fall_back_to_the_certificate(flags: str) -> None:
    words = ["ctl", "--context=admin", "--command-timeout=0.1s", *flags.split(), "del", "a"]
    result = invoke_cli(serve, words, input="\n")
    assert result.exit_code == ExitCode.BAD_ARGUMENTS
    assert "empty" in result.stderr


@pytest.mark.usefixtures("with_certificate")
def test_password_without_a_user_does_not_fall_back_to_the_certificate(monkeypatch) -> None:
    def is_rejected(*words: str) -> bool:
        timeouts = "--command-timeout=0.1s", "--dial-timeout=0.1s"
        return "has no user name" in invoke_cli(serve, [*words, *timeouts]).stderr

    admin = contexts.load_context("admin")
    secure = f"--endpoints={admin.endpoints[0]}", f"--cacert={admin.cacert}"
    files = f"--cert={admin.cert}", f"--key={admin.key}"
    delete = "ctl", "del", "a"
    assert is_rejected(*delete, "--context=admin", "--password=secret")
    assert not is_rejected("doctor", "--context=admin", "--password=secret", "--user=shop")
    monkeypatch.setenv("ETCDCTL_PASSWORD", "secret")
    assert is_rejected(*delete, *secure, *files)
    assert is_rejected("context", "add", "new", *secure, *files)
    assert not is_rejected(*delete, *secure)
    assert not is_rejected(*delete, f"--endpoints=http://127.0.0.1:{free_ports(1)[0]}", *files)
    for login in "--user=shop", "--auth-jwt-token=token":
        assert not is_rejected(*delete, *secure, *files, login)


@pytest.mark.usefixtures("with_certificate")
def test_python_client_does_not_fall_back_to_the_certificate_of_its_context() -> None:
    for login in {"user": ""}, {"user": "", "password": ""}, {"token": ""}, {"user": None}:
        with pytest.raises(ValueError, match="is empty"):
            resolve_options(None, {"context": "admin", **login})
    with pytest.raises(ValueError, match="together"):
        resolve_options(None, {"context": "admin", "user": "shop"})
    assert resolve_options(None, {"context": "admin", "user": "", "token": "t"}).token == "t"


@pytest.mark.usefixtures("with_certificate")
def test_endpoints_of_a_context_must_be_verified_by_its_ca() -> None:
    def settings(endpoint: str, **flags: object) -> GlobalFlags:
        given = {"context": "admin", "endpoints": (endpoint,), **flags}
        return GlobalFlags.from_command_line(given).with_context()

    assert settings("https://x:1").cert == settings("x:1").cert != ""
    for endpoint, flags in (
        ("http://x:1", {}),
        ("https://x:1", {"insecure_skip_tls_verify": True}),
        ("https://x:1", {"cacert": "other.crt"}),
    ):
        with pytest.raises(CommandError, match="must be among those"):
            settings(endpoint, **flags)


def test_relative_configuration_directory_is_ignored(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", "relative")
    assert contexts.config_directory() == tmp_path / ".config/rusd"


def test_advice_about_certificates_names_the_context_once() -> None:
    settings = GlobalFlags.from_command_line({"context": "test"})
    advice = "`rusd cert issue shop` or `rusd cert revoke 1f`, then `rusd cert rotate-ca%s`"
    expected = (
        "`rusd cert issue shop --context=test` or `rusd cert revoke 1f --context=test`, then "
        "`rusd cert rotate-ca --context=test`"
    )
    assert settings.complete_commands(advice % "") == expected
    with pytest.raises(CommandError) as raised, CommandSession(settings):
        raise CommandError(advice % " --context=test")
    assert raised.value.message == expected


@pytest.mark.parametrize("name", ["a/b", "rusd-ca"])
def test_name_that_cannot_be_a_file_is_explained(name: str) -> None:
    error = invoke_cli(serve, ["cert", "issue", name]).stderr
    assert "cannot contain a slash or be rusd-ca" in error
