"""`rusd move`, which gives a machine another address.

The command changes only this machine's files. The restarted member registers its new peer URL
itself (`rusd.membership.machine_recorder`), over the connections that it opens. So a move needs no
access to the old address, and a move back undoes it, even without a quorum.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup.bootstrap import refuse_if_retired
from rusd.cli.setup.machine import Machine, Place, Request
from rusd.cli.setup.survey import Survey
from rusd.config import ConfigError
from rusd.config.url import Url
from rusd.diagnosis.findings import display_name
from rusd.pb.rpc_pb2 import Member
from rusd.runtime.shell import format_command


def move_machine(machine: Machine, request: Request) -> None:
    """Restarts the machine's member at the requested place."""
    with machine.locked():
        refuse_if_retired(machine, machine.record())
        stored = machine.stored_settings()
        old = Place.of(stored)
        new = request.place(old)
        changes = _changed_flags(stored, old, new) | dict(request.flags)
        settings = stored | changes
        before = machine.check_settings(stored)
        after = machine.check_settings(settings)
        survey = Survey.take(machine, stored)
        _check_cluster(machine, survey, settings["initial-advertise-peer-urls"].split(","))
        in_use = (*before.listen_client_urls, *before.listen_peer_urls) if survey.is_running else ()
        machine.host.check_ports(
            _testable(after.listen_client_urls, in_use), _testable(after.listen_peer_urls, in_use)
        )
        text = with_flags(machine.config_file.read_text("utf-8-sig"), changes)
        own = survey.own
        is_registered = own is not None and tuple(own.peerURLs) == survey.own_urls
        if settings == stored and is_registered and survey.is_running:
            machine.host.echo(f"This machine is already at {new.address}.")
            return
        record = machine.record()
        if settings == stored and record.is_moving and survey.is_running and own is None:
            flags = {"peer-urls": ",".join(survey.own_urls)}
            update = format_command("rusd ctl member update", f"{survey.member_id:x}", flags=flags)
            raise CommandError(
                "the member runs at this address, but reaches no quorum that could register it. "
                f"Start the other members. If they have moved too, run `{update}` on one of them"
            )
        if not record.is_moving and _has_address(machine, before.initial_advertise_peer_urls):
            _check_others_stay(survey, survey.members or record.others)
        machine.supervisor.stop(stored)
        record = machine.record()
        record.is_moving = True
        record.own.clientURLs[:] = settings["advertise-client-urls"].split(",")
        machine.write_record(record)
        machine.write_config_text(text.encode())
    url = record.own.clientURLs[0]
    machine.host.echo(f"The member moves to {url}. Change the clients' endpoints to match.")
    if not machine.supervisor.start(settings):
        raise CommandError("something else has started the member meanwhile: repeat this command")


def _check_cluster(machine: Machine, survey: Survey, peer_urls: Sequence[str]) -> None:
    # Safety: a clone would take the place of the member that it was copied from.
    if survey.is_copy:
        raise CommandError(
            "this machine's member runs on another machine, of which this one is a copy. Nothing "
            "was changed. To move the member here, stop it there and copy its files again. To add "
            f"this machine, run {machine.suggest('reset')} and `rusd join`"
        )
    own = survey.own
    for member in survey.members or machine.record().others:
        if member != own and not set(peer_urls).isdisjoint(member.peerURLs):
            raise CommandError(
                f"the member {display_name(member)} has the address {member.peerURLs[0]}, and "
                "nothing was changed. Choose another, or move or remove that member first"
            )


def _check_others_stay(survey: Survey, known: Sequence[Member]) -> None:
    """Fails unless this member and those that respond at their registered URLs are a quorum.

    A silent member may be moving too, and two members that have both moved cannot find each other.
    """
    voters = [each for each in known if not each.isLearner and each != survey.own]
    responding = {each.state.member_id for each in survey.replies}
    silent = [display_name(each) for each in voters if each.ID not in responding]
    # A leader that has just lost its quorum still reports one, so only the responses count.
    if 2 * len(silent) > len(voters):
        raise CommandError(
            f"the cluster has no quorum, and {' and '.join(silent)} cannot be reached. Nothing was "
            "changed. Start the other members, or let their moves finish, and repeat this command"
        )


def _has_address(machine: Machine, urls: Sequence[Url]) -> bool:
    try:
        machine.host.check_ports((), _testable(urls, urls))
    except ConfigError:
        return False
    return True


def _changed_flags(stored: Mapping[str, str], old: Place, new: Place) -> dict[str, str]:
    """Returns the URL flags for the new place. URLs that an operator has added stay."""
    generated = old.flags()
    changes = {}
    for name, urls in new.flags().items():
        further = [
            x for x in stored.get(name, "").split(",") if x not in generated[name].split(",")
        ]
        # A member that listens on all addresses already listens on the new one.
        if name.startswith("listen") and any(
            re.search(r"//(0\.0\.0\.0|\[::\]):", x) for x in further
        ):
            port = new.client_port if name == "listen-client-urls" else new.peer_port
            changes[name] = re.sub(r"(//0\.0\.0\.0|//\[::\]):\d+", rf"\1:{port}", stored[name])
        else:
            changes[name] = ",".join(dict.fromkeys(filter(None, (*urls.split(","), *further))))
    return changes


def _testable(urls: Sequence[Url], in_use: Sequence[Url]) -> list[Url]:
    """Returns `urls`, with any free port in place of one that the running member has."""
    ports = {url.port for url in in_use}
    return [replace(url, port=0) if url.port in ports else url for url in urls]


def with_flags(text: str, flags: Mapping[str, str]) -> str:
    """Returns a configuration with new values for top-level keys. Its comments stay."""
    for name, value in flags.items():
        # A key's value continues on the following lines that are indented or begin a list item.
        entry = rf"""^(["']?){name}\1[ \t]*:.*(?:\n(?:[ \t]+[^\s#]|- ).*)*\n?"""
        line = f"{name}: {json.dumps(value)}\n"
        text, count = re.subn(entry, line.replace("\\", "\\\\"), text, flags=re.M | re.I)
        text = text if count else f"{text.rstrip()}\n{line}"
    return text
