"""`rusd leave`, which retires a machine."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Final

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup.machine import Machine
from rusd.cli.setup.methods import CALL_TIMEOUT_S
from rusd.cli.setup.survey import Survey
from rusd.client import methods
from rusd.client.errors import StatusError
from rusd.client.methods import Method, Request, Response
from rusd.client.options import Options
from rusd.config.machine import MACHINE_FILE, retire_machine
from rusd.diagnosis.findings import display_name
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.machine_pb2 import MachineRecord
from rusd.raft.quorum import is_majority

_RETRY_DELAY_S: Final = 0.5
_MAX_TRIES: Final = 20
"""The cluster counts a member only once it has been connected for 5 s, and may elect a leader."""


class _RetryError(Exception):
    """A step has failed for a reason that may pass."""


def leave_cluster(machine: Machine) -> None:
    """Removes the machine's member from the cluster, and keeps it from starting again."""
    with machine.locked():
        settings = machine.stored_settings()
        if machine.record().state != MachineRecord.RETIRED:
            _remove_with_retries(machine, settings)
        machine.supervisor.disable(settings)
        machine.host.before_change(machine.pki.path / MACHINE_FILE)
        retire_machine(machine.pki.path)
    machine.host.echo(
        "This machine is retired, and its member will not start again. Remove it from the "
        f"clients' endpoints.\nIt still has its data, which {machine.suggest('reset')} erases."
    )


def _remove_with_retries(machine: Machine, settings: Mapping[str, str]) -> None:
    reason = ""
    for _ in range(_MAX_TRIES):
        try:
            return _remove(machine, Survey.take(machine, settings))
        except _RetryError as error:
            reason = str(error)
        machine.host.sleep(_RETRY_DELAY_S)
    raise CommandError(f"{reason}. Then repeat this command")


def _remove(machine: Machine, survey: Survey) -> None:
    """Removes the member unless that has happened. Raises CommandError and _RetryError."""
    members = survey.members
    if members is None and not machine.record().others:
        raise _only_member_error(machine)
    if members is None:
        raise _RetryError("the cluster has no quorum, or cannot be reached: start its members")
    if survey.is_copy:
        raise CommandError(
            "this machine's member runs on another machine, of which this one is a copy. Nothing "
            f"was changed. To erase this copy, run {machine.suggest('reset')}"
        )
    if (own := survey.own) is None:
        if survey.is_removed:
            return
        listing = _call(
            machine, members, methods.MEMBER_LIST, rpc.MemberListRequest(linearizable=True)
        )
        # Safety: the member that has replied may only lag behind this one's addition.
        if sorted(x.ID for x in listing.members) != sorted(x.ID for x in members):
            raise _RetryError("the members are changing: wait until `rusd status` is steady")
        return
    others = [each for each in members if own.ID != each.ID]
    voters = [each for each in others if not each.isLearner]
    if not voters:
        _promote_successor(machine, survey, own, [x for x in others if not x.isReadReplica])
    running = [each for each in voters if survey.responds(each)]
    # Safety: the server checks this too, but --strict-reconfig-check can turn that off.
    if not own.isLearner and not is_majority(len(running), of=len(voters)):
        down = " and ".join(display_name(each) for each in voters if each not in running)
        raise _RetryError(
            f"the cluster would lose its quorum, because {down} cannot be reached. Start it or, "
            "if its machine is lost, remove it with `rusd ctl member remove`"
        )
    leader = _call(machine, running, methods.STATUS, rpc.StatusRequest()).leader
    if leader == own.ID:
        _call(machine, [own], methods.MOVE_LEADER, rpc.MoveLeaderRequest(targetID=running[0].ID))
        machine.host.echo(f"Transferred the leadership to {display_name(running[0])}.")
    _call(machine, running, methods.MEMBER_REMOVE, rpc.MemberRemoveRequest(ID=own.ID))
    machine.host.echo(f"Removed {display_name(own)} from the cluster.")


def _promote_successor(
    machine: Machine, survey: Survey, own: rpc.Member, learners: Sequence[rpc.Member]
) -> None:
    """Lets a learner take over from the only voter. Raises _RetryError if it has."""
    if not learners:
        raise _only_member_error(machine)
    successor = next((x for x in learners if x.name and survey.responds(x)), None)
    if successor is None:
        raise _RetryError(
            "this is the only voter, and the cluster would lose its quorum: start "
            f"{display_name(learners[0])}"
        )
    _call(machine, [own], methods.MEMBER_PROMOTE, rpc.MemberPromoteRequest(ID=successor.ID))
    machine.host.echo(f"Promoted {display_name(successor)} to a voter.")
    raise _RetryError("the members are changing: wait until `rusd status` is steady")


def _only_member_error(machine: Machine) -> CommandError:
    return CommandError(
        "this is the cluster's only voter, so the cluster would end. Nothing was changed. To erase "
        f"the cluster with all its data, run {machine.suggest('reset', erase_data=True)}"
    )


def _call(
    machine: Machine,
    members: Sequence[rpc.Member],
    method: Method[Request, Response],
    request: Request,
) -> Response:
    """Calls the first of `members` that accepts a connection, as root. Raises _RetryError."""
    cacert, cert, key = machine.pki.root_credentials()
    reason = "no member has a client URL"
    for url in (url for each in members for url in each.clientURLs[:1]):
        options = Options((url,), cacert=cacert, cert=cert, key=key, dial_timeout=CALL_TIMEOUT_S)
        try:
            with closing(machine.host.connect(options)) as connection:
                body = connection.call(method.path, request.SerializeToString(), CALL_TIMEOUT_S)
            return method.response.FromString(body)
        except (OSError, StatusError) as error:
            reason = f"{url}: {error}"
    raise _RetryError(f"{reason}. Wait until `rusd status` shows a healthy cluster")
