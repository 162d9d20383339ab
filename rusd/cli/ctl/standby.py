"""`rusd standby`: shows a standby's state, and switches the primary between two clusters."""

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import CommandError, CtlRequestError, bad_arguments_error
from rusd.cli.ctl.flags import SECONDS, TEXT, UINT, flag, switch
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.snapshot import download_snapshot
from rusd.cli.ctl.upgrade import MEMBERS_METHOD
from rusd.client.methods import Method, Request
from rusd.client.standby_methods import ABORT, FAILBACK, FOLLOW, PROMOTE, STATUS
from rusd.maintenance.standby_status import add_other_members
from rusd.pb import standby_pb2 as pb
from rusd.pb.overview_pb2 import MembersRequest
from rusd.statemachine.standby import FAILBACK_PHASES, PRIMARY_PHASES

_CHECKS_TIMEOUT_S: Final = 900.0
"""The default deadline of a command whose checks hash both databases."""
_POLL_INTERVAL_S: Final = 0.2
_PROGRESS_INTERVAL_S: Final = 2.0
_MAX_SILENCE_S: Final = 60.0
"""How long `failback` keeps polling a cluster that does not respond."""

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
    pb.REPLAYING: "primary, replaying into the failback target",
    pb.HANDING_OVER: "primary, handing over to the failback target",
}

_SWITCHOVER_FLAGS: Final = (
    switch("dry-run", "Run the checks and show the plan, but change nothing."),
    switch("yes", "Do not prompt for confirmation."),
    flag(
        "timeout",
        SECONDS,
        0,
        "How long writes may be held before it is aborted (default: while it makes progress, or"
        " 10s for a failback to etcd).",
    ),
)


def describe_status(status: pb.StatusResponse) -> list[tuple[str, str]]:
    """Returns the role, the source, the lag and the verification as pairs of title and text."""
    state = status.state
    verification = status.state.verification
    fenced = "fenced by a CORRUPT alarm; accepts no writes"
    rows = [("Role", fenced if status.is_fenced else _ROLES[state.phase])]
    if state.phase != pb.PRIMARY:
        name = "Target" if state.phase in FAILBACK_PHASES else "Source"
        rows.append((name, ",".join(state.remote.endpoints)))
        rows.append(("Connected to", status.endpoint or "none"))
    if state.phase in FAILBACK_PHASES and status.remote_revision:
        rows.append(("Target's lag", f"{status.lag_revisions} revisions"))
    if state.phase not in PRIMARY_PHASES:
        rows.append(("Lag", f"{status.lag_revisions} revisions, {status.lag_seconds:.1f} s"))
        verified = "not yet"
        if verification.time:
            at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(verification.time))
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
    return "".join(f"{name + ':':17}{text}\n" for name, text in rows)


