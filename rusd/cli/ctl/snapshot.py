"""The `snapshot` commands, with the flags of etcdctl and etcdutl."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

import click
from click.termui import progressbar

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.consistency import (
    CONSISTENCY_FLAG,
    STALE_DATA_ADVICE,
    is_linearizable,
    require_current_member,
)
from rusd.cli.ctl.errors import (
    CommandError,
    CtlRequestError,
    ExitCode,
    bad_arguments_error,
    unsupported_format_error,
)
from rusd.cli.ctl.flags import TEXT, UINT, CtlFlag, flag, switch
from rusd.cli.ctl.printers import encode_go_json
from rusd.cli.ctl.session import CommandSession
from rusd.cli.table import TextTable, format_size
from rusd.client.methods import ALARM, CONFIRMED_SNAPSHOT, SNAPSHOT, STALE_SNAPSHOT
from rusd.config.go_literals import format_name
from rusd.pb.rpc_pb2 import CORRUPT, AlarmRequest, SnapshotRequest, SnapshotResponse
from rusd.runtime.files import is_stream
from rusd.runtime.ownership import IS_ETCD_TOOL
from rusd.runtime.replicated_rules import FENCE_PREFIX
from rusd.runtime.time_format import format_utc_time

# The packages that do the work are imported inside the commands: `--help` does not need them.
if TYPE_CHECKING:
    from rusd.backup.local_backups import LocalBackup
    from rusd.backup.reader import BackupReader, ProgressCallback, SnapshotStatus
    from rusd.backup.restore import RevisionBump
    from rusd.node.identity import MemberIdentity

_DECOMPRESSOR_BY_MAGIC: Final = {
    b"\x1f\x8b": "gunzip",
    b"\x28\xb5\x2f\xfd": "unzstd",
    b"\xfd7zXZ\x00": "unxz",
}
"""Maps the magic numbers of compression formats to the program that an error message suggests for a
compressed snapshot.

