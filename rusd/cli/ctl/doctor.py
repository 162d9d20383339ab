"""`rusd doctor`: queries every endpoint and prints the result of each check."""

import os
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import click

from rusd import COMPILE_REMEDY
from rusd.cli.ctl.adapter import DEADLINE_EXCEEDED_TEXT, CtlClient
from rusd.cli.ctl.base import command, reject_arguments
from rusd.cli.ctl.connectivity import NOT_SERVING_TEXT, health_reason
from rusd.cli.ctl.context_members import context_listing, follow_members
from rusd.cli.ctl.doctor_bundle import Bundle, collect_bundle, collect_local_bundle
from rusd.cli.ctl.errors import (
    CommandError,
    CtlRequestError,
    bad_arguments_error,
    unsupported_format_error,
)
from rusd.cli.ctl.flags import TEXT, flag
from rusd.cli.ctl.global_flags import GlobalFlags, env_variable_name
from rusd.cli.ctl.prefix_quotas import describe_largest_prefix, fetch_quota_findings
from rusd.cli.ctl.printers import encode_go_json
from rusd.cli.ctl.session import CommandSession, connect_client, resolve_credentials
from rusd.cli.ctl.standby import describe_status
from rusd.cli.ctl.views import with_diagnosis
from rusd.client.methods import HASH_KV, STATUS
from rusd.client.standby_methods import MEMBERS_METHOD
from rusd.config.url import is_loopback_host
from rusd.diagnosis.archive_status import (
    describe_recovery_point,
    latest_archive_status,
    recovery_point_age,
)
from rusd.diagnosis.findings import DoctorCheck, Finding, by_urgency, display_name
from rusd.diagnosis.local_report import REQUEST_FILE, RESPONSE_FILE, LocalReport
from rusd.diagnosis.report import CheckOutcome, Diagnosis, diagnose
from rusd.diagnosis.standby_status import is_copy_incomplete, latest_standby_status
from rusd.diagnosis.views import apply_lag, is_view_of, most_complete_view, sees_quorum
from rusd.pb.overview_pb2 import MembersRequest, MembersResponse
from rusd.pb.rpc_pb2 import HashKVRequest, HashKVResponse, Member, StatusRequest
from rusd.runtime.terminal import escape_unprintable

K = TypeVar("K")
T = TypeVar("T")

_CATCH_UP_TIMEOUT_S: Final = 1.0
_POLL_INTERVAL_S: Final = 0.05


@command(
    "doctor",
    "",
    flag(
        "bundle",
        TEXT,
        None,
        "Also write each member's log, settings and metrics to this tar.gz file.",
    ),
    flag(
        "data-dir",
        TEXT,
        None,
        "Query the running member with this data directory, which needs no quorum and no login.",
    ),
)
def doctor(
    session: CommandSession, args: tuple[str, ...], bundle: str | None, data_dir: str | None
) -> None:
    """Diagnose a running cluster and list problems by severity.

    Queries all --endpoints, and shows which checks passed, failed or could not run. The exit status
    is 1 if there is any finding.

    With --data-dir, it queries that member on this machine instead of the endpoints. Use it when
    logins fail for lack of a quorum.

    --bundle collects what a bug report needs from all members, without values or passwords. The
    exit status is then 0 if any member has responded.
    """
    reject_arguments(args)
    if session.printer.name not in ("simple", "json"):
        raise unsupported_format_error(session.printer.name)
    if bundle == "":
        raise bad_arguments_error("--bundle needs a file name")
    if data_dir == "":
        raise bad_arguments_error("--data-dir needs a directory")
    settings = session.settings
    if data_dir is None:
        diagnosis, notes, collected = _examine_endpoints(settings, has_bundle=bool(bundle))
    else:
        report = _request_local_report(Path(data_dir), settings.command_timeout)
        diagnosis, notes, collected = _examine_locally(
            report, Path(data_dir), settings, has_bundle=bool(bundle)
        )
        settings = _for_cluster_of(report.members, settings)
    shown = replace(diagnosis, findings=[_for_user(each, settings) for each in diagnosis.findings])
    shown_notes = list(map(settings.complete_commands, notes))
    if session.printer.name == "json":
        click.echo(_format_json(shown, shown_notes), nl=False)
    else:
        for line in _format_report(shown, shown_notes):
            click.echo(escape_unprintable(line))
    if bundle:
        _write_bundle(collected, Path(bundle), diagnosis, notes)
    elif diagnosis.findings:
        raise CommandError


