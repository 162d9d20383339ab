"""Compresses what goes into an archive, and encrypts it if there is a key.

Both forms are those of common programs: `age -d -i KEY-FILE | zstd -d` reads every object.
"""

from collections.abc import Iterable, Sequence
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

import zstandard

from rusd.storage.objects import Reader, Writer

if TYPE_CHECKING:
    from pyrage.x25519 import Identity, Recipient

_LEVEL: Final = 3
_QUICK_LEVEL: Final = 1
"""For changes: half of the time. They come all day long, and take little room."""
_PIECE: Final = 1 << 20


class KeyFileError(Exception):
    """The key file cannot be used; the text says why."""


class UnreadableError(Exception):
    """An object is not what was written, or is encrypted for another key."""


class Codec:
    """Makes objects from data, and back."""

    def __init__(
        self, recipients: "Sequence[Recipient]" = (), identities: "Sequence[Identity]" = ()
    ) -> None:
        """Without `recipients`, objects are not encrypted."""
        self._recipients, self._identities = recipients, identities
        self._packers: list[zstandard.ZstdCompressor] = []
        """Those that no thread uses. To make one takes as long as to compress 100 KiB."""

    @classmethod
    def with_key(cls, path: str) -> Self:
        """With the key in a file that `age-keygen` has made; an empty path stands for no key. A
        file with the public key alone is enough to write. Raises KeyFileError.
        """
        if not path:
            return cls()
        import pyrage

        try:
            lines = Path(path).read_text(encoding="utf-8").split()
            identities = [
                pyrage.x25519.Identity.from_str(line)
                for line in lines
                if line.startswith("AGE-SECRET-KEY-")
            ]
            recipients = [
                pyrage.x25519.Recipient.from_str(line) for line in lines if line.startswith("age1")
            ]
        except OSError as error:
            raise KeyFileError(f"the archive's key file {path}: {error.strerror}") from None
        except (ValueError, pyrage.IdentityError, pyrage.RecipientError) as error:
            raise KeyFileError(f"{path} is no key file of age: {error}") from None
        recipients = recipients or [identity.to_public() for identity in identities]
        if not recipients:
            raise KeyFileError(f"{path} has no key of age: `age-keygen -o {path}` makes one")
        return cls(recipients, identities)

    @property
    def encrypts(self) -> bool:
        return bool(self._recipients)

    @property
    def reads(self) -> bool:
        """Whether it can read what it writes."""
        return bool(self._identities) or not self._recipients

    def pack(self, data: bytes | memoryview) -> bytes:
        """Compresses some data. Several results, one after the other, are one object for zstd."""
        try:
            packer = self._packers.pop()
        except IndexError:  # none, or other threads use them
            packer = zstandard.ZstdCompressor(_QUICK_LEVEL, write_checksum=True)
        packed = packer.compress(data)
        self._packers.append(packer)
        return packed

    def close(self, pieces: Iterable[bytes | memoryview]) -> bytes:
        """The object for some data, which comes in pieces. They are compressed together: that takes
        longer than to `pack` each, and of many that are short and alike makes far less.
        """
        frame = zstandard.ZstdCompressor(_QUICK_LEVEL, write_checksum=True).compressobj()
        return self.seal([*map(frame.compress, pieces), frame.flush()])

    def seal(self, frames: Iterable[bytes]) -> bytes:
        """The object of compressed data."""
        packed = b"".join(frames)
        if not self._recipients:
            return packed
        import pyrage

        return bytes(pyrage.encrypt(packed, self._recipients))

    def open(self, content: bytes) -> bytes:
        """The data of an object. Raises what `copy` does."""
        found = BytesIO()
        self.copy(BytesIO(content), found)
        return found.getvalue()

    def write(self, source: Reader, target: Writer) -> None:
        """Writes the object for the data in `source`."""
        packed = zstandard.ZstdCompressor(_LEVEL, write_checksum=True).stream_reader(source)
        if not self._recipients:
            while piece := packed.read(_PIECE):
                target.write(piece)
            return
        import pyrage

        pyrage.encrypt_io(packed, target, self._recipients)

    def copy(self, source: Reader, target: Writer) -> None:
        """Writes the data of an object. Raises KeyFileError if there is no key for it, and
        UnreadableError.
        """
        start = source.read(len(_AGE))
        rest = _Continued(start, source)
        unpacked = _Unpacked(target)
        if start == _AGE:
            import pyrage

            if not self._identities:
                raise KeyFileError(
                    "the archive is encrypted: --archive-key-file names a file with its secret key"
                )
            try:
                pyrage.decrypt_io(rest, unpacked, self._identities)
            except (pyrage.DecryptError, OSError) as error:
                if isinstance(error, OSError) and error.errno is not None:
                    raise  # `target` cannot be written
                if "No matching keys" in str(error):
                    raise KeyFileError("the archive is encrypted for another key") from None
                raise UnreadableError(str(error)) from None
        else:
            while piece := rest.read(_PIECE):
                unpacked.write(piece)
        unpacked.finish()


_AGE: Final = b"age-encryption.org/v1"
"""How encrypted objects begin."""


class _Continued:
    """Some bytes, and then the rest of a file."""

    def __init__(self, start: bytes, rest: Reader) -> None:
        self._start, self._rest = start, rest

    def read(self, size: int = -1, /) -> bytes:
        start, self._start = self._start, b""
        return start or self._rest.read(size)


class _Unpacked:
    """A file that takes compressed data, and writes what it stands for to another file."""

    def __init__(self, target: Writer) -> None:
        self._target, self._unpacker = target, zstandard.ZstdDecompressor()
        self._frame = self._unpacker.decompressobj()

    def write(self, data: bytes) -> int:
        rest = data
        while rest:
            if self._frame.eof:
                self._frame = self._unpacker.decompressobj()
            try:
                self._target.write(self._frame.decompress(rest))
            except zstandard.ZstdError as error:
                raise UnreadableError(str(error)) from None
            rest = self._frame.unused_data
        return len(data)

    def flush(self) -> None:
        """For `pyrage`."""

    def finish(self) -> None:
        """Raises UnreadableError unless all data came."""
        if not self._frame.eof:
            raise UnreadableError("its end is missing")