An uncompressed snapshot starts with eight zero bytes, so it matches none of them.
"""
NEW_MEMBER_FLAGS: Final = (
    flag("data-dir", TEXT, "", "Data directory to create; NAME.etcd by default."),
    flag("wal-dir", TEXT, "", "Directory of the WAL, if not in --data-dir."),
    flag("name", TEXT, "default", "Name of this member."),
    flag(
        "initial-cluster",
        TEXT,
        "default=http://localhost:2380",
        "Names and peer URLs of all members.",
    ),
    flag("initial-cluster-token", TEXT, "etcd-cluster", "Token of the new cluster."),
    flag("initial-advertise-peer-urls", TEXT, "http://localhost:2380", "This member's peer URLs."),
)
"""The flags that describe a member of the restored cluster, and its directories."""
_DATA_LOST_EXIT_CODE: Final = 7
"""The exit status of `snapshot salvage` when it wrote a snapshot but could not recover all data.
etcdctl does not use this status.
"""
_SKIP_HASH_CHECK_FLAG: Final = switch(
    "skip-hash-check",
    "Skip the checksum, which a database file copied from a data directory lacks.",
)


def _fence(session: CommandSession) -> None:
    """Stops all changes to the cluster, by raising a CORRUPT alarm as a fence.

    The member responds once it has applied the fence, so its next snapshot has every acknowledged
    write, even if it was lagging.
    """
    # Warn that the cluster will reject all writes (be fenced) before raising the alarm that does
    # so. A call that fails, for example with a timeout, may still have raised the alarm.
    click.echo(
        "Fencing the cluster. It stays fenced if this command fails; see"
        " docs/migration/with-snapshot.md#return-to-etcd.",
        err=True,
    )
    request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=FENCE_PREFIX, alarm=CORRUPT)
    revision = session.call(ALARM, request).header.revision
    click.echo(f"Writes have stopped at revision {revision}.", err=True)


def _current_snapshot(
    session: CommandSession, timeout_s: float | None
) -> Iterator[SnapshotResponse]:
    """Yields the parts of a snapshot that has every acknowledged write. Raises CtlRequestError."""
    with closing(session.client.stream(CONFIRMED_SNAPSHOT, SnapshotRequest(), timeout_s)) as parts:
        try:
            first = next(parts, SnapshotResponse())
        except CtlRequestError as error:
            if not error.is_member_slow:
                raise
            raise CtlRequestError(f"{error.text}\n{STALE_DATA_ADVICE}") from None
        if first.HasField("header"):
            yield first
            yield from parts
            return
    # The server has not confirmed that it is up to date. etcd never does, so ask it separately.
    require_current_member(session)
    yield from session.client.stream(SNAPSHOT, SnapshotRequest(), timeout_s)


@command(
    "save",
    "<filename>",
    CONSISTENCY_FLAG,
    switch("fence", "To migrate: first stop all writes to the cluster, until `alarm disarm`."),
)
def save(session: CommandSession, args: tuple[str, ...], consistency: str, fence: bool) -> None:
    """Save a snapshot of a running member to a file, or to standard output for -.

    The snapshot has every write that was acknowledged before the command began. The command fails
    if the member cannot confirm that, unless --consistency=s is given. The download has no timeout
    unless --command-timeout is given.
    """
    from rusd.backup.download import download
    from rusd.backup.reader import DigestError

    if len(args) != 1:
        raise bad_arguments_error("snapshot save expects one argument")
    settings = session.settings
    # etcdctl insists on one endpoint. `rusd snapshot save` takes any member that is current.
    is_etcdctl = click.get_current_context().command_path.split()[1:] != ["snapshot", "save"]
    if len(settings.endpoints) != 1 and (is_etcdctl or IS_ETCD_TOOL.get()) and not settings.context:
        raise bad_arguments_error(
            "snapshot must be requested to one selected node,"
            f" not multiple [{' '.join(settings.endpoints)}]"
        )
    timeout_s = settings.command_timeout if settings.command_timeout_given else None
    path = Path(args[0])
    must_be_current = is_linearizable(consistency)

    def responses() -> Iterator[SnapshotResponse]:
        # This generator starts only after `download` has opened the file. So an unwritable path
        # fails before --fence has made the cluster reject all writes.
        if fence:
            _fence(session)
        if must_be_current:
            yield from _current_snapshot(session, timeout_s)
        else:
            yield from session.client.stream(STALE_SNAPSHOT, SnapshotRequest(), timeout_s)

    with ExitStack() as stack:
        try:
            download(
                responses(), path, lambda size: stack.enter_context(progress_bar("Saving", size))
            )
        except (CtlRequestError, DigestError, OSError) as error:
            raise CommandError(str(error), ExitCode.INTERRUPTED) from None
        except CommandError as error:
            # BAD_CONNECTION means that the login failed. Report that with the same exit code as a
            # failed download.
            if error.exit_code == ExitCode.BAD_CONNECTION:
                raise CommandError(error.message, ExitCode.INTERRUPTED) from None
            raise
    click.echo(f"Snapshot saved at {args[0]}", err=is_stream(path))


@command("status", "<filename>", _SKIP_HASH_CHECK_FLAG)
def status(session: CommandSession, args: tuple[str, ...], skip_hash_check: bool) -> None:
    """Show the hash, revision, key count and size of a snapshot.

    It fails if the file ends with a checksum that does not match.
    """
    with _open_snapshot(args, "status") as backup:
        if backup.has_digest and not skip_hash_check:
            _with_progress("Checking the checksum", backup, backup.check_digest)
        _print_status(session, backup)


@command("verify", "<filename>", _SKIP_HASH_CHECK_FLAG)
def verify(session: CommandSession, args: tuple[str, ...], skip_hash_check: bool) -> None:
    """Verify the checksum and every page and record of a snapshot."""
    with _open_snapshot(args, "verify") as backup:
        if not skip_hash_check:
            _with_progress("Checking the checksum", backup, backup.check_digest)
        _with_progress("Checking pages and records", backup, backup.verify)
        _print_status(session, backup)
    verdict = "is well-formed; its values were not checked" if skip_hash_check else "is intact"
    click.echo(f"{args[0]} {verdict}", err=True)


@command(
    "restore",
    "<filename>",
    *NEW_MEMBER_FLAGS,
    _SKIP_HASH_CHECK_FLAG,
    CtlFlag(
        ("--bump-revision", "--revision-bump"),
        UINT,
        None,
        "Amount to add to the restored revision; 0 keeps the revisions and the history. By "
        "default, the cluster continues above all revisions that clients have seen.",
    ),
    switch("mark-compacted", "Accepted for etcdutl's scripts: a bump always compacts the history."),
)
def restore(
    session: CommandSession,  # noqa: ARG001
    args: tuple[str, ...],
    data_dir: str,
    wal_dir: str,
    skip_hash_check: bool,
    bump_revision: int | None,
    mark_compacted: bool,
    **member_flags: str,
) -> None:
    """Restore a snapshot into the data directory of a member of a new cluster.

    Run it for every member with the same file, then start them with the same names and URLs.
    """
    from rusd.backup.restore import RevisionBump, restore_staged
    from rusd.statemachine.revision_bump import MAX_FIXED_BUMP
    from rusd.storage.restore_staging import RestoreError, staged_restore

    if bump_revision == 0 and mark_compacted:
        raise bad_arguments_error(
            "--mark-compacted required if --bump-revision > 0, disallowed otherwise"
        )
    if (bump_revision or 0) > MAX_FIXED_BUMP:
        raise bad_arguments_error("--bump-revision must be at most 2^60")
    identity = new_member_identity(**member_flags)
    data, wal_dir = new_member_directories(data_dir, wal_dir, identity)
    with _open_snapshot(args, "restore") as backup:
        if not skip_hash_check:
            _with_progress("Checking the checksum", backup, backup.check_digest)
        bump = RevisionBump.from_flag(bump_revision)
        if bump_revision is None and IS_ETCD_TOOL.get() and not backup.is_from_rusd():
            bump = RevisionBump()
        try:
            with staged_restore(data, wal_dir) as staged:
                announce_bump(bump)
                with progress_bar("Restoring", backup.size) as advance:
                    metadata = restore_staged(backup, identity, staged, bump, advance)
        except RestoreError as error:
            raise CommandError(str(error)) from None
        if backup.database.meta_page_error is not None:
            click.echo(f"Warning: {args[0]}: {backup.database.meta_page_error}", err=True)
    click.echo(f"Restored revision {metadata.revision} of {args[0]} to {data}")
    print_next_steps(identity, data)


@command(
    "salvage",
    "<filename>",
    flag("data-dir", TEXT, "", "Data directory or quarantine directory to read; not modified."),
    flag("wal-dir", TEXT, "", "Directory of the WAL, if not in --data-dir."),
    switch("include-uncommitted", "Also apply WAL entries that are not known to be committed."),
    switch("disable-auth", "Turn authentication off in the snapshot, as when root is lost."),
)
def salvage(
    session: CommandSession,  # noqa: ARG001
    args: tuple[str, ...],
    data_dir: str,
    wal_dir: str,
    include_uncommitted: bool,
    disable_auth: bool,
) -> None:
    """Write a snapshot of all that is readable in a corrupt data directory, and list what is lost.

    The member must be stopped. The exit status is 0 if nothing was lost, and 7 if the snapshot was
    written but is incomplete.
    """
    from rusd.backup.salvage import salvage as write_snapshot

    if len(args) != 1 or not data_dir:
        raise bad_arguments_error("snapshot salvage requires --data-dir and exactly one argument")
    data = Path(data_dir)
    target = Path(args[0])
    try:
        report = write_snapshot(
            data,
            wal_dir,
            target,
            progress_bar,
            include_uncommitted=include_uncommitted,
            disable_auth=disable_auth,
        )
    except OSError as error:
        raise CommandError(str(error)) from None
    for line in report.corruption:
        click.echo(f"FOUND: {line}")
    for line in report.losses:
        click.echo(f"LOST: {line}")
    click.echo(f"Salvaged {report.keys} keys at revision {report.revision} to {target}")
    if disable_auth:
        click.echo("Warning: authentication is disabled in the snapshot", err=True)
    if report.losses:
        raise CommandError(
            "the snapshot is incomplete: see the lines marked LOST", _DATA_LOST_EXIT_CODE
        )
    click.echo("Nothing was lost")


_BACKUPS_DIR_FLAG: Final = flag(
    "data-dir", TEXT, "", "Data directory or quarantine directory; this machine's by default."
)


def _local_backups(data_dir: str) -> "list[LocalBackup]":
    """Returns the local backups in a data directory. Raises `CommandError` if there is none."""
    from rusd.backup.local_backups import list_local_backups
    from rusd.cli.setup.machine import find_data_dir
    from rusd.config import ConfigError

    try:
        data_dir = data_dir or find_data_dir()
        backups = list_local_backups(Path(data_dir))
    except (ConfigError, OSError) as error:
        raise CommandError(str(error)) from None
    if not backups:
        raise CommandError(f"{data_dir} has no local backup: check --data-dir")
    return backups


@command("list", "", _BACKUPS_DIR_FLAG)
def list_backups(session: CommandSession, args: tuple[str, ...], data_dir: str) -> None:
    """List the local backups of a member on this machine, which need not be running."""
    if args:
        raise bad_arguments_error("snapshot list takes no argument")
    rows = [
        (format_utc_time(each.time), each.first_revision, each.revision)
        for each in _local_backups(data_dir)
    ]
    if session.printer.name == "json":
        names = "time", "first_revision", "revision"
        click.echo(json.dumps([dict(zip(names, row, strict=True)) for row in rows]))
        return
    table = TextTable(("Time", "First revision", "Revision"), [tuple(map(str, x)) for x in rows])
    click.echo(table.render_boxed(), nl=False)


@command(
    "export",
    "<filename>",
    _BACKUPS_DIR_FLAG,
    flag("revision", UINT, 0, "The backup's revision in `snapshot list`; the newest by default."),
)
def export_backup(
    session: CommandSession,  # noqa: ARG001
    args: tuple[str, ...],
    data_dir: str,
    revision: int,
) -> None:
    """Write a local backup to a snapshot file. The member need not be running."""
    from rusd.backup.local_backups import export_local_backup
    from rusd.backup.writer import ExportError

    if len(args) != 1:
        raise bad_arguments_error("snapshot export requires exactly one argument")
    backups = [each for each in _local_backups(data_dir) if revision in (0, each.revision)]
    if not backups:
        raise CommandError(f"no local backup ends at revision {revision}: see `snapshot list`")
    try:
        export_local_backup(backups[-1], Path(args[0]), progress_bar)
    except (OSError, ExportError) as error:
        raise CommandError(str(error)) from None
    click.echo(f"Exported revision {backups[-1].revision} to {args[0]}")


def new_member_identity(**flags: str) -> "MemberIdentity":
    """Validates the restore flags (--name, --initial-cluster and so on), and returns the new
    member's identity, including its member and cluster IDs.

    Raises `CommandError`.
    """
    from rusd.config import ConfigError, load
    from rusd.config.flag_types import parse_initial_cluster
    from rusd.config.validate import check_bootstrap
    from rusd.node.identity import bootstrap_identity

    try:
        config = load([f"--{each.replace('_', '-')}={text}" for each, text in flags.items()], {})
        # If --initial-cluster has its default value but --name does not, `load` replaces that value
        # with one that uses --name, as it does for a starting member. etcdutl makes no such
        # replacement, so parse the flag again and use its value literally.
        config = config._replace(initial_cluster=parse_initial_cluster(flags["initial_cluster"]))
        check_bootstrap(config)
    except ConfigError as error:
        raise CommandError(str(error)) from None
    return bootstrap_identity(config)


def new_member_directories(
    data_dir: str, wal_dir: str, identity: "MemberIdentity"
) -> tuple[Path, str]:
    """Returns the data directory and the WAL directory, or "", for a restore with these flags.

    Raises `CommandError`.
    """
    from rusd.config import ConfigError
    from rusd.runtime.ownership import PLACE_RESTORE

    try:
        data_dir, wal_dir = PLACE_RESTORE.get()(data_dir, wal_dir, identity.member.name)
    except (ConfigError, OSError) as error:
        raise CommandError(str(error)) from None
    return Path(data_dir), wal_dir


def announce_bump(bump: "RevisionBump") -> None:
    """Says what a bump by the clock does. Call it before the restore."""
    from rusd.statemachine.revision_bump import BUMP_NOTICE

    if bump.highest_seen is not None:
        click.echo(f"{BUMP_NOTICE} --bump-revision=0 keeps the revisions and the history.")


def print_next_steps(identity: "MemberIdentity", data_dir: Path) -> None:
    """Prints the members of a restored cluster, in the form of --initial-cluster, and whether the
    restore waits for a restart.
    """
    from rusd.runtime.files import exists
    from rusd.storage.datadir import PENDING_RESTORE_DIR

    members = (identity.member, *identity.other_members)
    urls = ",".join(sorted(f"{each.name}={url}" for each in members for url in each.peerURLs))
    click.echo(f"{'Members' if identity.other_members else 'The only member'}: {format_name(urls)}")
    if exists(data_dir / PENDING_RESTORE_DIR):
        click.echo(
            f"Warning: a member was running on {data_dir}: restart it now. Until then it rejects "
            f"calls, and the restored data waits in {data_dir / PENDING_RESTORE_DIR}",
            err=True,
        )


def _open_snapshot(
    args: tuple[str, ...], subcommand: str
) -> "AbstractContextManager[BackupReader]":
    """Opens the snapshot file named by the command's only argument."""
    if len(args) != 1:
        raise bad_arguments_error(f"snapshot {subcommand} requires exactly one argument")
    return open_snapshot(Path(args[0]))


