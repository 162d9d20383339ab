"""The `endpoint` commands: health, status and hashkv."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import click

from rusd.cli.ctl import fields
from rusd.cli.ctl.adapter import Client
from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import Exit, Failure
from rusd.cli.ctl.flags import INT, Flag, flag, switch
from rusd.cli.ctl.printers import plain
from rusd.cli.ctl.session import Session
from rusd.cli.table import Table, human
from rusd.client.methods import ALARM, HASH_KV, MEMBER_LIST, RANGE, STATUS
from rusd.config.go_literals import format_bool, format_duration, quote
from rusd.pb import rpc_pb2 as rpc

_DENIED = "etcdserver: permission denied"
_MOST_AT_ONCE = 16

T = TypeVar("T")


def cluster_flag() -> Flag:
    """Returns the `--cluster` flag."""
    return switch("cluster", "Use the endpoints of all members in the member list.")


def named_endpoints(session: Session, cluster: bool) -> list[str]:
    """Returns --endpoints or, with `cluster`, the client URLs of all members. Raises `CommandError`
    if the member list is unavailable.
    """
    if not cluster:
        return list(session.settings.endpoints)
    try:
        answer = session.call(MEMBER_LIST, rpc.MemberListRequest(linearizable=True))
    except Failure as error:
        raise Exit(
            f"failed to fetch endpoints from etcd cluster member list: {error.text}"
        ) from None
    return [url for each in answer.members for url in each.clientURLs]


def ask_each(
    session: Session, endpoints: list[str], ask: Callable[[Client], T]
) -> list[T | Failure]:
    """Calls `send` concurrently with a client for each endpoint. Returns the results or errors, in
    order.
    """

    def asked(endpoint: str) -> T | Failure:
        client = session.client.only(endpoint)
        try:
            return ask(client)
        except Failure as error:
            return error
        finally:
            client.close()

    _ = session.client
    if len(endpoints) == 1:
        return [asked(endpoints[0])]
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(_MOST_AT_ONCE) as threads:
        return list(threads.map(asked, endpoints))


@command("health", "", cluster_flag())
def health(session: Session, args: tuple[str, ...], cluster: bool) -> None:  # noqa: ARG001
    """Check that each endpoint can serve a linearizable read and has no alarms."""
    endpoints = named_endpoints(session, cluster)
    table = Table(("Endpoint", "Health", "Took", "Error"))
    rows: list[dict[str, Any]] = []
    for endpoint, found in zip(endpoints, ask_each(session, endpoints, _examined), strict=True):
        assert not isinstance(found, Failure)
        took, error = found
        shown = format_duration(took)
        row = {"endpoint": endpoint, "health": not error, "took": shown}
        rows.append({**row, "error": error} if error else row)
        table.rows.append((endpoint, format_bool(not error), shown, error))
        table.fields += [
            f'"Endpoint" : {quote(endpoint)}',
            f'"Health" : {format_bool(not error)}',
            f'"Took" : {shown}',
            f'"Error" : {error}',
            "",
        ]
    if session.printer.name == "simple":
        for endpoint, _, shown, error in table.rows:
            if error:
                text = f"{endpoint} is unhealthy: failed to commit proposal: {error}"
                click.secho(text, err=True, fg="red")
            else:
                text = f"{endpoint} is healthy: successfully committed proposal: took = {shown}"
                click.secho(text, fg="green")
    else:
        session.printer.endpoints(table, rows)
    if session.printer.name == "table":
        from rusd.cli.ctl.archive_status import cluster_status

        with suppress(Failure):  # etcd has no archive
            if (archive := cluster_status(session)) is not None:
                click.echo(f"archive {archive.summary()}\n", nl=False)
    if any("error" in row for row in rows):
        raise Exit("unhealthy cluster")


def _examined(client: Client) -> tuple[float, str]:
    """Returns the latency of a linearizable read in seconds, and the error or active alarms, if
    any.
    """
    began = time.monotonic()
    try:
        client.call(RANGE, rpc.RangeRequest(key=b"health"))
    except Failure as error:
        if error.text != _DENIED:  # permission denied also proves that there is a quorum
            return time.monotonic() - began, error.text
    took = time.monotonic() - began
    try:
        answer = client.call(ALARM, rpc.AlarmRequest())
    except Failure as error:
        return took, "" if error.text == _DENIED else "Unable to fetch the alarm list"
    names = sorted({rpc.AlarmType.Name(each.alarm) for each in answer.alarms})
    return took, "".join(("Active Alarm(s): ", *(f"{each} " for each in names))) if names else ""


@command("status", "", cluster_flag())
def status(session: Session, args: tuple[str, ...], cluster: bool) -> None:  # noqa: ARG001
    """Show the version, database size, role and Raft indexes of each endpoint."""
    endpoints = named_endpoints(session, cluster)
    table = Table(
        (
            "Endpoint", "ID", "Version", "DB Size", "Is Leader", "Is Learner", "Raft Term",
            "Raft Index", "Raft Applied Index", "Errors",
        )
    )  # fmt: skip
    rows = []
    failed = False
    answers = ask_each(session, endpoints, lambda client: client.call(STATUS, rpc.StatusRequest()))
    for endpoint, answer in zip(endpoints, answers, strict=True):
        if isinstance(answer, Failure):
            failed = True
            text = f"Failed to get the status of endpoint {endpoint} ({answer.text})"
            click.echo(text, err=True)
            continue
        rows.append({"Endpoint": endpoint, "Status": plain(answer)})
        table.rows.append(
            (
                endpoint,
                f"{answer.header.member_id:x}",
                answer.version,
                human(answer.dbSize),
                format_bool(answer.leader == answer.header.member_id),
                format_bool(answer.isLearner),
                str(answer.raftTerm),
                str(answer.raftIndex),
                str(answer.raftAppliedIndex),
                ", ".join(answer.errors),
            )
        )
        table.fields += [
            *fields.header(answer),
            f'"Version" : {quote(answer.version)}',
            f'"DBSize" : {answer.dbSize}',
            f'"Leader" : {answer.leader}',
            f'"IsLearner" : {format_bool(answer.isLearner)}',
            f'"RaftIndex" : {answer.raftIndex}',
            f'"RaftTerm" : {answer.raftTerm}',
            f'"RaftAppliedIndex" : {answer.raftAppliedIndex}',
            f'"Errors" : [{" ".join(answer.errors)}]',
            f'"Endpoint" : {quote(endpoint)}',
            "",
        ]
    session.printer.endpoints(table, rows)
    if failed:
        raise Exit


@command(
    "hashkv",
    "",
    flag("rev", INT, 0, "Last revision to hash; the latest by default."),
    cluster_flag(),
)
def hashkv(session: Session, args: tuple[str, ...], rev: int, cluster: bool) -> None:  # noqa: ARG001
    """Print the hash of the key history of each endpoint."""
    endpoints = named_endpoints(session, cluster)
    table = Table(("Endpoint", "Hash"))
    rows = []
    last: Failure | None = None
    request = rpc.HashKVRequest(revision=rev)
    answers = ask_each(session, endpoints, lambda client: client.call(HASH_KV, request))
    for endpoint, answer in zip(endpoints, answers, strict=True):
        if isinstance(answer, Failure):
            last = answer
            click.echo(f"Failed to get the hash of endpoint {endpoint} ({answer.text})", err=True)
            continue
        rows.append({"Endpoint": endpoint, "HashKV": plain(answer)})
        table.rows.append((endpoint, str(answer.hash)))
        table.fields += [
            *fields.header(answer),
            f'"Endpoint" : {quote(endpoint)}',
            f'"Hash" : {answer.hash}',
            "",
        ]
    session.printer.endpoints(table, rows)
    if last is not None:
        raise last


endpoint = group(
    "endpoint",
    "Show the health, status or hash of each member.",
    *(health, status, hashkv),
    flags=(cluster_flag(),),
)