def _for_user(finding: Finding, settings: GlobalFlags) -> Finding:
    """Returns a finding whose commands reach the cluster that the user has diagnosed."""
    if not finding.id:  # version 0.4.0 has no typed commands
        return finding.with_advice(settings.complete_commands(finding.remedy))
    return finding.with_flags(settings.connection_arguments())


def _for_cluster_of(view: MembersResponse, settings: GlobalFlags) -> GlobalFlags:
    """Returns flags that name the cluster of a member that --data-dir has queried, unless the user
    has named one. The current context and the default endpoint may belong to another cluster.
    """
    voters = [each.member for each in view.members if not each.member.isLearner]
    voters.sort(key=lambda each: view.header.member_id != each.ID)
    urls = [url for each in voters for url in each.clientURLs]
    is_named = settings.on_command_line & {"context", "endpoints", "discovery_srv"} or any(
        os.environ.get(env_variable_name(name)) for name in ("endpoints", "discovery_srv")
    )
    if is_named or not urls:
        return settings
    if settings.context and (name := next(filter(None, map(context_listing, urls)), "")):
        return settings._replace(context=name)
    given = settings.on_command_line | {"endpoints"}
    return settings._replace(context="", endpoints=(urls[0],), on_command_line=given)


def _examine_endpoints(
    settings: GlobalFlags, *, has_bundle: bool
) -> tuple[Diagnosis, list[str], Bundle]:
    """Queries the endpoints, and returns the diagnosis, the notes and the bundle."""
    user, password = resolve_credentials(settings)
    with ExitStack() as stack:
        # Connect without logging in. `_fetch_members` logs in at each endpoint separately, because
        # the endpoints may not belong to the same cluster.
        anonymous = settings._replace(user="", password="")
        template = stack.enter_context(closing(connect_client(anonymous)))

        def client_of(endpoint: str) -> CtlClient:
            return stack.enter_context(closing(template.for_endpoint(endpoint, retry=False)))

        clients = {endpoint: client_of(endpoint) for endpoint in settings.endpoints}
        fetch_members = partial(_fetch_members, user=user, password=password)
        responses = _call_each(clients, fetch_members)
        responses |= _add_health_reasons(responses, clients)
        views = {name: each for name, each in responses.items() if not isinstance(each, str)}
        # The endpoints may be cut off from a quorum that serves other clients.
        if has_bundle or not any(map(sees_quorum, views.values())):
            unseen = _unseen_members(views, settings)
            clients |= {url: client_of(url) for url in unseen}
            found = _call_each({url: clients[url] for url in unseen}, fetch_members)
            for url, view in found.items():
                if not isinstance(view, str) and is_view_of(view, unseen[url]):
                    responses[url] = views[url] = view
        if settings.context and (serving := [x for x in views if sees_quorum(views[x])]):
            former = follow_members(settings.context, clients[serving[0]])
            # Nothing has to respond at the address of a member that was removed or has moved.
            if "endpoints" not in settings.on_command_line:
                responses = {x: responses[x] for x in responses if x in views or x not in former}
        hashes = _fetch_hashes(views, clients, settings) if views else {}
        responding = [clients[endpoint] for endpoint in views]
        diagnosis = diagnose(responses, hashes)
        diagnosis, notes = _add_prefix_usage(diagnosis, responding)
        collected = collect_bundle(responses, clients) if has_bundle else Bundle()
    notes += list(_informational_notes(most_complete_view(list(views.values())))) if views else []
    return diagnosis, notes, collected