@contextmanager
def open_snapshot(path: Path) -> "Iterator[BackupReader]":
    """Opens a snapshot file, and yields its reader. I/O, checksum and format errors, including
    those inside the `with` block, are raised as `CommandError`.
    """
    from rusd.backup.bbolt import BboltError
    from rusd.backup.reader import BackupReader, DigestError
    from rusd.backup.schema import SchemaError

    try:
        with BackupReader(path) as backup:
            yield backup
    except DigestError as error:
        raise CommandError(
            f"{path}: {error} (pass --skip-hash-check to use it anyway; values may be wrong)"
        ) from None
    except (BboltError, SchemaError) as error:
        with path.open("rb") as file:
            start = file.read(max(map(len, _DECOMPRESSOR_BY_MAGIC)))
        for magic, program in _DECOMPRESSOR_BY_MAGIC.items():
            if start.startswith(magic):
                raise CommandError(
                    f"{path} is compressed: decompress it first with {program}"
                ) from None
        raise CommandError(f"{path} is corrupt: {error}") from None
    except OSError as error:
        raise CommandError(str(error)) from None


@contextmanager
def exported_directory(data_dir: Path) -> "Iterator[tuple[Path, list[str]]]":
    """Yields a temporary snapshot file with all that a quarantine directory or a stopped member's
    data directory has, and a description of each loss. Raises `CommandError`.
    """
    from rusd.backup.salvage import salvage as write_snapshot

    with TemporaryDirectory(prefix="rusd-") as scratch:
        file = Path(scratch, "snapshot.db")
        try:
            # The end of the log may have been acknowledged, although it is not marked as committed.
            report = write_snapshot(data_dir, "", file, progress_bar, include_uncommitted=True)
        except OSError as error:
            raise CommandError(str(error)) from None
        yield file, report.losses


