"""`rusd init --from`, which creates a cluster from a backup after the loss of all machines.

1. It verifies the backup and the recovery key, and makes sure that no former member responds, and
   that no cluster with a later recovery key writes to the archive.
2. It restores the data to `recovery.part` in the data directory. Up to here, a failure leaves
   nothing behind.
3. It records the backup's name on the machine, which from then on never bootstraps.
4. It moves the data in, and `rusd.cli.setup.bootstrap` writes the other files.

Until the configuration file exists, a repeated command starts over.
"""

import hashlib
import os
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import reduce
from math import ceil
from pathlib import Path
from typing import Final, NamedTuple

from rusd.backup import schema
from rusd.backup.restore import RevisionBump
from rusd.cli.archive import open_catalog
from rusd.cli.archive_end import ClusterArchive
from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup import recovering
from rusd.cli.setup.machine import Machine
from rusd.cli.setup.recovery_sources import Backup, open_file, open_point
from rusd.config import Config, load
from rusd.maintenance.setting_table import ARCHIVE_URL, NO_ARCHIVE
from rusd.membership.local import DataSummary
from rusd.node.identity import bootstrap_identity, initial_membership
from rusd.pb import pki_pb2 as pb
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member
from rusd.pb.settings_pb2 import Setting
from rusd.pki import state as pki
from rusd.pki.directory import PkiDirectory
from rusd.pki.recovery_key import SecretKey, without_lost_machines
from rusd.runtime.files import exists
from rusd.runtime.redaction import redact_urls
from rusd.statemachine.revision_bump import BUMP_NOTICE

_ARCHIVE_RETRY_S: Final = 10.0
_USE_RECOVER: Final = (
    "Nothing was changed. While one of its machines is left, run `rusd recover` there. For a "
    "drill, leave out the recovery key, and choose an address of its own"
)


@dataclass(frozen=True, slots=True)
class Source:
    """What the command line says about the backup."""

    location: str
    """A snapshot file, a data directory, or an archive's URL."""
    key_file: Path | None = None
    at: str | None = None
    timeline: str = ""
    bump_revision: int | None = None

    @property
    def is_archive(self) -> bool:
        return "://" in self.location

    @property
    def digest(self) -> str:
        """Equal for a repeated command, and different for one that would restore anything else."""
        location = self.location if self.is_archive else os.path.abspath(self.location)
        choices = location, bool(self.key_file), self.at, self.timeline, self.bump_revision
        return hashlib.sha256(repr(choices).encode()).hexdigest()[:16]


class _ArchivedSeal(NamedTuple):
    """The sealed CAs of one timeline."""

    content: bytes
    live_until: float
    """The Unix time until which the timeline's cluster counts as running."""