def _add_health_reasons(
    responses: Mapping[str, MembersResponse | str], clients: Mapping[str, CtlClient]
) -> dict[str, str]:
    """Returns the errors among `responses` that their member's `/health` explains, with that."""

    def ask(client: CtlClient) -> str:
        settings = client.settings
        return health_reason(*settings.client_options().address(settings.endpoints[0]), settings)

    unexplained = {
        endpoint: clients[endpoint]
        for endpoint, each in responses.items()
        if isinstance(each, str) and NOT_SERVING_TEXT not in each
    }
    return {
        endpoint: f"{responses[endpoint]}; {NOT_SERVING_TEXT}: {reason}"
        for endpoint, reason in _call_each(unexplained, ask).items()
        if reason
    }


def _examine_locally(
    report: LocalReport, data_dir: Path, settings: GlobalFlags, *, has_bundle: bool
) -> tuple[Diagnosis, list[str], Bundle]:
    """Like `_examine_endpoints`, for the report of the member that runs on `data_dir`."""
    view = with_diagnosis(report.members)
    reason = "--data-dir does not check it"
    hashes = {each.member.ID: reason for each in view.members if len(view.members) > 1}
    diagnosis = diagnose({str(data_dir): view}, hashes)
    unchecked = {
        DoctorCheck.ENDPOINTS: reason,
        DoctorCheck.QUOTA: "--data-dir does not check the prefix quotas",
    }
    diagnosis = replace(diagnosis, incomplete={**unchecked, **diagnosis.incomplete})
    bundle = collect_local_bundle(report, settings) if has_bundle else Bundle()
    return diagnosis, list(_informational_notes(view)), bundle


def _request_local_report(data_dir: Path, timeout_s: float) -> LocalReport:
    request = data_dir / REQUEST_FILE
    response = data_dir / RESPONSE_FILE
    deadline = time.monotonic() + timeout_s
    try:
        try:
            response.unlink(missing_ok=True)
            request.touch()
            while time.monotonic() < deadline:
                time.sleep(_POLL_INTERVAL_S)
                with suppress(FileNotFoundError):
                    return LocalReport.read(data_dir)
        finally:
            request.unlink(missing_ok=True)
            response.unlink(missing_ok=True)
    except OSError as error:
        raise CommandError(f"cannot use {data_dir}: {error.strerror}") from None
    raise CommandError(
        f"no member has responded in {data_dir}. Either none runs there, or it has not opened its "
        "data yet: then `rusd doctor --endpoints URL` and its log say what it waits for"
    )


def _write_bundle(bundle: Bundle, path: Path, diagnosis: Diagnosis, notes: list[str]) -> None:
    """Writes the bundle with the report, and prints what it lacks. Raises `CommandError`."""
    text = "".join(f"{escape_unprintable(each)}\n" for each in _format_report(diagnosis, notes))
    bundle.write(path, {"doctor.txt": text, "doctor.json": _format_json(diagnosis, notes)})
    for each in bundle.missing:
        click.echo(f"Missing from the bundle: {each}", err=True)
    if not bundle.files:
        raise CommandError(f"no member responded, so {path} has only this report")
    click.echo(f"Wrote {path}. It has addresses, names and some keys, but no values.", err=True)


def _add_prefix_usage(
    diagnosis: Diagnosis, clients: list[CtlClient]
) -> tuple[Diagnosis, list[str]]:
    """Adds the findings of the prefix quotas, from the first client that serves them. Also returns
    a note on the largest prefix if the database is nearly full.

    The members' reports lack these, because any user may read them.
    """
    is_full = diagnosis.outcome(DoctorCheck.QUOTA) is CheckOutcome.PROBLEM
    for client in clients:
        with suppress(CtlRequestError):
            found = map(Finding.from_proto, fetch_quota_findings(client))
            findings = sorted((*diagnosis.findings, *found), key=by_urgency)
            notes = list(describe_largest_prefix(client)) if is_full else []
            return replace(diagnosis, findings=findings), notes
    reason = "listing the prefix quotas needs the root role and a serving member"
    return replace(diagnosis, incomplete={DoctorCheck.QUOTA: reason, **diagnosis.incomplete}), []


def _call_each(clients: Mapping[K, CtlClient], call: Callable[[CtlClient], T]) -> dict[K, T | str]:
    """Calls all clients concurrently. Returns each result, or the text of its error."""

    def attempt(client: CtlClient) -> T | str:
        try:
            return call(client)
        except CtlRequestError as failure:
            return failure.text

    with ThreadPoolExecutor(max(1, len(clients))) as threads:
        return dict(zip(clients, threads.map(attempt, clients.values()), strict=True))


