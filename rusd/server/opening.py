"""Opens a member's data directory: reads it, decides how to start, and only then changes it.

    check the settings (`start.py`) -> reserve the ports (`run.py`) -> `plan_start` -> `apply_plan`

A start that waits or is refused therefore changes nothing. Each step of `apply_plan` can be
repeated after a crash.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from rusd.config import Config
from rusd.config.machine import retire_machine
from rusd.membership.discovery import discover_initial_cluster
from rusd.membership.local import (
    UNUSABLE,
    WITHOUT_DATA,
    DataDirState,
    Force,
    LocalState,
    RestartRequest,
    fixed_bump,
    inspect_data_dir,
    read_private_key,
    record_force,
)
from rusd.membership.machine_recorder import record_start
from rusd.membership.resolution import record_restart
from rusd.membership.rules.with_data import force_again_advice
from rusd.membership.startup import StartupHooks, StartupProcedure
from rusd.node.environment import Environment
from rusd.node.errors import RetiredError
from rusd.node.identity import MemberIdentity
from rusd.node.recovery import recover
from rusd.peers.keys import PRIVATE_KEY_BYTES, KeyRing
from rusd.raft.message import InitialState
from rusd.runtime.files import exists
from rusd.runtime.log import Logger
from rusd.server.extension import Extension
from rusd.server.storage import Storage
from rusd.statemachine.lessor import Lessor
from rusd.storage import quarantine
from rusd.storage.datadir import MemberFile, restrict_permissions
from rusd.storage.engine import SMALL_DATABASE_BYTES
from rusd.storage.format_version import set_format
from rusd.storage.restore_staging import discard_interrupted_restore
from rusd.storage.wal import Wal
from rusd.storage.wal_dir import pair_wal, record_wal_directory
from rusd.tls.peer_identity import certificate_rule

if TYPE_CHECKING:
    from rusd.tls.dialer import TlsDialer


@dataclass(frozen=True, slots=True)
class StartPlan:
    """What a start does with the data directory."""

    local: LocalState
    identity: MemberIdentity | None
    """The member to create; None if the member resumes with its data."""
    keys: KeyRing
    environment: Environment
    """The environment, whose peer connections use this member's TLS settings."""


async def plan_start(
    config: Config,
    restart: RestartRequest,
    dial: "TlsDialer | None",
    environment: Environment,
    hooks: StartupHooks,
    extensions: Sequence[Extension],
    log: Logger,
) -> StartPlan:
    """Reads the locked data directory, and waits until the peers' replies allow a start."""
    data_dir = Path(config.data_dir)
    local = inspect_data_dir(config, restart, environment.time(), environment.max_feature_level)
    if local.data_state in WITHOUT_DATA:
        if config.uses_tls and (config.join or config.initial_cluster_state == "existing"):
            # Imported here because a member without TLS does not need this module.
            from rusd.tls.own_certificates import check_joining_certificate

            check_joining_certificate(config)
        if dial and config.discovery_srv and not config.peer_trusted_ca_file:
            # As in etcd, require peer certificates to be valid for the discovery domain. Forged SRV
            # records can name hosts that have valid certificates, but not for that domain. Later
            # starts take the hosts from the data directory, and need no such check.
            dial = dial.with_server_name(config.discovery_srv.removesuffix("."))
        config = await discover_initial_cluster(config, log)
    environment = replace(
        environment,
        create_peer_transport=partial(environment.create_peer_transport, secure=dial),
        call_peer=partial(environment.call_peer, secure=dial, source=config.peer_source_address),
    )
    key = read_private_key(data_dir)
    if key is None and local.data_state is DataDirState.QUARANTINED:
        # The process has died after the quarantine, and its new member ID is reserved for this key.
        keys = map(read_private_key, reversed(quarantine.quarantine_dirs(data_dir)))
        key = next(filter(None, keys), None)
    if key is None and exists(MemberFile.KEY.path(data_dir)):
        log.warn("the member's key is corrupt; making a new one", path=config.data_dir)
    ring = KeyRing(
        key or environment.random_salt(PRIVATE_KEY_BYTES),
        environment.random_salt,
        certificates_identify_members=certificate_rule(config),
    )
    checks = [partial(extension.check_bootstrap, environment) for extension in extensions]
    procedure = StartupProcedure(local, config, environment, hooks, log, ring, checks)
    try:
        identity = await procedure.run()
    except RetiredError:
        retire_machine(Path(config.pki_dir))
        raise
    return StartPlan(procedure.local, identity, ring, environment)


