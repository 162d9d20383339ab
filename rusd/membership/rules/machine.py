"""The rules for a machine from `rusd init` or `rusd join` (`rusd.config.machine`)."""

from dataclasses import replace

from rusd.config.url import parse_url
from rusd.membership.local import (
    DataDirState,
    Force,
)
from rusd.membership.rules.actions import Bootstrap, Reclassify, Refuse, Retire, StartupAction, Wait
from rusd.membership.rules.facts import Facts, own_peer_urls
from rusd.membership.rules.slots import (
    has_rejoin_code,
    next_rejoin_action,
    take_slot,
    wait_for_replacement,
)
from rusd.node.identity import bootstrap_identity
from rusd.pb import membership_pb2 as pb
from rusd.pb.machine_pb2 import MachineRecord
from rusd.runtime.shell import format_command


def refuse_unless_in_cluster(facts: Facts) -> Refuse | Retire | None:
    machine = facts.local.machine
    if machine is None or machine.state in (MachineRecord.JOINING, MachineRecord.MEMBER):
        return None
    if machine.state == MachineRecord.RETIRED:
        return Retire()
    return Refuse("this machine has not joined a cluster: run `rusd join` with a token")


def check_data_of_machine(facts: Facts) -> Refuse | Reclassify | None:
    """Safety: foreign or old data in which this member is the only voter would serve at once,
    beside the machine's cluster.
    """
    local = facts.local
    if local.machine is None or local.force is Force.REQUESTED:
        return None
    if local.machine.cluster_id not in (0, local.summary.cluster_id):
        return Refuse(
            f"{facts.config.data_dir} contains the data of another cluster (ID "
            f"{local.summary.cluster_id:x}) than this machine's ({local.machine.cluster_id:x}), "
            "and was left untouched. Move it away, and start the member again. To serve it "
            "instead, run `rusd recover`"
        )
    if not local.predates_machine:
        return None
    error = (
        "this member's data is an old copy, from before the cluster's last change of members (if "
        "all others are lost for good, `rusd recover` lets it serve that data)"
    )
    summary = replace(local.summary, peers=local.machine_peers)
    return Reclassify(replace(local, data_state=DataDirState.STALE, summary=summary, error=error))


def wait_if_machine_has_peers(facts: Facts) -> Wait | None:
    """Safety: data that was restored as a cluster of one would serve beside the other members."""
    local = facts.local
    if local.summary.peers or not local.machine_peers:
        return None
    return Wait(
        f"{facts.config.data_dir} was restored as a cluster of one, but this machine's cluster has "
        "other members. If they still have the cluster's data, move that directory away, and this "
        "member rejoins. To continue with the restored data instead, run `rusd recover`",
        needs_attention=True,
    )


def decide_for_machine(facts: Facts) -> StartupAction | None:
    """Decides for a machine without data. It never adds itself to the cluster, because only a token
    admits a machine. Every peer that passes the TLS handshake belongs to its cluster.
    """
    machine = facts.local.machine
    if machine is None:
        return None
    # Safety: a machine that has been a member would serve an empty keyspace, and reuse revisions.
    if machine.state == MachineRecord.JOINING and not machine.others:
        return Bootstrap(bootstrap_identity(facts.config))
    running = facts.running
    if listing := next((each for each in running if each.listed_local_member is not None), None):
        return take_slot(facts, running, listing)
    if has_rejoin_code(running, pb.NO_SUCH_MEMBER):
        return decide_unlisted_machine(facts, machine)
    if running:
        return next_rejoin_action(facts, running) or wait_for_replacement(facts)
    if machine.state == MachineRecord.JOINING:
        return Wait("cannot join yet: no member of the cluster is reachable")
    others = (
        "and no other member that has some is reachable. Start the others"
        if facts.local.machine_peers
        else "and it was the cluster's only member. If a disk is not mounted, mount it"
    )
    return Wait(
        f"{facts.config.data_dir} has no data, although this machine has been a member, {others}. "
        "If all data is lost, restore a backup with `rusd recover FILE`, or start over with "
        "`rusd reset` and `rusd init`; see docs/operations/machines.md",
        needs_attention=True,
    )


def decide_unlisted_machine(facts: Facts, machine: MachineRecord) -> Retire | Wait:
    """Decides for a machine at whose peer URLs a quorum has confirmed that there is no member."""
    for reply in facts.running:
        # Safety: a machine that has lost its data in the middle of a move was not removed.
        if any(machine.own.ID == each.ID for each in reply.state.members):
            flags = {"peer-urls": ",".join(own_peer_urls(facts.local, facts.config))}
            update = format_command("rusd ctl member update", f"{machine.own.ID:x}", flags=flags)
            return Wait(
                f"the cluster has this machine's member at another address. Unless it runs there, "
                f"run `{update}`",
                needs_attention=True,
            )
        for entry in reply.state.superseded:
            if entry.is_recovery and machine.own.ID == entry.member.ID:
                url = parse_url(entry.peer_urls[0])
                flags = {"address": url.host, "peer-port": str(url.port)}
                return Wait(
                    "the recovered cluster expects this machine at its previous address. Run "
                    f"`{format_command('rusd move', flags=flags)}` or, if that address is gone, "
                    "`rusd reset` and `rusd join`",
                    needs_attention=True,
                )
    return Retire()
