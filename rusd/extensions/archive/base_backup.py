"""Takes a base backup (a full snapshot) of the running member, and uploads it to the archive."""

from contextlib import suppress
from functools import partial
from hashlib import sha256

from rusd.backup.producer import BackupProducer, OpenBackup
from rusd.extensions.archive.catalog import verify_base_backup_data
from rusd.extensions.archive.codec import ArchiveKey, compress_and_encrypt
from rusd.extensions.archive.context import ArchiveContext, StoreClient
from rusd.extensions.archive.envelope import sign_and_serialize
from rusd.extensions.archive.errors import ArchiveError, InvalidObjectError
from rusd.extensions.archive.layout import base_data_name, manifest_name
from rusd.extensions.archive.objectstore.interface import ByteWriter, ObjectExistsError, ObjectStore
from rusd.extensions.archive.spool import UploadSpool
from rusd.extensions.archive.writer import SegmentWriter
from rusd.pb import archive_pb2 as pb


async def take_base_backup(
    context: ArchiveContext,
    client: StoreClient,
    writer: SegmentWriter,
    spool: UploadSpool,
    key: ArchiveKey,
    follows_gap: bool,
) -> pb.Header:
    """Takes a full snapshot of the member, uploads it to the object store, and returns the uploaded
    manifest.

    The snapshot is taken on a thread while the log advances, so its position is only known to be
    between two segment ends. It becomes restorable at the later one. `follows_gap` records that
    earlier changes are missing from the archive. Raises StoreError, BackupError, ArchiveError, and
    what `SegmentWriter.cut` raises.
    """
    first = writer.last_complete_sequence + 1
    async with BackupProducer(context.engine, context.threads).open() as backup:
        cut = await writer.cut(is_forced=True, with_digest=True)
        assert cut.digest is not None
        if writer.last_gap_sequence >= first:
            cut.digest.cancel()
            raise ArchiveError("history was compacted while the base backup was being taken")
        segment = cut.upload.segment
        manifest = pb.Header.FromString(segment.header.SerializeToString())
        manifest.digest.CopyFrom(await cut.digest)
        manifest.base.CopyFrom(
            pb.Base(
                first_sequence=first,
                segment_hash=segment.header_hash,
                latest_time=cut.latest_time_ms,
                follows_gap=follows_gap,
            )
        )
        # The backup's object names contain this segment's sequence number. Wait for the segment's
        # upload, which proves that no other writer has taken that number.
        await spool.wait_uploaded(manifest.sequence)
        await client.run(partial(_upload, backup, manifest, key))
    return manifest


def _upload(backup: OpenBackup, manifest: pb.Header, key: ArchiveKey, store: ObjectStore) -> None:
    """Uploads a base backup's snapshot and reads it back to verify it. Then adds its size, checksum
    and object version to `manifest`, and uploads the manifest.
    """
    name_parts = manifest.timeline, manifest.base.first_sequence, manifest.sequence
    name = base_data_name(*name_parts, bool(key.id))
    source = _ChecksumAppendingReader(backup)
    with store.writer(name) as target:
        hashed = _HashingWriter(target)
        compress_and_encrypt(source, hashed, key)
    manifest.content.CopyFrom(
        pb.Content(size=hashed.size, sha256=hashed.digest.digest(), raw_size=source.size)
    )
    # Record the object's version. As long as it is unchanged, periodic checks need not download the
    # snapshot data each time.
    manifest.base.version = store.stat(name).version
    try:
        verify_base_backup_data(store, name, manifest.content)
    except InvalidObjectError:
        store.delete([name])
        raise
    # Ignore a manifest that already exists. Either an earlier attempt of this upload wrote it, or
    # it is a forgery. If the archive is encrypted, the check that follows each base backup detects
    # a forgery.
    with suppress(ObjectExistsError):
        store.create(manifest_name(*name_parts), sign_and_serialize(manifest, key)[1])


class _ChecksumAppendingReader:
    """Reads a snapshot, followed by the SHA-256 trailer that etcdutl expects."""

    def __init__(self, backup: OpenBackup) -> None:
        self._backup = backup
        self._remaining = backup.size
        self._digest = sha256()
        self._trailer: bytes | None = None
        self.size = backup.size + self._digest.digest_size

    def read(self, size: int, /) -> bytes:
        chunk = self._backup.read(min(size, self._remaining))
        self._remaining -= len(chunk)
        self._digest.update(chunk)
        if self._remaining:
            return chunk
        trailer = self._digest.digest() if self._trailer is None else self._trailer
        self._trailer = trailer[size - len(chunk) :]
        return chunk + trailer[: size - len(chunk)]


class _HashingWriter:
    def __init__(self, target: ByteWriter) -> None:
        self._target = target
        self.size = 0
        self.digest = sha256()

    def write(self, data: bytes, /) -> int:
        self.size += len(data)
        self.digest.update(data)
        return self._target.write(data)
