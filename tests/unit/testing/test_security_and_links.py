"""`rusd.testing`: TLS, authentication, and links that a test cuts."""

import pytest

from rusd import testing
from rusd.client import AuthError, UnavailableError
from tests.support.members import wait_for

TIMEOUT_S = 60.0
FAILURE_TIMEOUT_S = 0.5
"""The timeout of a call that cannot succeed."""


@pytest.mark.medium
def test_member_with_tls_and_authentication_requires_both() -> None:
    with testing.server(tls=True, auth=True) as member, member.client(timeout=TIMEOUT_S) as db:
        db.put("a", "1")
        with member.client(user="") as anonymous, pytest.raises(AuthError):
            anonymous.get("a", timeout=TIMEOUT_S)
        with member.client(cert="", key="") as uncertified, pytest.raises(UnavailableError):
            uncertified.get("a", timeout=FAILURE_TIMEOUT_S)
        with member.gateway() as gateway:
            assert gateway.call("kv/range", key="YQ==")["count"] == "1"
        member.reset()
        assert db.get("a") is None


@pytest.mark.parametrize(
    "flags", [["--cert-file=a"], ["--client-cert-auth"], ["-peer-cert-file", "a"], ["--auto-tls"]]
)
def test_tls_flags_without_tls_are_rejected(flags: list[str]) -> None:
    with pytest.raises(ValueError, match="tls=True"), testing.server(*flags):
        pass


def test_settings_that_would_have_no_effect_are_rejected(tmp_path) -> None:
    cluster = testing.Cluster(tmp_path)
    with pytest.raises(ValueError, match="tls=True"):
        cluster.client(cacert=__file__)
    with pytest.raises(RuntimeError, match="partitions=True"):
        cluster.isolate(cluster.members[0])
    cluster.close()


def test_link_cuts_off_only_its_own_clients(rusd_shared_server: testing.Member) -> None:
    member = rusd_shared_server
    with member.link() as link, link.client() as linked, member.client() as direct:
        linked.put("a", "1", timeout=TIMEOUT_S)
        link.cut(member)
        with pytest.raises(UnavailableError):
            linked.get("a", timeout=FAILURE_TIMEOUT_S)
        assert direct.get("a", timeout=TIMEOUT_S)
        link.heal()
        assert linked.get("a", timeout=TIMEOUT_S)
        with pytest.raises(ValueError, match="bypass"):
            link.client(auto_sync_interval=1)


@pytest.mark.soak
def test_isolated_leader_is_replaced_and_catches_up_after_healing() -> None:
    with testing.cluster(tls=True, auth=True, partitions=True) as cluster:
        old = cluster.leader()
        with old.client(timeout=TIMEOUT_S) as stale:
            stale.put("before", "")
            cluster.isolate(old)
            new = cluster.leader()
            assert new is not old
            with new.client(timeout=TIMEOUT_S) as db:
                db.put("after", "")
            wait_for(lambda: not old.leader_term(), TIMEOUT_S, "the old leader to step down")
            assert stale.get("after", serializable=True) is None
            cluster.heal()
            assert stale.get("after") is not None
