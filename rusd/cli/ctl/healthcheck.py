"""`rusd healthcheck`: reports a member's health as an exit code, for containers and supervisors."""

import json

import click

from rusd.cli.ctl.base import command, reject_arguments
from rusd.cli.ctl.connectivity import EndpointUnreachableError, http_get
from rusd.cli.ctl.errors import CommandError, bad_arguments_error
from rusd.cli.ctl.flags import LIST, CtlFlag, CtlFlagType, flag, switch
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.cli.ctl.session import CommandSession
from rusd.runtime.redaction import check_no_credentials


@command(
    "healthcheck",
    "",
    # This flag replaces the global --endpoints, so that the command ignores ETCDCTL_ENDPOINTS. That
    # variable may list other members. If one of those were down, the health check would fail, and
    # this healthy container could be restarted.
    CtlFlag(("--endpoint", "--endpoints"), LIST, "http://127.0.0.1:2379", "Client URLs to check."),
    flag("timeout", CtlFlagType("seconds", float), 5.0, "Seconds to wait for a response."),
    switch("allow-learner", "Count a learner as healthy, although it rejects writes."),
)
def healthcheck(
    session: CommandSession,
    args: tuple[str, ...],
    endpoint: tuple[str, ...],
    timeout: float,
    allow_learner: bool,
) -> None:
    """Exit with 0 if the member serves reads and writes, else with 1.

    A machine's context checks that machine's member, and any other context all its endpoints.
    """
    reject_arguments(args)
    if not endpoint:
        raise bad_arguments_error("--endpoint is empty")
    try:
        check_no_credentials(",".join(endpoint))
    except ValueError as error:
        raise bad_arguments_error(str(error)) from None
    if session.settings.context:
        endpoint = session.local_endpoints()
    failures = []
    for each in endpoint:
        try:
            _check(each, session.settings._replace(command_timeout=timeout), allow_learner)
        except CommandError as error:
            failures.append(error.message)
    if failures:
        raise CommandError("; ".join(failures))


def _check(endpoint: str, settings: GlobalFlags, allow_learner: bool) -> None:

    def get(path: str) -> tuple[int, bytes]:
        try:
            return http_get(*settings.client_options().address(endpoint), settings, path)
        except EndpointUnreachableError as error:
            raise CommandError(f"{endpoint} is unhealthy: {error}") from None

    status, body = get("/health")
    try:
        healthy = status == 200 and json.loads(body)["health"] == "true"
    except (ValueError, KeyError, TypeError):
        healthy = False
    if not healthy:
        text = body.decode(errors="replace").strip()
        raise CommandError(f"{endpoint} is unhealthy: status {status}, {text}")
    # As in etcd, /health is true on a learner, so a second check is needed. Only 503 counts as a
    # failure, because servers that lack this check respond with 404.
    if not allow_learner and get("/readyz/non_learner")[0] == 503:
        raise CommandError(
            f"{endpoint} is unhealthy: the member is a learner, and rejects writes and "
            "linearizable reads until it is promoted (--allow-learner accepts that)"
        )
    click.echo(f"{endpoint} is healthy")
