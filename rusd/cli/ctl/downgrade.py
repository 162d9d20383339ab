"""The `downgrade` commands, which etcdctl has had since 3.6."""

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import bad_arguments_error
from rusd.cli.ctl.session import CommandSession
from rusd.client.methods import DOWNGRADE
from rusd.pb import rpc_pb2 as rpc


def _send_downgrade(session: CommandSession, request: rpc.DowngradeRequest) -> None:
    response = session.call(DOWNGRADE, request)
    name = rpc.DowngradeRequest.DowngradeAction.Name(request.action).lower()
    text = f"Downgrade {name} success, cluster version {response.version}\n"
    session.printer.print_response(response, lambda: text)


def _target_version(args: tuple[str, ...]) -> str:
    if not args:
        raise bad_arguments_error("TARGET_VERSION not provided")
    if len(args) > 1:
        raise bad_arguments_error("too many arguments")
    if not args[0]:
        raise bad_arguments_error("target version not provided")
    return args[0]


@command("validate", "<TARGET_VERSION>")
def validate(session: CommandSession, args: tuple[str, ...]) -> None:
    """Check whether the cluster can be downgraded to a version."""
    request = rpc.DowngradeRequest(
        action=rpc.DowngradeRequest.VALIDATE, version=_target_version(args)
    )
    _send_downgrade(session, request)


@command("enable", "<TARGET_VERSION>")
def enable(session: CommandSession, args: tuple[str, ...]) -> None:
    """Start a downgrade of the cluster version."""
    request = rpc.DowngradeRequest(
        action=rpc.DowngradeRequest.ENABLE, version=_target_version(args)
    )
    _send_downgrade(session, request)


@command("cancel", "")
def cancel(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Cancel the downgrade in progress."""
    _send_downgrade(session, rpc.DowngradeRequest(action=rpc.DowngradeRequest.CANCEL))


downgrade = group(
    "downgrade", "Manage a downgrade of the cluster version.", validate, enable, cancel
)
