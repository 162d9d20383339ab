"""The rules for every state of the data directory, and the reviews of the chosen action."""

from typing import Final

from rusd.config import Config
from rusd.membership.local import (
    USABLE,
    DataDirState,
)
from rusd.membership.probe import (
    ProbeOutcome,
)
from rusd.membership.rules.actions import (
    Bootstrap,
    CheckBootstrap,
    Probe,
    Refuse,
    Reinspect,
    Resume,
    Retire,
    StartupAction,
    Wait,
)
from rusd.membership.rules.facts import Facts, own_peer_urls
from rusd.pb import membership_pb2 as pb
from rusd.runtime.shell import format_command

NAME_TIMEOUT_S: Final = 30.0
"""How long a starting member waits for a name to resolve, as in etcd."""


def role_mismatch(config: Config, *, is_standby: bool, has_own_data: bool) -> str:
    """Returns why the flags do not fit the cluster's role; empty if they do."""
    if is_standby and "standby" not in config.extensions:
        return (
            "by this member's data, the cluster is a standby or is finishing its promotion, but the"
            " standby extension is off. Add standby to --extensions, and start the member again"
        )
    # Safety: a cluster that has data and was never a standby must not become one through
    # --standby-of, because a standby holds only what it has copied from its source. The same goes
    # for data restored from any backup, because a backup cannot show whether primary and standby
    # swapped roles after it was taken.
    if config.standby_of and has_own_data:
        return (
            "--standby-of: this cluster already has data, its own or from a restore, which was left"
            " unchanged. A standby must start with empty data directories. To run this data as the"
            " primary, make sure that the source is stopped or fenced, and remove --standby-of"
            " (ETCD_STANDBY_OF)"
        )
    return ""


def refuse_other_role(facts: Facts) -> Refuse | None:
    local = facts.local
    config = facts.config
    if local.data_state in USABLE:
        own = local.summary
        id_ = own.member_id if own.own_urls and not own.is_read_replica else 0
    else:
        slots = filter(None, (reply.listed_local_member for reply in facts.running))
        id_ = next((slot.ID for slot in slots if not slot.isReadReplica), 0)
    if config.read_replica and id_:
        return Refuse(
            f"--read-replica: this is member {id_:x}, a voter or an ordinary learner, and a "
            "member's role cannot change. Start it without --read-replica; or run `rusd ctl member "
            f"remove {id_:x}`, move {config.data_dir} away, and start it again"
        )
    problem = role_mismatch(config, is_standby=local.is_standby, has_own_data=local.has_own_data)
    return Refuse(problem) if problem else None


def refuse_if_rejected(facts: Facts) -> Refuse | None:
    rejections = (each for each in facts.replies if each.outcome is ProbeOutcome.REJECTED)
    return next((Refuse(each.error) for each in rejections), None)


def explain_missing_credentials(facts: Facts, action: StartupAction) -> Wait | None:
    """Returns what the operator must do if a peer has rejected this process's credentials, or if it
    has none with which to recognize the side that the operator has chosen.
    """
    if not isinstance(action, Wait):
        return None
    config = facts.config
    replies = facts.replies
    is_unrecognized = facts.local.data_state is DataDirState.SUPERSEDED and not any(
        reply.is_running and reply.is_trusted for reply in replies
    )
    for reply in replies:
        response = reply.rejoin_response
        if (is_unrecognized and reply.is_running) or (
            response and response.code == pb.CREDENTIALS_REQUIRED
        ):
            slot = reply.listed_local_member
            commands = (
                [] if slot is None else [format_command("rusd ctl member remove", f"{slot.ID:x}")]
            )
            if config.read_replica:
                addition = "start it with --join and --join-credentials-file"
            else:
                flags = {"peer-urls": ",".join(own_peer_urls(facts.local, config))}
                commands.append(format_command("rusd ctl member add", config.name, flags=flags))
                addition = "start it again"
            return Wait(
                "this member has lost its key, and authentication is on. Restart it with the "
                "current root password in --root-password-file or ETCD_ROOT_PASSWORD. Or stop it, "
                f"move {config.data_dir} away, "
                f"{''.join(f'run `{each}` as root, ' for each in commands)}and {addition}"
                "; see docs/operations/with-flags.md",
                needs_attention=True,
            )
    return None


def wait_for_names(facts: Facts, action: StartupAction) -> Wait | None:
    """Waits if a failed DNS lookup may have led to the wrong action.

    The name of a dead member may never resolve again. So only a bootstrap, which would serve an
    empty keyspace beside the real cluster, and a retirement wait without a limit.
    """
    failure = next((each.lookup_error for each in facts.replies if each.lookup_error), "")
    if not failure or isinstance(action, (Resume, Wait, Reinspect)):
        return None
    is_final = isinstance(action, (Bootstrap, Retire))
    return Wait(failure) if is_final or facts.elapsed_s < NAME_TIMEOUT_S else None


def confirm_bootstrap(facts: Facts, action: StartupAction) -> StartupAction | None:
    """Safety: an extension, or a peer that has just made contact, may know of existing data."""
    if not isinstance(action, Bootstrap):
        return None
    if all(each.state.cluster_id != action.identity.cluster_id for each in facts.running):
        if facts.bootstrap_objection is None:
            return CheckBootstrap()
        if facts.bootstrap_objection:
            return Wait(facts.bootstrap_objection, needs_attention=True)
    return Probe() if facts.contacts and not facts.has_probed else None