def apply_plan(
    config: Config, plan: StartPlan, opened: ExitStack, log: Logger
) -> tuple[Storage, InitialState]:
    """Changes the data directory as planned, and recovers its database and its WAL, which `opened`
    then closes.
    """
    data_dir = Path(config.data_dir)
    local = plan.local
    environment = plan.environment
    discard_interrupted_restore(data_dir)
    restrict_permissions(data_dir, log)
    quarantine.finish_interrupted_quarantine(data_dir, config.wal_dir)
    if local.data_state in UNUSABLE:
        log.warn(
            "moved the data directory to quarantine; rejoining the cluster as a learner",
            path=str(environment.move_to_quarantine(data_dir, config.wal_dir, environment.time())),
            reason=local.error or local.data_state.name.lower(),
        )
    if plan.identity is not None:
        # A joining member does not yet know the cluster's feature level, so its directory starts
        # with the data format of the oldest level. Installing a snapshot upgrades the format.
        set_format(data_dir, 1 if plan.identity.is_joining else environment.max_feature_level)
        # The marks come first, so that they never apply to the new member's data.
        _update_marks(config, plan, log)
    # The key is durable before the member proves it as its own.
    if read_private_key(data_dir) != plan.keys.private_key:
        MemberFile.KEY.write(data_dir, f"{plan.keys.private_key.hex()}\n")
    # Safety: a forced new cluster may discard the entry that has revoked a token.
    if local.force is Force.REQUESTED:
        MemberFile.TOKENS.remove(data_dir)
    opened_storage = _recover(config, plan, opened, log)
    if plan.identity is None:
        # Safety: the marks stay until the recovery has succeeded, because it may still fail.
        _update_marks(config, plan, log)
        record_restart(data_dir, local.resolution)
    if local.machine is not None:
        record_start(config, local.machine, opened_storage[0].applier, log)
    return opened_storage


def _update_marks(config: Config, plan: StartPlan, log: Logger) -> None:
    data_dir = Path(config.data_dir)
    is_new = plan.identity is not None
    if is_new or plan.local.force is Force.REQUESTED:
        MemberFile.CORRUPT.remove(data_dir)
    if is_new or plan.local.ends_divergence:
        MemberFile.DIVERGED.remove(data_dir)
    if not config.force_new_cluster:
        MemberFile.FORCED.remove(data_dir)
        return
    if is_new:
        log.warn("--force-new-cluster is ignored", reason="the member had no data")
    elif plan.local.force is Force.SPENT:
        remedy = f"{force_again_advice(config)}, and restart the member"
        log.warn("--force-new-cluster is ignored", reason="it was already applied", remedy=remedy)
    # Safety: if the flag stays, a restart must not remove the members that have joined since.
    record_force(data_dir)


def _recover(
    config: Config, plan: StartPlan, opened: ExitStack, log: Logger
) -> tuple[Storage, InitialState]:
    member_dir = Path(config.data_dir, "member")
    environment = plan.environment
    resolution = plan.local.resolution
    is_new = plan.identity is not None
    is_forced = plan.local.force is Force.REQUESTED and not is_new
    is_small = 0 < config.quota_backend_bytes < SMALL_DATABASE_BYTES
    engine = environment.open_engine(member_dir, is_small=is_small)
    opened.callback(engine.close)
    wal_dir = record_wal_directory(member_dir.parent, config.wal_dir)
    salt = environment.random_salt
    wal = Wal(
        wal_dir,
        environment.write if config.unsafe_no_fsync else environment.write_synced,
        environment.create_executor(1, "log-remover"),
        environment.disk_space,
        environment.wal_limits,
        environment.now,
        salt,
        pair_wal(member_dir, wal_dir, salt, is_new=is_new, replaces_lost_wal=is_forced),
    )
    opened.callback(wal.close)
    recovered = recover(
        engine,
        wal,
        Lessor(environment.lease_clock),
        plan.identity,
        log,
        environment.now,
        force_new_cluster=is_forced,
        fixed_bump=fixed_bump(config, resolution),
        min_revision=resolution.min_revision,
        recovery=resolution if resolution.recovery_time_us else None,
        time=environment.time,
        level=environment.max_feature_level,
        random=environment.random,
        keyspace_limits=environment.keyspace_limits,
        replication_limits=environment.replication_limits,
    )
    raft_state = recovered.raft_state
    if plan.identity is not None and plan.identity.is_joining:
        other_voters = sum(not each.isLearner for each in plan.identity.other_members)
        # Safety: the other voters have whatever this ID has acknowledged before. A sole one took
        # part in every commit, and several have confirmed it in response to the rejoin request.
        raft_state = replace(raft_state, is_new=config.auto_rejoin or other_voters == 1)
    return Storage(engine, wal, recovered.applier, environment, log), raft_state
