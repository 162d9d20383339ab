"""The `snapshot` commands, with the flags of etcdctl and etcdutl."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.termui import progressbar

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import Exit, bad_arguments, unsupported
from rusd.cli.ctl.flags import TEXT, UINT, Flag, flag, switch
from rusd.cli.ctl.printers import encoded
from rusd.cli.ctl.session import Session
from rusd.cli.table import Table, human
from rusd.client.methods import SNAPSHOT
from rusd.pb.rpc_pb2 import SnapshotRequest

# The packages that do the work are imported inside the commands: `--help` does not need them.
if TYPE_CHECKING:
    from rusd.backup.reader import BackupReader, ProgressCallback, SnapshotStatus
    from rusd.node.identity import Identity

_COMPRESSED: Final = {
    b"\x1f\x8b": "gunzip",
    b"\x28\xb5\x2f\xfd": "unzstd",
    b"\xfd7zXZ\x00": "unxz",
}
"""Maps the magic number of each compressed format to its decompressor. A snapshot starts with eight
zero bytes.
"""
OF_NEW_MEMBER: Final = (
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
"""The flags that describe a member of the restored cluster, for `new_member_identity`."""
_DATA_LOST_STATUS: Final = 7
"""Exit status of a salvage that lost data. etcdctl does not use it."""
_SKIP: Final = switch(
    "skip-hash-check",
    "Skip the checksum, which a database file copied from a data directory lacks.",
)


@command("save", "<filename>")
def save(session: Session, args: tuple[str, ...]) -> None:
    """Save a snapshot of a running member to a file, or to standard output for -.

    There is no timeout unless --command-timeout is given.
    """
    from rusd.backup.download import download, is_stream
    from rusd.backup.reader import DigestError

    if len(args) != 1:
        raise bad_arguments("snapshot save expects one argument")
    settings = session.settings
    if len(settings.endpoints) != 1:
        raise bad_arguments(
            "snapshot must be requested to one selected node,"
            f" not multiple [{' '.join(settings.endpoints)}]"
        )
    path = Path(args[0])
    limit = settings.command_timeout if settings.command_timeout_given else None
    answers = session.client.listen(SNAPSHOT, SnapshotRequest(), limit)
    with ExitStack() as stack:
        try:
            download(answers, path, lambda size: stack.enter_context(progress("Saving", size)))
        except (DigestError, OSError) as error:
            raise Exit(str(error)) from None
    click.echo(f"Snapshot saved at {path}", err=is_stream(path))


@command("status", "<filename>")
def status(session: Session, args: tuple[str, ...]) -> None:
    """Show the hash, revision, key count and size of a snapshot."""
    with _opened(args, "status") as backup:
        _show(session, backup)


@command("verify", "<filename>", _SKIP)
def verify(session: Session, args: tuple[str, ...], skip_hash_check: bool) -> None:
    """Verify the checksum and every page and record of a snapshot."""
    with _opened(args, "verify") as backup:
        if not skip_hash_check:
            _with_progress("Checking the checksum", backup, backup.check_digest)
        _with_progress("Checking pages and records", backup, backup.verify)
        _show(session, backup)
    click.echo(f"{args[0]} is intact", err=True)


@command(
    "restore",
    "<filename>",
    *OF_NEW_MEMBER,
    _SKIP,
    Flag(
        ("--bump-revision", "--revision-bump"),
        UINT,
        0,
        "Amount to add to the restored revision.",
    ),
    switch(
        "mark-compacted",
        "Mark all revisions up to the new one as compacted; requires --bump-revision.",
    ),
)
def restore(
    session: Session,  # noqa: ARG001
    args: tuple[str, ...],
    wal_dir: str,
    skip_hash_check: bool,
    bump_revision: int,
    mark_compacted: bool,
    **of_member: str,
) -> None:
    """Restore a snapshot into the data directory of a member of a new cluster.

    Run it for every member with the same file, then start them with the same names and URLs.
    """
    from rusd.backup.restore import RestoreError, RevisionBump
    from rusd.backup.restore import restore as make

    if bool(bump_revision) != mark_compacted:
        raise bad_arguments(
            "--mark-compacted required if --bump-revision > 0, disallowed otherwise"
        )
    data, identity = founding(**of_member)
    bump = RevisionBump(bump_revision, mark_compacted)
    with _opened(args, "restore") as backup:
        if not skip_hash_check:
            _with_progress("Checking the checksum", backup, backup.check_digest)
        with progress("Restoring", backup.size) as advance:
            try:
                marks = make(backup, identity, data, wal_dir, bump, advance)
            except RestoreError as error:
                raise Exit(str(error)) from None
        if backup.database.meta_page_error is not None:
            click.echo(f"Warning: {args[0]}: {backup.database.meta_page_error}", err=True)
    click.echo(f"Restored revision {marks.revision} of {args[0]} to {data}")


@command(
    "salvage",
    "<filename>",
    flag("data-dir", TEXT, "", "Data directory or quarantine directory to read; not modified."),
    flag("wal-dir", TEXT, "", "Directory of the WAL, if not in --data-dir."),
    switch("include-uncommitted", "Also apply WAL entries that are not known to be committed."),
)
def salvage(
    session: Session,  # noqa: ARG001
    args: tuple[str, ...],
    data_dir: str,
    wal_dir: str,
    include_uncommitted: bool,
) -> None:
    """Write a snapshot of all that is readable in a corrupt data directory, and list what is lost.

    The member must be stopped. The exit status is 0 if nothing was lost, and 7 if the snapshot was
    written but is incomplete.
    """
    from rusd.backup.salvage import salvage as write_snapshot
    from rusd.mvcc.backend import DamagedTableError

    if len(args) != 1 or not data_dir:
        raise bad_arguments("snapshot salvage requires --data-dir and exactly one argument")
    data, target = Path(data_dir), Path(args[0])
    try:
        report = write_snapshot(
            data, wal_dir, target, progress, include_uncommitted=include_uncommitted
        )
    except (OSError, DamagedTableError) as error:
        raise Exit(str(error)) from None
    for line in report.corruption:
        click.echo(f"FOUND: {line}")
    for line in report.losses:
        click.echo(f"LOST: {line}")
    click.echo(f"Salvaged {report.keys} keys at revision {report.revision} to {target}")
    if report.losses:
        raise Exit("the snapshot is incomplete: see the lines marked LOST", _DATA_LOST_STATUS)
    click.echo("Nothing was lost")


def founding(data_dir: str, name: str, **cluster: str) -> "tuple[Path, Identity]":
    """Returns the data directory and the identity of the member that the restore flags describe.
    Raises `CommandError`.
    """
    from rusd.config import ConfigError, load
    from rusd.config.validate import check_bootstrap
    from rusd.node.identity import founder

    flags = {"name": name, "data-dir": data_dir or f"{name}.etcd", **cluster}
    try:
        config = load([f"--{each.replace('_', '-')}={text}" for each, text in flags.items()], {})
        check_bootstrap(config)
    except ConfigError as error:
        raise Exit(str(error)) from None
    return Path(config.data_dir), founder(config)


@contextmanager
def _opened(args: tuple[str, ...], subcommand: str) -> "Iterator[BackupReader]":
    """Opens the snapshot that is the command's only argument. Any error in it raises
    `CommandError`.
    """
    from rusd.backup.bbolt import BboltError
    from rusd.backup.reader import BackupReader, DigestError
    from rusd.backup.schema import SchemaError

    if len(args) != 1:
        raise bad_arguments(f"snapshot {subcommand} requires exactly one argument")
    path = Path(args[0])
    try:
        with BackupReader(path) as backup:
            yield backup
    except DigestError as error:
        raise Exit(f"{path}: {error} (pass --skip-hash-check to use it anyway)") from None
    except (BboltError, SchemaError) as error:
        with path.open("rb") as file:
            start = file.read(max(map(len, _COMPRESSED)))
        for begin, program in _COMPRESSED.items():
            if start.startswith(begin):
                raise Exit(f"{path} is compressed: decompress it first with {program}") from None
        raise Exit(f"{path} is corrupt: {error}") from None
    except OSError as error:
        raise Exit(str(error)) from None


@contextmanager
def progress(label: str, size: int) -> "Iterator[ProgressCallback]":
    """Shows a progress bar if stderr is a terminal, and yields the function that advances it."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    with progressbar(length=size, label=label, file=sys.stderr) as bar:
        yield bar.update
        bar.update(size - bar.pos)  # sizes are estimates, so complete the bar