@command("status", "")
def status(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Show the cluster's role, its source, the lag, and up to which revision it is verified.

    Exits with status 1 if any member reports a problem.
    """
    response = session.call(STATUS, pb.StatusRequest())
    if response.state.version:
        add_other_members(response, session.call(MEMBERS_METHOD, MembersRequest()))
    session.printer.print_response(response, lambda: format_status(response))
    if response.problem:
        sys.exit(1)


def _call(
    session: CommandSession, method: Method[Request, pb.PlanResponse], request: Request
) -> pb.PlanResponse:
    settings = session.settings
    timeout_s = settings.command_timeout if settings.command_timeout_given else _CHECKS_TIMEOUT_S
    return session.client.call(method, request, timeout_s)


def _confirm_plan(plan: pb.PlanResponse, dry_run: bool, yes: bool) -> bool:
    """Prints a dry run's plan, and returns whether to carry it out."""
    for check in plan.checks:
        click.echo(f"OK: {check}")
    for warning in plan.warnings:
        click.echo(f"WARNING: {warning}")
    if plan.steps:
        click.echo("Plan:")
    for number, step in enumerate(plan.steps, 1):
        click.echo(f"  {number}. {step}")
    if plan.result:
        click.echo(plan.result)
    if dry_run or not plan.steps:
        return False
    if not yes and not click.confirm("Proceed?"):
        raise CommandError("canceled; nothing was changed")
    return True


def _timeout_ms(timeout_s: float) -> int:
    if not 0 <= timeout_s < 1e6:
        raise bad_arguments_error("--timeout must be between 0 and one minute")
    return round(timeout_s * 1000)


@command(
    "promote",
    "",
    switch("force", "Do not contact the source, and lose the writes that were not copied yet."),
    flag("bump-revision", UINT, 0, "With --force: amount to add to the revision (default 10^9)."),
    switch("allow-source-clients", "Promote although clients still renew leases on etcd."),
    *_SWITCHOVER_FLAGS,
)
def promote(
    session: CommandSession,
    args: tuple[str, ...],
    force: bool,
    bump_revision: int,
    allow_source_clients: bool,
    dry_run: bool,
    yes: bool,
    timeout: float,
) -> None:
    """Make this standby the primary.

    It fences the source and loses nothing. After any failure, run it again, or run `abort`.
    """
    if args:
        raise bad_arguments_error("standby promote takes no arguments; use --endpoints")
    if (bump_revision and not force) or bump_revision >= 1 << 63:
        raise bad_arguments_error("--bump-revision requires --force, and a value below 2^60")
    request = pb.PromoteRequest(
        dry_run=True,
        force=force,
        bump_revision=bump_revision,
        allow_source_clients=allow_source_clients,
        timeout_ms=_timeout_ms(timeout),
    )
    click.echo("Running the pre-flight checks...", err=True)
    if _confirm_plan(_call(session, PROMOTE, request), dry_run, yes):
        request.dry_run = False
        if not force:
            # Printed first, so that no signal and no lost connection can suppress it.
            click.echo(_INTERRUPTION_ADVICE, err=True)
        click.echo(_call(session, PROMOTE, request).result)


def _endpoints_argument(args: tuple[str, ...], name: str) -> list[str]:
    if len(args) != 1:
        raise bad_arguments_error(f"standby {name} expects the other cluster's client URLs")
    return args[0].split(",")


@command(
    "failback",
    "<url>[,<url>...]",
    flag("save-snapshot", TEXT, "", "For etcd: save the snapshot to restore, and wait for etcd."),
    *_SWITCHOVER_FLAGS,
)
def failback(
    session: CommandSession,
    args: tuple[str, ...],
    save_snapshot: str,
    dry_run: bool,
    yes: bool,
    timeout: float,
) -> None:
    """Make the etcd or rusd cluster at the URLs the primary, and this one its standby.

    A rusd must be this cluster's standby. An etcd must be restored from the snapshot that
    --save-snapshot writes. The members connect to it with their --standby-* flags.
    """
    request = pb.FailbackRequest(
        endpoints=_endpoints_argument(args, "failback"),
        dry_run=True,
        prepare=bool(save_snapshot),
        timeout_ms=_timeout_ms(timeout),
    )
    click.echo("Running the pre-flight checks...", err=True)
    plan = _call(session, FAILBACK, request)
    if _confirm_plan(plan, dry_run, yes):
        request.dry_run = False
        plan = _call(session, FAILBACK, request)
        click.echo(plan.result)
    if plan.is_in_progress and not dry_run:
        if save_snapshot:
            _save_target_snapshot(session, Path(save_snapshot))
        _report_failback(session)


def _current_status(session: CommandSession) -> pb.StatusResponse:
    return session.call(STATUS, pb.StatusRequest(linearizable=True))


def _save_target_snapshot(session: CommandSession, path: Path) -> None:
    """Saves a snapshot from a member that has applied the start of the failback."""
    failure: Exception = CommandError("no endpoint responded")
    for endpoint in session.settings.endpoints:
        client = session.client.for_endpoint(endpoint)
        try:
            client.call(STATUS, pb.StatusRequest(linearizable=True))
            download_snapshot(client, path, None)
        except (CtlRequestError, CommandError) as error:
            failure = error
        else:
            click.echo(
                f"Restore {path} on every member of the target with `etcdutl snapshot restore`,"
                " with its own --name and --initial-advertise-peer-urls, the same"
                " --initial-cluster, a new --initial-cluster-token and no --bump-revision, and"
                " start them."
            )
            return
        finally:
            client.close()
    click.echo("Run this command again, or run `rusd standby abort`.", err=True)
    raise failure


def _report_failback(session: CommandSession) -> None:
    """Shows a failback's progress until it has finished. Raises CommandError if it is aborted."""
    responded_at = reported_at = time.monotonic()
    last_progress = ""
    while time.monotonic() - responded_at < _MAX_SILENCE_S:
        with suppress(CtlRequestError):
            current = _current_status(session)
            responded_at = time.monotonic()
            state = current.state
            if state.phase == pb.PRIMARY:
                raise CommandError(f"{state.reason}. This cluster is still the primary")
            if state.phase not in FAILBACK_PHASES:
                click.echo(
                    f"The target is the primary since revision {state.switch_revision}. This"
                    " cluster is its standby, and forwards writes to it."
                )
                return
            progress = f"The target lacks {current.lag_revisions} revisions."
            if current.problem or not current.remote_revision:
                progress = "Waiting for the target; `rusd standby abort` ends the failback."
            if progress != last_progress and responded_at - reported_at > _PROGRESS_INTERVAL_S:
                click.echo(f"{progress} {current.problem}".strip(), err=True)
                last_progress = progress
                reported_at = responded_at
        time.sleep(_POLL_INTERVAL_S)
    raise CommandError("the cluster does not respond, and the outcome is unknown; see `status`")


@command("abort", "")
def abort(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """Abort a promotion or failback that has not finished. The primary stays the primary."""
    click.echo(_call(session, ABORT, pb.AbortRequest()).result)


@command("follow", "<url>[,<url>...]")
def follow(session: CommandSession, args: tuple[str, ...]) -> None:
    """Point this standby at other URLs, or resume one that has stopped.

    The cluster at the URLs must have the same data at this standby's revision.
    """
    remote = pb.Remote(endpoints=_endpoints_argument(args, "follow"))
    click.echo(_call(session, FOLLOW, pb.FollowRequest(remote=remote)).result)


standby = group(
    "standby",
    "Monitor a standby cluster, promote it, and fail back.",
    status,
    promote,
    failback,
    abort,
    follow,
)
