"""The `endpoint` commands: health, status and hashkv."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import click

from rusd.cli.ctl import fields
from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import CommandError, CtlRequestError, ExitCode
from rusd.cli.ctl.flags import INT, CtlFlag, flag, switch
from rusd.cli.ctl.printers import message_to_dict
from rusd.cli.ctl.session import CommandSession
from rusd.cli.table import TextTable, format_size
from rusd.client.methods import ALARM, HASH_KV, MEMBER_LIST, RANGE, STATUS
from rusd.config.go_literals import format_bool, format_duration, quote
from rusd.pb import rpc_pb2 as rpc

_PERMISSION_DENIED_ERROR = "etcdserver: permission denied"
_MAX_CONCURRENT_ENDPOINTS = 16

T = TypeVar("T")


def cluster_flag() -> CtlFlag:
    """Returns the `--cluster` flag."""
    return switch("cluster", "Use the endpoints of all members in the member list.")


def target_endpoints(session: CommandSession, cluster: bool) -> list[str]:
    """Returns --endpoints or, with `cluster`, the client URLs of all members. Raises `CommandError`
    if the member list is unavailable.
    """
    if not cluster:
        return list(session.settings.endpoints)
    try:
        response = session.call(MEMBER_LIST, rpc.MemberListRequest(linearizable=True))
    except CtlRequestError as error:
        raise CommandError(
            f"failed to fetch endpoints from etcd cluster member list: {error.text}"
        ) from None
    return [url for each in response.members for url in each.clientURLs]


def call_each_endpoint(
    session: CommandSession, endpoints: list[str], send: Callable[[CtlClient], T]
) -> list[T | CtlRequestError]:
    """Calls `send` concurrently with a client for each endpoint. Returns the results or errors, in
    order.
    """

    def call_endpoint(endpoint: str) -> T | CtlRequestError:
        client = session.client.for_endpoint(endpoint)
        try:
            return send(client)
        except CtlRequestError as error:
            return error
        finally:
            client.close()

    _ = session.client
    if len(endpoints) == 1:
        return [call_endpoint(endpoints[0])]
    from concurrent.futures import ThreadPoolExecutor

    threads = ThreadPoolExecutor(_MAX_CONCURRENT_ENDPOINTS)
    try:
        return list(threads.map(call_endpoint, endpoints))
    finally:
        # Do not wait for the threads, or Ctrl-C would hang until a call to a dead member times out.
        threads.shutdown(wait=False)


@command("health", "", cluster_flag())
def health(session: CommandSession, args: tuple[str, ...], cluster: bool) -> None:  # noqa: ARG001
    """Check that each endpoint can serve a linearizable read and has no alarms."""
    endpoints = target_endpoints(session, cluster)
    table = TextTable(("Endpoint", "Health", "Took", "Error"))
    rows: list[dict[str, Any]] = []
    try:
        results = call_each_endpoint(session, endpoints, _check_health)
    except CommandError as failure:
        if failure.exit_code != ExitCode.BAD_CONNECTION:
            raise
        # The login failed, so report every endpoint as unhealthy with the login's error.
        results = [(0.0, failure.message)] * len(endpoints)
    for endpoint, result in zip(endpoints, results, strict=True):
        assert not isinstance(result, CtlRequestError)
        took, error = result
        took_text = format_duration(took) if took else ""
        row = {"endpoint": endpoint, "health": not error, "took": took_text}
        rows.append({**row, "error": error} if error else row)
        table.rows.append((endpoint, format_bool(not error), took_text, error))
        table.field_lines += [
            f'"Endpoint" : {quote(endpoint)}',
            f'"Health" : {format_bool(not error)}',
            f'"Took" : {took_text}',
            f'"Error" : {error}',
            "",
        ]
    if session.printer.name == "simple":
        for endpoint, _, took_text, error in table.rows:
            if error:
                text = f"{endpoint} is unhealthy: failed to commit proposal: {error}"
                click.secho(text, err=True, fg="red")
            else:
                text = f"{endpoint} is healthy: successfully committed proposal: took = {took_text}"
                click.secho(text, fg="green")
    else:
        session.printer.print_endpoints(table, rows)
    if session.printer.name == "table" and any(row["took"] for row in rows):
        from rusd.cli.ctl.archive_status import fetch_archive_status

        # Also show the status of the continuous backup (the archive), if it is available. An etcd
        # server has no such feature and rejects the request, which is not a health problem.
        with suppress(CtlRequestError):
            if (archive := fetch_archive_status(session)) is not None:
                click.echo(f"archive {archive.summary()}\n", nl=False)
    if any("error" in row for row in rows):
        raise CommandError("unhealthy cluster")


def _check_health(client: CtlClient) -> tuple[float, str]:
    """Returns the latency of a linearizable read in seconds, and the error or active alarms, if
    any.
    """
    started_at = time.monotonic()
    try:
        client.call(RANGE, rpc.RangeRequest(key=b"health"))
    except CtlRequestError as error:
        # As in etcdctl, "permission denied" counts as healthy. A member checks the permission of a
        # linearizable read only after a quorum has confirmed the read.
        if error.text != _PERMISSION_DENIED_ERROR:
            return time.monotonic() - started_at, error.text
    took = time.monotonic() - started_at
    try:
        response = client.call(ALARM, rpc.AlarmRequest())
    except CtlRequestError as error:
        return (
            took,
            "" if error.text == _PERMISSION_DENIED_ERROR else "Unable to fetch the alarm list",
        )
    names = sorted({rpc.AlarmType.Name(each.alarm) for each in response.alarms})
    return took, "".join(("Active Alarm(s): ", *(f"{each} " for each in names))) if names else ""


@command("status", "", cluster_flag())
def status(session: CommandSession, args: tuple[str, ...], cluster: bool) -> None:  # noqa: ARG001
    """Show the version, database size, role and Raft indexes of each endpoint."""
    endpoints = target_endpoints(session, cluster)
    table = TextTable(
        (
            "Endpoint", "ID", "Version", "DB Size", "Is Leader", "Is Learner", "Raft Term",
            "Raft Index", "Raft Applied Index", "Errors",
        )
    )  # fmt: skip
    rows = []
    failed = False
    responses = call_each_endpoint(
        session, endpoints, lambda client: client.call(STATUS, rpc.StatusRequest())
    )
    for endpoint, response in zip(endpoints, responses, strict=True):
        if isinstance(response, CtlRequestError):
            failed = True
            text = f"Failed to get the status of endpoint {endpoint} ({response.text})"
            click.echo(text, err=True)
            continue
        rows.append({"Endpoint": endpoint, "Status": message_to_dict(response)})
        table.rows.append(
            (
                endpoint,
                f"{response.header.member_id:x}",
                response.version,
                format_size(response.dbSize),
                format_bool(response.leader == response.header.member_id),
                format_bool(response.isLearner),
                str(response.raftTerm),
                str(response.raftIndex),
                str(response.raftAppliedIndex),
                ", ".join(response.errors),
            )
        )
        table.field_lines += [
            *fields.header_lines(response),
            f'"Version" : {quote(response.version)}',
            f'"DBSize" : {response.dbSize}',
            f'"Leader" : {response.leader}',
            f'"IsLearner" : {format_bool(response.isLearner)}',
            f'"RaftIndex" : {response.raftIndex}',
            f'"RaftAppliedIndex" : {response.raftAppliedIndex}',
            f'"Errors" : [{" ".join(response.errors)}]',
            f'"Endpoint" : {quote(endpoint)}',
            "",
        ]
    session.printer.print_endpoints(table, rows)
    if failed:
        raise CommandError


@command(
    "hashkv",
    "",
    flag("rev", INT, 0, "Last revision to hash; the latest by default."),
    cluster_flag(),
)
def hashkv(session: CommandSession, args: tuple[str, ...], rev: int, cluster: bool) -> None:  # noqa: ARG001
    """Print the hash of the key history of each endpoint."""
    endpoints = target_endpoints(session, cluster)
    table = TextTable(("Endpoint", "Hash"))
    rows = []
    last_error: CtlRequestError | None = None
    request = rpc.HashKVRequest(revision=rev)
    responses = call_each_endpoint(session, endpoints, lambda client: client.call(HASH_KV, request))
    for endpoint, response in zip(endpoints, responses, strict=True):
        if isinstance(response, CtlRequestError):
            last_error = response
            click.echo(f"Failed to get the hash of endpoint {endpoint} ({response.text})", err=True)
            continue
        rows.append({"Endpoint": endpoint, "HashKV": message_to_dict(response)})
        table.rows.append((endpoint, str(response.hash)))
        table.field_lines += [
            *fields.header_lines(response),
            f'"Endpoint" : {quote(endpoint)}',
            f'"Hash" : {response.hash}',
            "",
        ]
    session.printer.print_endpoints(table, rows)
    if last_error is not None:
        raise last_error


endpoint = group(
    "endpoint",
    "Show the health, status or hash of each member.",
    *(health, status, hashkv),
    flags=(cluster_flag(),),
)
