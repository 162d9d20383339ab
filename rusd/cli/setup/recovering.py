"""`rusd recover`, which makes one history the cluster's: this machine's data, or a backup.

The command changes only this machine:

1. It compares the data, the members that respond and the archive, shows the plan, and asks.
2. It prepares everything in `recovery.part` in the data directory, while the member may still run.
3. It stops the member. For a backup, it quarantines the data and moves the restored data in.
4. It leaves the decision in `member/RESOLUTION`, as `rusd conflict resolve` does, and starts the
   member, which forces a new cluster once (`rusd.membership.resolution`).

The decision has the time of the recovery, and invites the other machines. The cluster reports both
in its probes, so each other machine gives up its data and rejoins whenever it makes contact
(`is_replaced_by_recovery`). One rename commits the decision. A crash just before it can leave the
machine without data, and the command is then repeated.
"""

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from rusd.backup.restore import RevisionBump, restore_staged
from rusd.cli.archive_end import ClusterArchive
from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.snapshot import progress_bar
from rusd.cli.setup.bootstrap import refuse_if_retired
from rusd.cli.setup.machine import Machine
from rusd.cli.setup.moving import with_flags
from rusd.cli.setup.recovery_plan import (
    Situation,
    describe_plan,
    has_archive_more,
    refuse_foreign,
    refuse_loss,
    refuse_outsider,
)
from rusd.cli.setup.recovery_sources import Backup, open_file, open_point
from rusd.cli.setup.stored_data import is_unused_copy, verify_data
from rusd.config import Config
from rusd.membership.probe import sorted_peer_urls
from rusd.membership.resolution import write_pending_resolution
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.identity import MemberIdentity, initial_membership
from rusd.pb.archive_pb2 import Position
from rusd.pb.membership_pb2 import Resolution, Superseded
from rusd.raft.quorum import is_majority
from rusd.runtime.files import exists, is_directory, list_directory, sync_directory
from rusd.runtime.ownership import transfer_tree
from rusd.runtime.shell import format_command
from rusd.statemachine.ids import member_id
from rusd.statemachine.revision_bump import choose_revision, clock_problem
from rusd.storage.datadir import (
    RECOVERY_DIR,
    MemberFile,
    lock_directory,
    make_directory,
    wal_directory,
)
from rusd.storage.quarantine import (
    finish_interrupted_quarantine,
    move_to_quarantine,
    quarantine_dirs,
    separate_wal_segments,
)
from rusd.storage.restore_staging import StagedRestore, adopt_pending_restore

_MAX_ELECTION_TIMEOUTS: Final = 8
_MICROSECONDS_PER_S: Final = 1_000_000


def recover_machine(
    machine: Machine, file: Path | None = None, at: str | None = None, *, is_sure: bool = False
) -> None:
    """Continues the cluster from the snapshot `file`, from the point `at`, or else from the newest
    data. Shows what is lost, and asks unless `is_sure`.
    """
    with machine.locked():
        settings = machine.stored_settings()
        refuse_if_retired(machine, machine.record())
        os.environ.update(machine.supervisor.member_environment(settings))
        with ExitStack() as opened:
            outcome = _recover(machine, settings, opened, file, at, is_sure=is_sure)
    machine.host.echo(outcome)
    machine.supervisor.start(machine.stored_settings())


