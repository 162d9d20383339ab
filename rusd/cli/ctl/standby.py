"""`rusd standby`: shows a standby's state, and switches the primary between two clusters."""

import sys
from typing import Final

import click

from rusd.cli.ctl.base import command, group, reject_arguments
from rusd.cli.ctl.errors import CommandError, bad_arguments_error
from rusd.cli.ctl.flags import SECONDS, UINT, flag, switch
from rusd.cli.ctl.session import CommandSession
from rusd.client.methods import Method, Request
from rusd.client.standby_methods import ABORT, FOLLOW, MEMBERS_METHOD, PROMOTE, STATUS
from rusd.diagnosis.standby_status import add_other_members
from rusd.pb import standby_pb2 as pb
from rusd.pb.overview_pb2 import MembersRequest
from rusd.runtime.terminal import escape_unprintable
from rusd.runtime.time_format import format_utc_time

_CHECKS_TIMEOUT_S: Final = 900.0
"""The default deadline of a command whose checks hash both databases."""
_LOGIN_ATTEMPTS: Final = 4
"""How often these commands try to log in, for 5 s each by default. A standby checks with its source
before a login, so a login hangs if the source has just frozen. Within 11 s the standby drops that
connection, and serves later logins alone.
"""

_INTERRUPTION_ADVICE: Final = (
    "Promoting. If this command is interrupted or loses its connection, the promotion may continue,"
    " and the source may be fenced. Then run `rusd standby promote` again, or `rusd standby abort`;"
    " `rusd standby status` shows the outcome."
)

_ROLES: Final = {
    pb.PRIMARY: "primary",
    pb.SEEDING: "standby, copying a snapshot",
    pb.INSTALLING: "standby, installing a snapshot",
    pb.FOLLOWING: "standby, following",
    pb.PROMOTING: "standby, being promoted",
    pb.STOPPED: "standby, STOPPED",
}


def describe_status(status: pb.StatusResponse) -> list[tuple[str, str]]:
    """Returns the role, the source, the lag and the verification as pairs of title and text."""
    state = status.state
    verification = status.state.verification
    fenced = "fenced by a CORRUPT alarm; accepts no writes"
    rows = [("Role", fenced if status.is_fenced else _ROLES[state.phase])]
    if state.phase != pb.PRIMARY:
        rows.append(("Source", ",".join(state.remote.endpoints)))
        rows.append(("Connected to", status.endpoint or "none"))
        rows.append(("Lag", f"{status.lag_revisions} revisions, {status.lag_seconds:.1f} s"))
        verified = "not yet"
        if verification.time:
            at = format_utc_time(verification.time)
            scope = "keys and history" if verification.covers_history else "keys"
            verified = f"up to revision {verification.revision} ({scope}), at {at}"
        rows.append(("Verified", verified))
        rows.append(("Writes", "forwarded" if status.forwards_writes else "rejected"))
    return rows


def format_status(status: pb.StatusResponse) -> str:
    """Formats a member's standby status as aligned lines."""
    state = status.state
    seed = status.state.seed
    rows = describe_status(status)
    rows.insert(1, ("Revision", str(status.header.revision)))
    if state.phase == pb.INSTALLING:
        rows.append(("Progress", f"{seed.installed_chunks} of {seed.staged_chunks} chunks"))
    elif status.activity or seed.staged_chunks:
        rows.append(("Progress", status.activity or f"{seed.staged_chunks} chunks are staged"))
    if state.switch_revision:
        rows.append(("Last switchover", f"after revision {state.switch_revision}"))
    if state.reason and state.reason != status.problem:
        rows.append(("Note", state.reason))
    if status.problem:
        rows.append(("Problem", status.problem))
    return "".join(f"{name + ':':17}{escape_unprintable(text)}\n" for name, text in rows)


def _read_status(session: CommandSession) -> pb.StatusResponse:
    session.connect(_LOGIN_ATTEMPTS)
    return session.call(STATUS, pb.StatusRequest())


@command("status", "")
def status(session: CommandSession, args: tuple[str, ...]) -> None:
    """Show the cluster's role, its source, the lag, and up to which revision it is verified.

    Exits with status 1 if any member reports a problem.
    """
    reject_arguments(args)
    response = _read_status(session)
    if response.state.version:
        add_other_members(response, session.call(MEMBERS_METHOD, MembersRequest()))
    session.printer.print_response(
        response, lambda: session.settings.complete_commands(format_status(response))
    )
    if response.problem:
        sys.exit(1)


