"""Keys, encryption and compression.

Content is compressed with zstd and then encrypted with age, so `age -d -i KEY | zstd -d` reads a
base backup. age does not authenticate the sender: anyone with the public key can encrypt. So
headers also carry an HMAC whose key is derived from the secret key (`envelope.py`).
"""

import hmac
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final, Self, cast

import pyrage
import zstandard

from rusd.extensions.archive.errors import ArchiveKeyError, InvalidObjectError
from rusd.extensions.archive.objectstore.interface import ByteReader, ByteWriter

CHUNK_BYTES: Final = 1 << 20
_BASE_ZSTD_LEVEL: Final = 3
_SEGMENT_ZSTD_LEVEL: Final = 1
"""The zstd compression level for archived changes. It is low because compression competes with
client writes for CPU: level 1 takes half the time of level 3.
"""
_MAX_WINDOW_BYTES: Final = 8 << 20
"""The largest zstd window that decompression accepts, which limits its memory use. The compression
levels that rusd uses need at most 2 MiB.
"""
_KEY_ID_BYTES: Final = 8
_SECRET_KEY_PATTERN: Final = re.compile(r"AGE-SECRET-KEY-1[0-9A-Z]+")
_PUBLIC_KEY_PATTERN: Final = re.compile(r"(Public key: )?age1[0-9a-z]+")
"""A public key, as `age-keygen` prints it beside the secret one."""


@dataclass(frozen=True, slots=True)
class ArchiveKey:
    """A key that encrypts (age) and authenticates (HMAC) archive objects. The special key
    `PLAINTEXT` does not encrypt, and only detects corruption.
    """

    id: bytes
    mac_key: bytes = field(repr=False)
    identity: Any = field(repr=False)
    """The age secret key (a `pyrage.x25519.Identity`); None for an unencrypted archive."""

    def encrypt(self, data: bytes) -> bytes:
        """Encrypts `data` in the age format. The `PLAINTEXT` key returns it unchanged."""
        if self.identity is None:
            return data
        return bytes(pyrage.encrypt(data, [self.identity.to_public()]))

    def decrypt(self, content: bytes) -> bytes:
        """Decrypts age-encrypted `content`. The `PLAINTEXT` key returns it unchanged. Raises
        InvalidObjectError.
        """
        if self.identity is None:
            return content
        try:
            return bytes(pyrage.decrypt(content, [self.identity]))
        except (pyrage.DecryptError, OSError) as error:
            raise InvalidObjectError(f"decryption failed: {error}") from None


PLAINTEXT: Final = ArchiveKey(b"", b"", None)


@dataclass(frozen=True, slots=True)
class Keyring:
    """The keys with which archive objects may be decrypted and authenticated. A keyring with secret
    keys rejects unencrypted objects, which could be forged.
    """

    keys: Sequence[ArchiveKey] = (PLAINTEXT,)
    """The keys from `--archive-key-file`, or only `PLAINTEXT` without one. A member proposes the
    first one as the key that the cluster encrypts with.
    """
    skips_authentication: bool = False
    """Whether object headers written with an unknown key are accepted without checking their HMAC.
    This is only for status reports, never for a restore.
    """
    commented_out: Mapping[bytes, int] = field(default_factory=dict)
    """The line number of each key in the key file's comments, by key ID. Only errors use it."""

    @classmethod
    def load(cls, path: str) -> Self:
        """Reads a file made by `age-keygen`, which has one key per line, and comments that start
        with `#`. An empty path means no key. Raises ArchiveKeyError.
        """
        if not path:
            return cls()
        try:
            text = Path(path).read_text(encoding="utf-8-sig", errors="replace")
        except OSError as error:
            raise ArchiveKeyError(f"cannot read the key file {path}: {error.strerror}") from None
        keys: list[ArchiveKey] = []
        commented_out: dict[bytes, int] = {}
        for number, line in enumerate(text.split("\n"), 1):
            content, _, comment = (each.strip() for each in line.partition("#"))
            for secret in _SECRET_KEY_PATTERN.findall(comment):
                with suppress(pyrage.IdentityError):
                    commented_out[_derive_key(secret).id] = number
            if not content or _PUBLIC_KEY_PATTERN.fullmatch(content):
                continue
            try:
                keys.append(_derive_key(content))
            except pyrage.IdentityError:
                # Skipping the line could make the next key the one that encrypts.
                raise ArchiveKeyError(
                    f"{path} is not a valid age key file: line {number} is neither one secret key"
                    " nor a comment that starts with #, or the file is not saved as UTF-8"
                ) from None
        if not keys and commented_out:
            raise ArchiveKeyError(
                f"{path} has a secret age key only in a comment, on line"
                f" {min(commented_out.values())}. To read an archive that was encrypted with it,"
                " restore that line by removing its #. Create a new key with `rusd archive keygen`"
            )
        if not keys:
            raise ArchiveKeyError(
                f"{path} contains no secret age key, and a public key cannot authenticate the "
                "archive. Create a key with `rusd archive keygen FILE`"
            )
        return cls(keys, commented_out=commented_out)

    def find(self, key_id: bytes) -> ArchiveKey | None:
        """Returns the key with this ID, or None."""
        return next((key for key in self.keys if key.id == key_id), None)

    def require(self, key_id: bytes) -> ArchiveKey:
        """Returns the key with this ID. Raises ArchiveKeyError."""
        key = self.find(key_id)
        if key is not None:
            return key
        if not key_id:
            raise ArchiveKeyError(
                "it is not encrypted, so it cannot be authenticated. To trust a timeline that was "
                "written without a key, omit --archive-key-file"
            )
        if line := self.commented_out.get(key_id):
            raise ArchiveKeyError(
                f"it is encrypted with the key that is commented out on line {line} of"
                " --archive-key-file. Restore that line, without its # and below the current key"
            )
        if self.find(PLAINTEXT.id) is not None:
            raise ArchiveKeyError("it is encrypted. Pass its secret key with --archive-key-file")
        raise ArchiveKeyError("it is encrypted with a key that --archive-key-file does not contain")