def _with_progress(
    label: str, backup: "BackupReader", work: "Callable[[ProgressCallback], None]"
) -> None:
    with progress(label, backup.size) as advance:
        work(advance)


def _show(session: Session, backup: "BackupReader") -> None:
    """Prints the status of a snapshot as etcdutl does."""
    form = session.printer.name
    if form == "protobuf":
        raise unsupported(form)
    with progress("Reading", backup.size) as advance:
        found = backup.status(advance)
    click.echo(_shown(found, form), nl=False)


def _shown(status: "SnapshotStatus", form: str) -> str:
    document = status.to_json_dict()
    if form == "json":
        return encoded(document)
    if form == "yaml":
        from rusd.console.kubernetes import as_yaml

        return as_yaml(document)
    if form == "fields":
        names = ("Hash", "Revision", "Keys", "Size", "Version")
        values = map(json.dumps, document.values())
        return "".join(f'"{name}" : {text}\n' for name, text in zip(names, values, strict=True))
    size, keys = human(status.total_size), str(status.total_key)
    cells = (f"{status.hash:x}", str(status.revision), keys, size, status.version)
    table = Table(("Hash", "Revision", "Total keys", "Total size", "Version"), [cells])
    return table.lines() if form == "simple" else table.drawn()


snapshot = group(
    "snapshot", "Save, verify and restore snapshots.", save, status, verify, restore, salvage
)