def restore_machine(
    machine: Machine, source: Source, settings: dict[str, str], chosen: Mapping[str, str]
) -> pb.State | None:
    """Gives a new machine the backup's data, and adds the cluster's archive to `settings`. `chosen`
    are the operator's flags, which replace the backup's settings.

    Returns the CAs that the recovery key has brought back, or None without that key.
    """
    if not source.is_archive and (source.at or source.timeline):
        raise CommandError("--at and --timeline need an archive's URL in --from")
    # The error omits the value, which may be the key in place of its file.
    if source.key_file and not exists(source.key_file):
        raise CommandError("--recovery-key-file names no existing file, and nothing was changed")
    keys = SecretKey.read_all(source.key_file) if source.key_file else []
    config = machine.check_new(settings, may_have_data=bool(machine.record().restored_from))
    with ExitStack() as opened:
        for directory in map(Path, filter(None, (config.data_dir, config.wal_dir))):
            if not exists(directory):
                opened.callback(_remove_if_empty, directory)
        staged = opened.enter_context(recovering.staging(machine, config))
        timeline = _choose_timeline(source, config) if source.is_archive else ""
        backup = opened.enter_context(
            open_point(
                ClusterArchive(source.location, timeline), config, source.at, staged.directory
            )
            if source.is_archive
            else open_file(Path(source.location))
        )
        stored = {name: Setting.FromString(row) for name, row in backup.reader.setting_rows()}
        url = next((x.value for x in stored.values() if x.name == ARCHIVE_URL), NO_ARCHIVE)
        url = source.location if source.is_archive else url
        former_ids, former_urls = backup.reader.former_members()
        state = None
        notes: list[str] = []
        if keys:
            state, key = _unseal(source, keys, backup, url, timeline, machine.host.time(), notes)
            machines = (x for x in state.records if x.file and not x.is_revoked)
            urls = sorted({*former_urls, *(each.place.peer_url for each in machines)} - {""})
            _refuse_if_running(machine, settings, state, urls)
            notice = key.sign_notice(int(machine.host.time() * 1_000_000))
            state = without_lost_machines(state, notice, urls)
        # Safety: without the key, this may be a drill, which must stay out of the real archive.
        if keys and url != NO_ARCHIVE:
            settings.setdefault(ARCHIVE_URL, url)
            machine.check_settings(settings)
        elif url != NO_ARCHIVE and ARCHIVE_URL not in chosen:
            notes.append("The archive is off. `rusd config set archive-url URL` turns it on.")
        if dialer := machine.host.find_dialer(config.listen_peer_urls):
            raise CommandError(
                f"a cluster has a member at this address, which {dialer} keeps dialing. "
                f"{_USE_RECOVER}"
            )
        bump = RevisionBump.from_flag(source.bump_revision, backup.revision)
        if source.bump_revision is None:
            recovering.refuse_wrong_clock(machine.host.time(), backup)
            notes.append(BUMP_NOTICE)
        else:
            # The point in an archive may be later than its last record.
            bump = bump._replace(revisions=0, min_revision=backup.revision + bump.revisions)
        identity = bootstrap_identity(config)
        membership = initial_membership(identity)
        # The former members' IDs let `rusd recover` accept the older backups too.
        membership.removed = former_ids
        rows = [*membership.rows()]
        for name, setting in stored.items():
            is_replaced = setting.name in chosen or setting.name == ARCHIVE_URL
            rows.append((name, None if is_replaced else setting.SerializeToString()))
        try:
            recovering.restore_backup(backup, identity, staged, bump, rows)
        except OSError as error:
            raise CommandError(f"cannot restore, and nothing was changed: {error}") from None
        own = Member(clientURLs=[settings["advertise-client-urls"]])
        machine.write_record(
            MachineRecord(state=MachineRecord.MEMBER, own=own, restored_from=source.digest)
        )
        recovering.commit(machine, config, staged, has_data=True)
        losses = [f"LOST: {each}." for each in backup.losses]
        for line in (f"Restored {backup}.", *losses, *notes, *_advise_clients(backup, keys)):
            machine.host.echo(line)
    return state


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()


def _choose_timeline(source: Source, config: Config) -> str:
    with open_catalog(source.location, config.archive_key_file, _ARCHIVE_RETRY_S) as catalog:
        return catalog.choose_timeline(source.timeline or catalog.last_timeline()).name