def _fetch_members(client: CtlClient, user: str, password: str) -> MembersResponse:
    """Authenticates if credentials are given, and returns the member list with each member's status
    report, as one endpoint sees them. Raises `CtlRequestError`.
    """
    if user and password:
        try:
            client.authenticate(user, password)
        except CtlRequestError:
            # Diverged members, and learners that are not read replicas, reject logins even if
            # authentication is disabled. So try without a login, and report the login's error only
            # if that fails too.
            with suppress(CtlRequestError):
                return with_diagnosis(client.call(MEMBERS_METHOD, MembersRequest()))
            raise
    return with_diagnosis(client.call(MEMBERS_METHOD, MembersRequest()))


def _unseen_members(
    views: Mapping[str, MembersResponse], settings: GlobalFlags
) -> dict[str, Member]:
    """Returns, by client URL, the listed members that are not among the endpoints."""
    address_of = settings.client_options().address
    given = {address_of(each) for each in settings.endpoints}
    return {
        url: each.member
        for view in views.values()
        for each in view.members
        for url in each.member.clientURLs[:1]
        if not any(is_view_of(other, each.member) for other in views.values())
        and address_of(url) not in given
        and not reason_to_withhold_login(url, settings)
    }


def reason_to_withhold_login(url: str, settings: GlobalFlags) -> str:
    """Returns why the user's password and token must not be sent to a member's advertised client
    URL, or "" if that is as safe as sending them to the endpoints.
    """
    address_of = settings.client_options().address
    given = [address_of(each) for each in settings.endpoints]
    target, is_secure = address_of(url)
    if is_secure or not (settings.user or settings.auth_jwt_token):
        return ""
    if any(is_endpoint_secure for _, is_endpoint_secure in given):
        return "its client URL has no TLS, so it must be given in --endpoints"
    # The default URL is on localhost, where the user's own machine may run another program.
    if _is_on_this_machine(target) and not any(_is_on_this_machine(each) for each, _ in given):
        return "its client URL is local to its machine, so it must be given in --endpoints"
    return ""


def _is_on_this_machine(target: str) -> bool:
    """Returns whether a gRPC target is on the caller's machine, as the unspecified address is."""
    host = target.rpartition(":")[0].strip("[]")
    return target.startswith("unix:") or is_loopback_host(host) or host in ("", "0.0.0.0", "::")


def _fetch_hashes(
    views: Mapping[str, MembersResponse], clients: Mapping[str, CtlClient], settings: GlobalFlags
) -> dict[int, HashKVResponse | str]:
    """Fetches the HashKV of every voter and every responding read replica at one common revision.
    Returns a map from member ID to the response, or to an error text.

    A member that is not among the endpoints is called at its advertised client URL. The map is
    empty if there is only one member to compare, or if a standby has no complete copy.
    """
    best = most_complete_view(list(views.values()))
    compared = [
        each
        for each in best.members
        if not each.member.isLearner or (each.member.isReadReplica and each.HasField("status"))
    ]
    if len(compared) == 1 or is_copy_incomplete(best):
        return {}
    client_by_member = {
        view.header.member_id: clients[endpoint]
        for endpoint, view in views.items()
        if view.header.cluster_id == best.header.cluster_id
    }
    logged_in = client_by_member[best.header.member_id]
    hashes: dict[int, HashKVResponse | str] = {each.member.ID: "no response" for each in compared}
    with ExitStack() as stack:
        targets = {}
        for each in compared:
            if not (each.HasField("status") and each.member.clientURLs):
                continue
            member = each.member.ID
            url = each.member.clientURLs[0]
            if member in client_by_member:
                targets[member] = client_by_member[member]
            elif reason := reason_to_withhold_login(url, settings):
                hashes[member] = reason
            else:
                client = logged_in.for_endpoint(url, retry=False)
                targets[member] = stack.enter_context(closing(client))
        statuses = _call_each(targets, lambda client: client.call(STATUS, StatusRequest()))
        revision = 0
        for member, status in statuses.items():
            if isinstance(status, str):
                hashes[member] = status
            elif status.header.member_id != member:
                # Another member responded, as happens if the advertised URL is a load balancer or
                # "localhost". Its hash would say nothing about this member.
                hashes[member] = "its client URL leads to another member"
            else:
                revision = max(revision, status.header.revision)
                continue
            del targets[member]
        return hashes | _call_each(targets, lambda client: _fetch_hash(client, revision))