def _recover(
    machine: Machine,
    settings: Mapping[str, str],
    opened: ExitStack,
    file: Path | None,
    at: str | None,
    *,
    is_sure: bool,
) -> str:
    """Does all but start the member. Returns the outcome, for the operator."""
    host = machine.host
    situation = Situation.find(machine, settings)
    refuse_outsider(machine, situation)
    config = situation.config
    staged = opened.enter_context(staging(machine, config))
    end, archive_problem = _find_archive_end(situation.archive)
    wants_newest = file is None and at is None
    if wants_newest and situation.survey.members is not None:
        # This survey is later than `end`, which a serving cluster thus never seems to lack.
        situation = _survey_until_steady(machine, settings)
    backup = None
    if file is not None:
        backup = opened.enter_context(open_file(file))
        refuse_foreign(situation, backup)
    elif at is not None or has_archive_more(situation, end):
        backup = opened.enter_context(open_point(situation.archive, config, at, staged.directory))
    elif situation.survey.members is not None:
        return _explain_quorum(situation)
    if wants_newest:
        refuse_loss(machine, situation, backup)

    for line in (*describe_plan(situation, backup, end), *archive_problem):
        host.echo(line)
    if not is_sure:
        host.require_consent("Recover the cluster like that?")
    try:
        _prepare(situation, backup, staged)
    except OSError as error:
        raise CommandError(f"cannot prepare the data, and nothing was changed: {error}") from None

    latest = Situation.find(machine, settings)
    if wants_newest:
        refuse_loss(machine, latest, backup)
    has_healed = wants_newest and situation.survey.members is None and latest.survey.members
    # Safety: the plan applies only to what was shown, and the operator may have taken long.
    if has_healed or (latest.latest_recovery_us, latest.invited) != (
        situation.latest_recovery_us,
        situation.invited,
    ):
        raise CommandError(
            "the cluster has changed meanwhile, and nothing was done: repeat this command"
        )
    make_directory(staged.directory / "member")
    write_pending_resolution(staged.directory, _decide(latest, backup, end, host.time()))
    _give_to_member(machine, staged.directory, staged.wal_dir)
    machine.supervisor.stop(settings)
    if config.read_replica:
        text = with_flags(machine.config_file.read_text("utf-8-sig"), {"read-replica": "false"})
        machine.write_config_text(text.encode())
    commit(machine, config, staged, has_data=backup is not None)
    return "Recovered. The other machines rejoin automatically, which `rusd status` shows."


def _survey_until_steady(machine: Machine, settings: Mapping[str, str]) -> Situation:
    """Waits while a member that reports a leader may not have noticed the quorum loss yet."""
    for _ in range(_MAX_ELECTION_TIMEOUTS):
        situation = Situation.find(machine, settings)
        survey = situation.survey
        voters = [each for each in survey.members or () if not each.isLearner]
        if not voters or is_majority(sum(map(survey.responds, voters)), of=len(voters)):
            break
        machine.host.sleep(situation.config.election_timeout)
    return situation


def _find_archive_end(archive: ClusterArchive) -> tuple[Position | None, list[str]]:
    """Returns the archive's last state if it has one, or else any further line for the plan."""
    try:
        return archive.find_end()[1] if archive.url else None, []
    except CommandError as error:
        return None, [f"LOST: any writes that only the archive has. It is unreadable: {error}"]


def _explain_quorum(situation: Situation) -> str:
    if situation.own.is_stopped:
        raise CommandError(
            "other members serve with a quorum, and nothing was changed. To choose between their "
            "history and this member's, see `rusd conflict show`"
        )
    return (
        "The cluster has a quorum, so there is nothing to recover. To go back to an earlier state, "
        "give a snapshot or --at."
    )


@contextmanager
def staging(machine: Machine, config: Config) -> Iterator[StagedRestore]:
    """Yields empty directories on the member's disks, which no member reads."""
    directories = [Path(each, RECOVERY_DIR) for each in (config.data_dir, config.wal_dir) if each]
    try:
        for directory in directories:
            shutil.rmtree(directory, ignore_errors=True)
            make_directory(directory)
        _give_to_member(machine, *directories)
        wal_dir = directories[-1] if config.wal_dir else wal_directory(directories[0], "")
        yield StagedRestore(directories[0], wal_dir)
    finally:
        for directory in directories:
            shutil.rmtree(directory, ignore_errors=True)


def _prepare(situation: Situation, backup: Backup | None, staged: StagedRestore) -> None:
    """Restores `backup` into `staged`, or else verifies this machine's data. Raises OSError."""
    if backup is None:
        # Safety: this data is about to replace every other copy.
        verify_data(Path(situation.config.data_dir))
        return
    identity = situation.identity
    membership = initial_membership(identity)
    # The former members' IDs show later that an older snapshot is from this cluster.
    membership.removed = situation.known_ids - {identity.member.ID}
    # The settings describe the present machines and the present archive, so they do not go back.
    settings = situation.stored.settings or dict(backup.reader.setting_rows())
    rows = [*membership.rows(), *settings.items()]
    restore_backup(backup, identity, staged, RevisionBump.from_flag(None), rows)


def restore_backup(
    backup: Backup,
    identity: MemberIdentity,
    staged: StagedRestore,
    bump: RevisionBump,
    rows: Sequence[tuple[bytes, bytes | None]],
) -> None:
    """Calls `restore_staged`, shows its progress, and checks its result. Raises OSError."""
    with progress_bar("Restoring", backup.reader.size) as advance:
        restore_staged(backup.reader, identity, staged, bump, advance, rows)
    if mismatch := backup.find_mismatch(staged.directory):
        raise OSError(mismatch)


