"""The `alarm`, `defrag` and `move-leader` commands."""

import os
from contextlib import ExitStack
from pathlib import Path

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.endpoint import call_each_endpoint, cluster_flag, target_endpoints
from rusd.cli.ctl.errors import CommandError, CtlRequestError, bad_arguments_error
from rusd.cli.ctl.flags import TEXT, flag
from rusd.cli.ctl.member import UNKNOWN_NAME_HINT, find_member_id
from rusd.cli.ctl.session import CommandSession
from rusd.cli.table import format_size
from rusd.client.methods import ALARM, DEFRAGMENT, MOVE_LEADER, STATUS
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.files import is_directory
from rusd.runtime.syscalls import private_files


def _format_alarms(response: rpc.AlarmResponse) -> str:
    return "".join(
        f"memberID:{each.memberID} alarm:{rpc.AlarmType.Name(each.alarm)} \n"
        for each in response.alarms
    )


@command("list", "")
def list_alarms(session: CommandSession, args: tuple[str, ...]) -> None:
    """List the active alarms."""
    if args:
        raise bad_arguments_error("alarm list command accepts no arguments")
    response = session.call(ALARM, rpc.AlarmRequest())
    session.printer.print_response(response, lambda: _format_alarms(response))


@command("disarm", "")
def disarm(session: CommandSession, args: tuple[str, ...]) -> None:
    """Clear all active alarms."""
    if args:
        raise bad_arguments_error("alarm disarm command accepts no arguments")
    active = session.call(ALARM, rpc.AlarmRequest())
    response = rpc.AlarmResponse()
    for each in active.alarms:
        cleared = session.call(
            ALARM,
            rpc.AlarmRequest(
                action=rpc.AlarmRequest.DEACTIVATE, memberID=each.memberID, alarm=each.alarm
            ),
        )
        response.alarms.extend(cleared.alarms)
    session.printer.print_response(response, lambda: _format_alarms(response))


alarm = group("alarm", "List or clear alarms.", list_alarms, disarm)


@command(
    "defrag",
    "",
    cluster_flag(),
    flag("data-dir", TEXT, "", "Defragment the data directory of a stopped member instead."),
)
def defrag(session: CommandSession, args: tuple[str, ...], cluster: bool, data_dir: str) -> None:  # noqa: ARG001
    """Defragment members one at a time, to free unused disk space."""
    if data_dir:
        _defragment_directory(Path(data_dir))
        return
    failed = False
    for endpoint in target_endpoints(session, cluster) if cluster else session.local_endpoints():
        (response,) = call_each_endpoint(
            session, [endpoint], lambda client: client.call(DEFRAGMENT, rpc.DefragmentRequest())
        )
        if isinstance(response, CtlRequestError):
            failed = True
            click.echo(f"Failed to defragment etcd member[{endpoint}] ({response.text})", err=True)
        else:
            click.echo(f"Finished defragmenting etcd member[{endpoint}]")
    if failed:
        raise CommandError


@private_files()
def _defragment_directory(data: Path) -> None:
    """Defragments a data directory offline. Raises `CommandError` if it is in use, or not
    rusd's.
    """
    from rusd.storage.datadir import lock_directory
    from rusd.storage.engine import Engine
    from rusd.storage.format_version import ensure_format

    if not is_directory(data / "member"):
        raise CommandError(f"{data} is not the data directory of a member")
    try:
        with ExitStack() as stack:
            stack.callback(os.close, lock_directory(data))
            ensure_format(data)
            engine = Engine(data / "member")
            try:
                before = engine.disk_size()
                engine.compact()
                after = engine.disk_size()
            finally:
                engine.close()
    except OSError as error:
        raise CommandError(str(error)) from None
    click.echo(
        f"Finished defragmenting {data}: {format_size(before)} before, {format_size(after)} now"
    )


@command("move-leader", "<name or ID>")
def move_leader(session: CommandSession, args: tuple[str, ...]) -> None:
    """Transfer leadership to another member. The endpoints must include the current leader."""
    if len(args) != 1:
        raise bad_arguments_error("move-leader command needs 1 argument")
    try:
        target = find_member_id(session, args[0])
    except ValueError as error:
        raise bad_arguments_error(f"{error}{UNKNOWN_NAME_HINT}") from None
    endpoints = list(session.settings.endpoints)
    failure = None
    for endpoint in endpoints:
        (status,) = call_each_endpoint(
            session, [endpoint], lambda client: client.call(STATUS, rpc.StatusRequest())
        )
        if isinstance(status, CtlRequestError):
            failure = failure or status
        elif (leader := status.leader) == status.header.member_id:
            break
    else:
        raise failure or bad_arguments_error(f"no leader endpoint given at [{' '.join(endpoints)}]")
    request = rpc.MoveLeaderRequest(targetID=target)
    (moved,) = call_each_endpoint(
        session, [endpoint], lambda client: client.call(MOVE_LEADER, request)
    )
    if isinstance(moved, CtlRequestError):
        raise moved
    session.printer.print_response(
        moved, lambda: f"Leadership transferred from {leader:x} to {target:x}\n"
    )