def _unseal(
    source: Source,
    keys: Sequence[SecretKey],
    backup: Backup,
    url: str,
    timeline: str,
    now: float,
    notes: list[str],
) -> tuple[pb.State, SecretKey]:
    """Returns the latest state that the backup and the archive at `url` have, and the key that was
    in force in it. Adds what the operator should know to `notes`. Fails while a cluster that the
    keys cannot retire writes to the archive.
    """
    archived: dict[str, _ArchivedSeal] = {}
    try:
        archived = _read_archived_seals(url) if url != NO_ARCHIVE else {}
    except CommandError as error:
        if source.is_archive:
            raise
        notes.append(f"The archive, which may be more recent, is unreadable: {error}")
    own = backup.reader.seal()
    if source.is_archive:
        # A timeline that has only just begun may have no seal yet.
        own = next((x.content for name, x in reversed(archived.items()) if name <= timeline), b"")
    if not own:
        raise CommandError(
            f"{backup.name} has no sealed CAs, because its cluster had no recovery key. Nothing "
            "was changed. Without --recovery-key-file, the data is restored with new CAs"
        )

    def open_seal(sealed: bytes) -> pb.State | None:
        return next((x for key in keys if (x := key.unseal(sealed)) is not None), None)

    first = open_seal(own)
    if first is None:
        needed = (
            "the cluster's latest key, even for an earlier point"
            if source.is_archive
            else "the key that the cluster had at that time"
        )
        raise CommandError(
            f"{source.key_file} does not open {backup.name}, and nothing was changed. Give "
            f"{needed}. Without one, the data is restored with new CAs"
        )
    opened = {name: x for name, seal in archived.items() if (x := open_seal(seal.content))}
    # Safety: the archive may have later revocations, and a later rotation.
    later = [x for x in opened.values() if pki.is_same_cluster(x, first)]
    state = reduce(pki.merge, later, first)
    # The clusters of the earlier timelines retire on the notices that the opened states carry.
    if successors := [name for name in archived if name > max(opened, default="")]:
        last = max(successors, key=lambda name: archived[name].live_until)
        # Safety: clients would trust two clusters, and neither would retire the other.
        if (wait_s := archived[last].live_until - now) > 0:
            raise CommandError(
                f"a cluster with another recovery key may still be running: it has recently "
                f"written timeline {last} to {redact_urls(url)}, and this key cannot retire it. "
                f"To replace it, stop all its machines. Then add its key to {source.key_file}, or "
                f"repeat this command in {ceil(wait_s)} s. {_USE_RECOVER}"
            )
        notes.append(
            "The archive's latest certificates are sealed to another recovery key, so the cluster "
            "has replaced this one, or was restored before. Stop any machine that is left of it: "
            "it does not retire, and clients trust it too."
        )
    if not source.is_archive and later:
        notes.append(f"The archive may have later data: to use it, give --from {redact_urls(url)}.")
    elif not source.is_archive:
        notes.append("Repeat any `rusd cert issue` or `rusd cert revoke` since this backup.")
    return state, next(x for x in keys if x.public().verifier == state.recovery_key.verifier)


def _read_archived_seals(url: str) -> dict[str, _ArchivedSeal]:
    """Returns the seals by timeline, oldest first. Raises CommandError."""
    # Imported here because the archive's packages are optional.
    from rusd.extensions.archive.inspection import live_until
    from rusd.extensions.archive.seals import read_seal

    with open_catalog(url, "", _ARCHIVE_RETRY_S, needs_key=False) as catalog:
        return {
            name: _ArchivedSeal(seal, live_until(timeline))
            for name, timeline in catalog.timelines.items()
            if (seal := read_seal(catalog.store, name))
        }


def _refuse_if_running(
    machine: Machine, settings: Mapping[str, str], state: pb.State, urls: Sequence[str]
) -> None:
    """Safety: the notice would retire a cluster that works, or a machine with newer data."""
    with tempfile.TemporaryDirectory() as scratch:
        directory = PkiDirectory(Path(scratch), machine.host.time)
        directory.derive_files(state, settings["name"], ())
        flags = {**settings, **directory.server_flags()}
        config = load([f"--{name}={value}" for name, value in flags.items()], {})
        replies = machine.host.probe(config, [(url,) for url in urls], DataSummary())
    if running := [each.urls[0] for each in replies if each.phase is not None]:
        raise CommandError(f"the backup's cluster still runs at {running[0]}. {_USE_RECOVER}")


def _advise_clients(backup: Backup, keys: Sequence[SecretKey]) -> list[str]:
    if keys:
        return [
            "The backup's CAs are in force, so the clients' files from those CAs keep working. If "
            "they were rotated since, the retired CAs are trusted again, and newer files do not "
            "work: run `rusd cert rotate-ca`, and `rusd cert issue` for each client.",
            "Give the clients the new machines' addresses, unless they are the same. A lost "
            "machine that returns is retired, and keeps its data. If it has a later recovery key "
            "than this backup, you must stop it yourself.",
        ]
    lines = ["The cluster has new CAs, so each client must change:"]
    if backup.reader.is_from_rusd() and backup.reader.seal():
        lines.insert(0, "To keep the clients' files, start over with --recovery-key-file.")
    lines += [
        "  - It needs the new CA, and a certificate. `rusd cert issue USER` writes both, and keeps "
        "the user's roles and password. For Kubernetes, run `rusd cert kubeadm`.",
        "  - If its certificate is from a CA that you gave in --client-ca, it only needs the new "
        "CA, and an https:// endpoint.",
    ]
    if backup.reader.auth().get(schema.AUTH_ENABLED) != b"\x01":
        lines.append(
            "  - Authentication was off, and is on now. A client needs a user with the common name "
            "of its certificate, and a role: `rusd cert issue USER --role root` creates both."
        )
    return lines