def _derive_key(secret: str) -> ArchiveKey:
    identity = pyrage.x25519.Identity.from_str(secret)
    key_id, mac_key = (
        hmac.digest(str(identity).encode(), b"rusd archive v1 " + purpose, "sha256")
        for purpose in (b"key id", b"authentication")
    )
    return ArchiveKey(key_id[:_KEY_ID_BYTES], mac_key, identity)


class Compressor:
    """A thread-safe zstd compressor for archived changes. Each call returns one frame, and frames
    may be concatenated.
    """

    def __init__(self) -> None:
        self._idle_compressors: list[zstandard.ZstdCompressor] = []
        """Compressors for reuse: creating one takes as long as compressing 100 KiB."""

    def compress(self, data: bytes | memoryview) -> bytes:
        """Returns `data` as one zstd frame."""
        try:
            compressor = self._idle_compressors.pop()
        except IndexError:
            compressor = zstandard.ZstdCompressor(_SEGMENT_ZSTD_LEVEL, write_checksum=True)
        frame = compressor.compress(data)
        self._idle_compressors.append(compressor)
        return frame


def decompress(frames: bytes, size: int) -> bytes:
    """Decompresses zstd frames to exactly `size` bytes, allocating no more.

    Raises InvalidObjectError.
    """
    decompressor = zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW_BYTES)
    try:
        data = decompressor.stream_reader(frames, read_across_frames=True).read(size + 1)
    except zstandard.ZstdError as error:
        raise InvalidObjectError(f"decompression failed: {error}") from None
    if len(data) != size:
        raise InvalidObjectError("the content does not have the size that its header states")
    return data


def compress_and_encrypt(source: ByteReader, target: ByteWriter, key: ArchiveKey) -> None:
    """Compresses and encrypts a base backup. Raises what `source` and `target` raise."""
    compressor = zstandard.ZstdCompressor(_BASE_ZSTD_LEVEL, write_checksum=True)
    compressed = compressor.stream_reader(cast(IO[bytes], source))
    if key.identity is None:
        while chunk := compressed.read(CHUNK_BYTES):
            target.write(chunk)
        return
    with _capturing_errors(compressed) as reader, _capturing_errors(target) as writer:
        pyrage.encrypt_io(reader, writer, [key.identity.to_public()])


def decrypt_and_decompress(
    source: ByteReader, target: ByteWriter, key: ArchiveKey, size: int
) -> None:
    """Decrypts and decompresses a base backup, which must have exactly `size` bytes.

    Raises InvalidObjectError, and what `source` and `target` raise.
    """
    limited = _LimitedWriter(target, size)
    decompressor = zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW_BYTES)
    sink = decompressor.stream_writer(cast(IO[bytes], limited), write_size=CHUNK_BYTES)
    try:
        if key.identity is None:
            while chunk := source.read(CHUNK_BYTES):
                sink.write(chunk)
        else:
            with _capturing_errors(source) as reader, _capturing_errors(sink) as writer:
                try:
                    pyrage.decrypt_io(reader, writer, [key.identity])
                except (pyrage.DecryptError, OSError) as error:
                    raise InvalidObjectError(f"decryption failed: {error}") from None
    except zstandard.ZstdError as error:
        raise InvalidObjectError(f"decompression failed: {error}") from None
    if limited.remaining:
        raise InvalidObjectError("the content is shorter than its manifest states")


@contextmanager
def _capturing_errors(stream: object) -> Iterator["_ErrorCapturingStream"]:
    """Wraps a stream for pyrage, and raises the stream's exception at the end of the block.

    pyrage turns such an exception into a text, and ignores one in its last write.
    """
    guarded = _ErrorCapturingStream(stream)
    try:
        yield guarded
    finally:
        if guarded.error is not None:
            raise guarded.error from None


class _ErrorCapturingStream:
    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self.error: Exception | None = None

    def read(self, size: int) -> bytes:
        return bytes(self._call(self._stream.read, size))

    def write(self, data: bytes) -> int:
        self._call(self._stream.write, data)
        return len(data)

    def flush(self) -> None:
        pass

    def _call(self, method: Any, argument: object) -> Any:
        # After a failure, raise the same error instead of calling the stream again. pyrage, the
        # encryption library, repeats a failed write when it drops its buffer.
        if self.error is not None:
            raise self.error
        try:
            return method(argument)
        except Exception as error:
            self.error = error
            raise


class _LimitedWriter:
    def __init__(self, target: ByteWriter, size: int) -> None:
        self._target = target
        self.remaining = size

    def write(self, data: bytes) -> int:
        self.remaining -= len(data)
        if self.remaining < 0:
            raise InvalidObjectError("the content is longer than its manifest states")
        return self._target.write(data)
