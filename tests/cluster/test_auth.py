"""Auth tokens are cluster-wide: every member accepts them immediately, and every member revokes
them.
"""

from contextlib import ExitStack
from pathlib import Path

from rusd.pb import rpc_pb2 as rpc
from tests.compat.client import CompatClient, Metadata
from tests.members import running_cluster, rusd_command, wait_for


def test_token_is_valid_on_every_member_until_the_password_changes(tmp_path: Path) -> None:
    """A member that has not applied the login yet waits for it."""
    with (
        running_cluster(rusd_command(), tmp_path, 3, ("--bcrypt-cost", "4")) as cluster,
        ExitStack() as channels,
    ):
        clients = [
            CompatClient(channels.enter_context(member.channel())) for member in cluster.members
        ]
        for name in ("root", "ann"):
            clients[0].add_user(name)
        assert clients[1].call("AuthEnable", rpc.AuthEnableRequest()).code == "OK"

        def token(number: int, user: str) -> Metadata:
            response, text = clients[number % 3].login(user, user)
            assert text, response
            return (("token", text),)

        def codes(metadata: Metadata) -> set[str]:
            request = rpc.AuthUserGetRequest(name="ann")
            return {client.call("UserGet", request, metadata).code for client in clients}

        for number in range(10):
            ann_token = token(number, "ann")
            assert codes(ann_token) == {"OK"}
        change = rpc.AuthUserChangePasswordRequest(name="ann", password="new")
        assert clients[2].call("UserChangePassword", change, token(0, "root")).code == "OK"
        wait_for(
            lambda: codes(ann_token) == {"UNAUTHENTICATED"}, 60, "all members reject the token"
        )
