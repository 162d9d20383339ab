"""The `downgrade` commands, which etcdctl has had since 3.6."""

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import bad_arguments
from rusd.cli.ctl.session import Session
from rusd.client.methods import DOWNGRADE
from rusd.pb import rpc_pb2 as rpc


def _done(session: Session, request: rpc.DowngradeRequest) -> None:
    answer = session.call(DOWNGRADE, request)
    name = rpc.DowngradeRequest.DowngradeAction.Name(request.action).lower()
    text = f"Downgrade {name} success, cluster version {answer.version}\n"
    session.printer.show(answer, lambda: text)


def _target(args: tuple[str, ...]) -> str:
    if not args:
        raise bad_arguments("TARGET_VERSION not provided")
    if len(args) > 1:
        raise bad_arguments("too many arguments")
    if not args[0]:
        raise bad_arguments("target version not provided")
    return args[0]


@command("validate", "<TARGET_VERSION>")
def validate(session: Session, args: tuple[str, ...]) -> None:
    """Check whether the cluster can be downgraded to a version."""
    request = rpc.DowngradeRequest(action=rpc.DowngradeRequest.VALIDATE, version=_target(args))
    _done(session, request)


@command("enable", "<TARGET_VERSION>")
def enable(session: Session, args: tuple[str, ...]) -> None:
    """Start a downgrade of the cluster version."""
    request = rpc.DowngradeRequest(action=rpc.DowngradeRequest.ENABLE, version=_target(args))
    _done(session, request)


@command("cancel", "")
def cancel(session: Session, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Cancel the downgrade in progress."""
    _done(session, rpc.DowngradeRequest(action=rpc.DowngradeRequest.CANCEL))


downgrade = group(
    "downgrade", "Manage a downgrade of the cluster version.", validate, enable, cancel
)
