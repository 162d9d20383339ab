"""A member from `rusd init` for users' tests, with users who log in by certificate."""

import pytest

from rusd.client import AuthError, Client
from rusd.client.contexts import context_names
from rusd.testing import CommandFailedError, NotReadyError, machine

pytestmark = [pytest.mark.medium, pytest.mark.extensions]


@pytest.fixture
def own_contexts(tmp_path, monkeypatch):
    """The directory of the developer's contexts, beside variables that name no test's cluster."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("RUSD_CONTEXT", "production")
    monkeypatch.setenv("ETCDCTL_USER", "developer:secret")
    return tmp_path


@pytest.mark.rusd("--max-txn-ops=7", auth=True, size=3)
def test_user_has_a_certificate_a_context_and_only_its_permissions(
    own_contexts, rusd_machine, rusd_client, monkeypatch
):
    rusd_client.put("other/a", "root's")
    user = rusd_machine.add_user("app@example", "app/", "shared/")
    assert user.context in context_names()
    assert "max-txn-ops: '7'" in (rusd_machine.directory / "rusd.yaml").read_text()
    with Client(context=user.context) as client:
        client.put("app/a", "1")
        client.put("shared/a", "2")
        with pytest.raises(AuthError, match="permission denied"):
            client.get("other/a")

    rusd_machine.restart()
    with user.client() as client:
        assert client.get("app/a").value == b"1"
    admin = rusd_machine.add_user("admin", roles=["root"])
    for name, value in admin.environment.items():
        monkeypatch.setenv(name, value)
    with Client() as client:
        assert client.get("other/a").value == b"root's"

    # The variables choose neither the cluster nor the user of a command.
    monkeypatch.setenv("RUSD_CONTEXT", "production")
    with pytest.raises(CommandFailedError, match="there is no role missing"):
        rusd_machine.add_user("app", roles=["missing"])
    assert not list(own_contexts.iterdir())


def test_refusal_of_init_is_reported():
    with (
        pytest.raises(NotReadyError, match="--auto-tls cannot be used here"),
        machine("--auto-tls"),
    ):
        pass
