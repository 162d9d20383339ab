"""Proves that an archive can be restored, by restoring it and comparing the result.

With `--archive-verify`, the leader runs `python -m rusd.extensions.archive.verify URL KEY-FILE
TIMELINE`.
"""

import shutil
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from rusd.auth.store import AuthStore
from rusd.backup.reader import ProgressBarFactory
from rusd.backup.restore import RevisionBump, restore
from rusd.config import load
from rusd.extensions.archive.catalog import Catalog
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.digest import compute_digest
from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.restore import (
    NEWEST_TARGET,
    READ_ERRORS,
    BackupChain,
    RecoveryPoint,
    RecoveryTarget,
    no_progress,
    prepare_recovery,
    recovery_point_at_end,
)
from rusd.mvcc.store.backend import get, scan_prefix
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.metadata import TOTALS_ROW, TOTALS_STRUCT
from rusd.node.identity import bootstrap_identity
from rusd.pb.archive_pb2 import Digest, Summary
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.storage.datadir import current_database
from rusd.storage.engine import open_read_only, open_state_table

RESTORE_RETRY_TIMEOUT_S: Final = 120.0
"""How long a restore retries a failing object store request before it gives up."""


class RestoreMismatchError(ArchiveError):
    """A restored state differs from the one that the cluster recorded."""


@dataclass(frozen=True, slots=True)
class VerifyResult:
    """The result of a successful test restore."""

    timeline: str
    base: RecoveryPoint
    hashed_point: RecoveryPoint
    """The newest point for which the archive holds a hash of the cluster's keys, leases and auth
    data. The test restore was compared with that hash.
    """
    newest: RecoveryPoint
    summary: Summary
    is_authenticated: bool

    def __str__(self) -> str:
        checks = "authentic" if self.is_authenticated else "intact (not authenticated: no key)"
        return (
            f"Verified revisions {self.base.revision} to {self.newest.revision} of timeline "
            f"{self.timeline}: all objects are {checks}, and no revision is missing.\n"
            f"Restored {self.hashed_point}: keys, leases, users, roles and the auth flag match the "
            "cluster's hashes.\n"
            f"Restored the newest point, {self.newest}: {self.summary.keys:,} keys, "
            f"{self.summary.leases:,} leases and the auth revision match the cluster's counts."
        )


def verify(
    catalog: Catalog, name: str, scratch: Path, progress: ProgressBarFactory
) -> VerifyResult:
    """Test-restores the newest base backup and all later changes in the directory `scratch`, and
    compares the result with the hashes and counts that the cluster recorded.

    `name` selects the archive timeline, and may be empty if there is only one candidate. Raises
    RestoreMismatchError and the other `READ_ERRORS`.
    """
    timeline = catalog.choose_timeline(name)
    recovery = prepare_recovery(catalog, timeline, NEWEST_TARGET, scratch, progress)
    if recovery.warnings:
        raise ArchiveError(f"{recovery.warnings[0]}, a restore would still succeed")
    chain = recovery.chain
    newest = recovery.point
    digests = [header.digest for header in chain.headers if header.HasField("digest")]
    expected = max(digests, key=lambda digest: digest.index)
    hashed = chain.locate(RecoveryTarget(index=expected.index))
    assert hashed is not None, "a digest is never ahead of its segment"
    summary, digest = _restore(chain, hashed, scratch, progress)
    for what, is_equal in (
        ("keys", digest.keys == expected.keys),
        ("leases, users or roles", digest.state == expected.state),
    ):
        if not is_equal:
            raise RestoreMismatchError(f"the restored {what} at {hashed} differ from the cluster's")
    if newest.index != hashed.index:
        summary, _ = _restore(chain, newest, scratch, progress)
    if summary != chain.last_header.summary:
        raise RestoreMismatchError(
            f"the restored number of keys or leases, or the auth revision, at {newest} differs "
            "from the cluster's"
        )
    manifest = chain.base.manifest
    base = recovery_point_at_end(manifest)
    is_authenticated = bool(manifest.key_id)
    return VerifyResult(timeline.name, base, hashed, newest, summary, is_authenticated)


def count_mismatch(chain: BackupChain, point: RecoveryPoint, data: Path) -> str:
    """Describes how the data directory `data`, restored to `point`, differs from the cluster's
    counts; "" if it does not. They are known only at the end of a segment. Raises OSError.
    """
    expected = {each.end.index: each.summary for each in chain.headers}.get(point.index)
    if expected is None or not point.is_whole_entry:
        return ""
    with open_state_table(current_database(data / "member")) as state:
        keys, _, leases = TOTALS_STRUCT.unpack(get(state, TOTALS_ROW) or b"")
    if (keys, leases) == (expected.keys, expected.leases):
        return ""
    return (
        f"the archive has {keys} keys and {leases} leases at {point}, but the cluster had "
        f"{expected.keys} and {expected.leases}"
    )


def _restore(
    chain: BackupChain, point: RecoveryPoint, scratch: Path, progress: ProgressBarFactory
) -> tuple[Summary, Digest]:
    data = scratch / "restored"
    with chain.open(point) as backup, progress("Restoring", backup.size) as advance:
        restore(
            backup,
            bootstrap_identity(load((), {})),
            data,
            "",
            RevisionBump(min_revision=point.revision),
            advance,
        )
    with open_read_only(current_database(data / "member")) as tables:
        lessor = Lessor(lambda: 0.0)
        lessor.load(scan_prefix(tables.state, ROW_PREFIX))
        keyspace = Keyspace(tables, lessor)
        auth = AuthStore.load(tables.state)
        summary = Summary(keys=keyspace.key_count, leases=len(lessor), auth_revision=auth.revision)
        digest = run_to_completion(compute_digest(keyspace))
    shutil.rmtree(data)
    return summary, digest


def main(url: str, key_file: str, timeline: str, scratch: str) -> int:
    """Runs a test restore of `timeline` in the directory `scratch`, prints the result, and returns
    the process's exit status.
    """
    try:
        with (
            closing(open_store(url, RESTORE_RETRY_TIMEOUT_S)) as store,
            TemporaryDirectory(dir=scratch) as path,
        ):
            catalog = Catalog(store, Keyring.load(key_file))
            print(verify(catalog, timeline, Path(path), no_progress))
    except READ_ERRORS as error:
        print(error)
        return 1
    return 0


if __name__ == "__main__":
    raise SystemExit(main(*sys.argv[1:]))