def refuse_wrong_clock(now: float, backup: Backup | None) -> None:
    """Fails if a clock that shows `now` must not choose the next revision."""
    if problem := clock_problem(
        now, REAL_ENVIRONMENT.release_time, backup.saved_at if backup else 0
    ):
        raise CommandError(f"{problem}. Nothing was changed: set the clock")


def _decide(
    situation: Situation, backup: Backup | None, end: Position | None, now: float
) -> Resolution:
    """Returns the decision, which is dated after everything that the members are known to have."""
    refuse_wrong_clock(now, backup)
    states = (situation.own, situation.stored.state, *situation.others)
    seconds = max(now, *(each.last_write_time for each in states))
    time_us = max(int(seconds * _MICROSECONDS_PER_S), situation.latest_recovery_us + 1)
    highest_seen = max(each.revision for each in (*states, backup, end) if each is not None)
    invitations = []
    for member in situation.invited:
        urls = sorted_peer_urls(member.peerURLs)
        entry = Superseded(
            peer_urls=urls, member=member, resolution=time_us, time=int(now), is_recovery=True
        )
        # A record of version 0.4.0 has no IDs, and `rusd ctl member remove` needs one.
        entry.member.ID = member.ID or member_id(urls, "")
        invitations.append(entry)
    return Resolution(
        id=time_us,
        superseded=invitations,
        resume=True,
        force_new_cluster=True,
        recovery_time_us=time_us,
        # The revision is chosen now, and not at the member's start. Of two recoveries, the
        # one that wins then also has the higher revisions.
        min_revision=choose_revision(highest_seen, seconds),
        fixed_bump=1,
    )


def commit(machine: Machine, config: Config, staged: StagedRestore, *, has_data: bool) -> None:
    """Moves the decision into the stopped member's directory, with the restored data if any."""
    data_dir = Path(config.data_dir)
    adopt_pending_restore(data_dir)
    with ExitStack() as locked:
        locked.callback(os.close, lock_directory(data_dir))
        source = MemberFile.RESOLUTION.path(staged.directory)
        target = MemberFile.RESOLUTION.path(data_dir)
        if has_data:
            source = source.parent
            target = target.parent
            _quarantine(machine, config, staged)
        if has_data and config.wal_dir:
            for path in list_directory(staged.wal_dir):
                path.rename(Path(config.wal_dir, path.name))
            sync_directory(Path(config.wal_dir))
        machine.host.before_change(target)
        source.rename(target)
        sync_directory(target.parent)


def _quarantine(machine: Machine, config: Config, staged: StagedRestore) -> None:
    """Leaves the data directory without `member`, and --wal-dir without a WAL."""
    data_dir = Path(config.data_dir)
    member_dir = data_dir / "member"
    machine.host.before_change(member_dir)
    finish_interrupted_quarantine(data_dir, config.wal_dir)
    # Safety: only a directory without a database, a WAL or a backup may be deleted below.
    has_content = any(list_directory(x) for x in list_directory(member_dir) if is_directory(x))
    if has_content or separate_wal_segments(config.wal_dir):
        is_redundant = is_unused_copy(config, staged)
        directory = move_to_quarantine(data_dir, config.wal_dir, machine.host.time())
        # Safety: only the copy that an interrupted run of the same command has left may be deleted.
        if is_redundant:
            for parent in filter(None, (config.data_dir, config.wal_dir)):
                shutil.rmtree(Path(parent, directory.name))
        else:
            read = format_command("rusd ctl diff", flags={"snapshot": directory})
            machine.host.echo(
                f"Moved the data to quarantine. `{read}` compares it with the cluster."
            )
    _give_to_member(machine, *quarantine_dirs(data_dir))
    if config.wal_dir:
        _give_to_member(machine, *quarantine_dirs(Path(config.wal_dir)))
    if exists(member_dir):
        # A crash must not leave `CURRENT` without its database, which would stop the start.
        MemberFile.CURRENT.remove(data_dir)
        shutil.rmtree(member_dir)


def _give_to_member(machine: Machine, *directories: Path) -> None:
    """Gives what root has written to the user who owns the machine's keys."""
    owner = machine.pki.path.stat()
    for directory in directories if os.geteuid() == 0 and owner.st_uid else ():
        if exists(directory):
            transfer_tree(directory, (owner.st_uid, owner.st_gid))