@contextmanager
def progress_bar(label: str, size: int) -> "Iterator[ProgressCallback]":
    """Shows a progress bar if stderr is a terminal, and yields the function that advances it."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    with progressbar(length=size, label=label, file=sys.stderr) as bar:
        yield bar.update
        # `size` is only an estimate, so fill the rest of the bar when the work has finished.
        bar.update(size - bar.pos)


def _with_progress(
    label: str, backup: "BackupReader", work: "Callable[[ProgressCallback], None]"
) -> None:
    with progress_bar(label, backup.size) as advance:
        work(advance)


def _print_status(session: CommandSession, backup: "BackupReader") -> None:
    """Prints the status of a snapshot as etcdutl does."""
    output_format = session.printer.name
    if output_format == "protobuf":
        raise unsupported_format_error(output_format)
    with progress_bar("Reading", backup.size) as advance:
        snapshot_status = backup.status(advance)
    click.echo(_format_status(snapshot_status, output_format), nl=False)


def _format_status(status: "SnapshotStatus", output_format: str) -> str:
    document = status.to_json_dict()
    if output_format == "json":
        return encode_go_json(document)
    if output_format == "yaml":
        from rusd.kubernetes import dump_yaml

        return dump_yaml(document)
    if output_format == "fields":
        names = ("Hash", "Revision", "Keys", "Size", "Version")
        values = map(json.dumps, document.values())
        return "".join(f'"{name}" : {text}\n' for name, text in zip(names, values, strict=True))
    size = format_size(status.total_size)
    keys = str(status.total_key)
    cells = (f"{status.hash:x}", str(status.revision), keys, size, status.version)
    table = TextTable(("Hash", "Revision", "Total keys", "Total size", "Version"), [cells])
    return table.render_simple() if output_format == "simple" else table.render_boxed()


snapshot = group(
    "snapshot",
    "Save, verify and restore snapshots.",
    save,
    status,
    verify,
    restore,
    salvage,
    list_backups,
    export_backup,
)