def _call(
    session: CommandSession, method: Method[Request, pb.PlanResponse], request: Request
) -> pb.PlanResponse:
    # First check with the normal timeout that the member responds. Otherwise an unreachable member
    # would make the command wait for the whole of the long timeout below.
    _read_status(session)
    settings = session.settings
    timeout_s = settings.command_timeout if settings.command_timeout_given else _CHECKS_TIMEOUT_S
    return session.client.call(method, request, timeout_s)


def _print_line(session: CommandSession, line: str, *, err: bool = False) -> None:
    """Prints a line that may have names from either cluster, or suggest a command."""
    click.echo(escape_unprintable(session.settings.complete_commands(line)), err=err)


def _confirm_plan(session: CommandSession, plan: pb.PlanResponse, dry_run: bool, yes: bool) -> bool:
    """Prints a dry run's plan, and returns whether to carry it out."""
    for check in plan.checks:
        _print_line(session, f"OK: {check}")
    for warning in plan.warnings:
        _print_line(session, f"WARNING: {warning}")
    if plan.steps:
        click.echo("Plan:")
    for number, step in enumerate(plan.steps, 1):
        _print_line(session, f"  {number}. {step}")
    if plan.result:
        _print_line(session, plan.result)
    if dry_run or not plan.steps:
        return False
    if not yes and not session.confirm("Proceed?", abort=False):
        raise CommandError("canceled; nothing was changed")
    return True


def _timeout_ms(timeout_s: float) -> int:
    if not 0 <= timeout_s < 1e6:
        raise bad_arguments_error("--timeout must be between 0 and one minute")
    return round(timeout_s * 1000)


@command(
    "promote",
    "",
    switch("force", "Lose the writes that were not copied yet, and fence the source later."),
    flag(
        "bump-revision",
        UINT,
        None,
        "With --force: a fixed amount to add to the revision.",
    ),
    switch("allow-source-clients", "Promote although clients still renew leases on etcd."),
    switch("dry-run", "Run the checks and show the plan, but change nothing."),
    switch("yes", "Do not prompt for confirmation."),
    flag(
        "timeout",
        SECONDS,
        0,
        "How long writes may be held before it is aborted (default: while it makes progress).",
    ),
)
def promote(
    session: CommandSession,
    args: tuple[str, ...],
    force: bool,
    bump_revision: int | None,
    allow_source_clients: bool,
    dry_run: bool,
    yes: bool,
    timeout: float,
) -> None:
    """Make this standby the primary.

    It fences the source and loses nothing. After any failure, run it again, or run `abort`.
    """
    reject_arguments(args)
    if bump_revision is not None and not (force and 0 < bump_revision < 1 << 63):
        raise bad_arguments_error("--bump-revision requires --force, and a value from 1 to 2^60")
    request = pb.PromoteRequest(
        dry_run=True,
        force=force,
        bump_revision=bump_revision,
        allow_source_clients=allow_source_clients,
        timeout_ms=_timeout_ms(timeout),
    )
    click.echo("Running the pre-flight checks...", err=True)
    if _confirm_plan(session, _call(session, PROMOTE, request), dry_run, yes):
        request.dry_run = False
        if not force:
            # Say how to resume or abort an interrupted promotion before starting it. A signal or a
            # lost connection could end this command while the promotion continues.
            _print_line(session, _INTERRUPTION_ADVICE, err=True)
        _print_line(session, _call(session, PROMOTE, request).result)


@command("abort", "")
def abort(session: CommandSession, args: tuple[str, ...]) -> None:
    """Abort a promotion that has not finished. The primary stays the primary.

    After a forced promotion, it ends the attempts to fence the former source.
    """
    reject_arguments(args)
    _print_line(session, _call(session, ABORT, pb.AbortRequest()).result)


@command("follow", "<url>[,<url>...]")
def follow(session: CommandSession, args: tuple[str, ...]) -> None:
    """Point this standby at other URLs, or resume one that has stopped.

    The cluster at the URLs must have the same data at this standby's revision.
    """
    # Reject an empty URL in the list, as after a trailing comma. The standby would take it for
    # localhost.
    if len(args) != 1 or "" in args[0].split(","):
        raise bad_arguments_error("standby follow expects the other cluster's client URLs")
    remote = pb.Remote(endpoints=args[0].split(","))
    _print_line(session, _call(session, FOLLOW, pb.FollowRequest(remote=remote)).result)


standby = group(
    "standby",
    "Monitor a standby cluster, and promote it.",
    status,
    promote,
    abort,
    follow,
)