def _fetch_hash(client: CtlClient, revision: int) -> HashKVResponse:
    """Waits briefly for a member to apply `revision`, and returns its hash. Raises
    `CtlRequestError`.
    """
    deadline = time.monotonic() + _CATCH_UP_TIMEOUT_S
    while client.call(STATUS, StatusRequest()).header.revision < revision:
        if time.monotonic() > deadline:
            raise CtlRequestError(f"has not applied revision {revision}")
        time.sleep(_POLL_INTERVAL_S)
    try:
        return client.call(HASH_KV, HashKVRequest(revision=revision))
    except CtlRequestError as failure:
        if failure.text == DEADLINE_EXCEEDED_TEXT:
            raise CtlRequestError("hashing needs a longer --command-timeout") from None
        raise


def _informational_notes(view: MembersResponse) -> Iterator[str]:
    """Yields the informational notes of the doctor report, which do not count as problems: the
    standby status, the age of the newest backup, the read replicas, and the members that run
    uncompiled.
    """
    if (standby := latest_standby_status(view)).state.version:
        yield "; ".join(f"{name.lower()}: {text}" for name, text in describe_status(standby))
    if (archive := latest_archive_status(view)) is not None and not archive.failure:
        yield f"archive {archive.url}: {describe_recovery_point(recovery_point_age(archive))}"
    if replicas := [
        f"{display_name(each.member)} ({apply_lag(view, each)} entries behind)"
        for each in view.members
        if each.member.isReadReplica and each.HasField("status")
    ]:
        yield f"read replicas: {', '.join(replicas)}"
    if names := [display_name(each.member) for each in view.members if each.report.interpreted]:
        yield (
            f"running interpreted, so writes take about twice the CPU: {', '.join(names)}. "
            f"To compile rusd, {COMPILE_REMEDY}"
        )


def _format_json(diagnosis: Diagnosis, notes: list[str]) -> str:
    checks = [
        {
            "id": each,
            "status": diagnosis.outcome(each),
            "reason": diagnosis.incomplete.get(each, ""),
        }
        for each in DoctorCheck
    ]
    findings = [asdict(each) for each in diagnosis.findings]
    return encode_go_json({"checks": checks, "findings": findings, "notes": notes})


def _format_report(diagnosis: Diagnosis, notes: list[str]) -> Iterator[str]:
    """Yields the lines of the plain-text doctor report: each check's outcome, the problems found,
    the notes and a summary.
    """
    width = max(map(len, DoctorCheck))
    for check in DoctorCheck:
        outcome = diagnosis.outcome(check)
        reason = f" ({diagnosis.incomplete[check]})" if outcome is CheckOutcome.UNKNOWN else ""
        yield f"{check:{width}}  {outcome}{reason}"
    yield ""
    # A problem that several members share is printed once.
    problems: dict[Finding, list[str]] = {}
    for each in diagnosis.findings:
        problems.setdefault(replace(each, member="", subject=""), []).append(each.member)
    for each, members in problems.items():
        names = ", ".join(sorted(set(members) - {""}))
        subject = f"{names}: " if names else ""
        yield f"{each.severity.upper()} [{each.check}] {subject}{each.message}."
        yield f"  {each.remedy}."
        yield ""
    for note in notes:
        yield f"Note: {note}."
        yield ""
    total = len(DoctorCheck)
    skipped = sum(diagnosis.outcome(each) is CheckOutcome.UNKNOWN for each in DoctorCheck)
    counts = f"{total} checks, {skipped} unknown" if skipped else f"{total} checks"
    if problems:
        yield f"{len(problems)} problem{'s' if len(problems) > 1 else ''} found ({counts})."
    elif skipped:
        yield f"Incomplete: {total - skipped} checks passed, {skipped} could not run."
    else:
        yield f"No problems found ({counts})."
