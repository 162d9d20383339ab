"""Warns before this member's certificates expire."""

import asyncio
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

from rusd.runtime.log import Logger
from rusd.tls.reload import Reloaded, read_certificates

_DAY: Final = 24 * 3600.0
_SOON: Final = 30
"""A daily warning is logged for a certificate that expires within this many days."""


class Expiry:
    """Tracks when this member's certificates expire, and logs a daily warning for those that expire
    soon.
    """

    def __init__(self, files: Iterable[str], log: Logger) -> None:
        """Raises TlsError if a certificate file cannot be read."""
        self._files, self._log = sorted({*files} - {""}), log
        self._ends = Reloaded(self._read, self._files, log)
        self._look()

    def _read(self) -> dict[tuple[str, ...], float]:
        return {
            (file,): read_certificates(file)[0].not_valid_after_utc.timestamp()
            for file in self._files
        }

    def ends(self) -> dict[tuple[str, ...], float]:
        """Returns each certificate's expiry as a Unix timestamp, keyed by a 1-tuple of its file
        path.
        """
        return self._ends.get()

    def expiring(self) -> Iterator[tuple[str, bool]]:
        """Yields a message for each certificate that expires soon, and whether it has expired."""
        now = datetime.now(UTC).timestamp()
        for (file,), end in self.ends().items():
            days = int((end - now) // _DAY)
            if days < _SOON:
                when = f"expires in {days} days" if days >= 0 else "has expired"
                yield f"the certificate {file} {when}", days < 0

    def _look(self) -> None:
        """Logs a warning for each certificate that expires soon, and repeats after a day."""
        asyncio.get_running_loop().call_later(_DAY, self._look)
        for message, _ in self.expiring():
            self._log.warn(f"{message}; a renewed file is reloaded without a restart")
