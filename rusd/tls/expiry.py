"""Warns before this member's certificates expire."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from math import inf
from typing import Final

from rusd.runtime.log import Logger
from rusd.runtime.time_format import format_utc_time
from rusd.tls.reload import FileReloader, read_certificates

_SECONDS_PER_DAY: Final = 24 * 3600.0
_WARN_BEFORE_EXPIRY_DAYS: Final = 30
"""A daily warning is logged for a certificate that expires within this many days."""
_OVERDUE_FRACTION: Final = 0.25
"""A member renews its own certificate when half of the lifetime remains. With only this part left,
several attempts have failed.
"""


class CertExpiryMonitor:
    """Tracks when this member's certificates expire, and logs a daily warning for those that expire
    soon.
    """

    def __init__(
        self,
        files: Iterable[str],
        reload_errors: Callable[[], list[str]],
        log: Logger,
        self_renewed: Iterable[str] = (),
    ) -> None:
        """Reads the expiry times of the certificate `files`, and starts the daily check. Raises
        TlsError if a file cannot be read. `reload_errors` is that of `TlsEndpoints`.

        The member itself renews the files in `self_renewed`. Their whole lifetime may be shorter
        than 30 days, so `overdue` reports them, and `expiring` and the daily check do not.
        """
        self.self_renewed = frozenset(self_renewed)
        self.lifetime_s = inf
        """The lifetime of those certificates, which the extension that renews them sets."""
        self.issued: Callable[[], Mapping[str, float]] = dict
        """Returns when the next of the clients' certificates expire, by their descriptions. Only a
        member with `--pki-dir` knows them.
        """
        self._files = sorted({*files} - {""})
        self._log = log
        self._expiry_times = FileReloader(self._read_expiry_times, self._files, log)
        self._reload_errors = reload_errors
        self._loaded_times = self._expiry_times.get()
        self._warn_daily()

    def _read_expiry_times(self) -> dict[tuple[str, ...], float]:
        return {
            (file,): read_certificates(file)[0].not_valid_after_utc.timestamp()
            for file in self._files
        }

    def expiry_times(self) -> dict[tuple[str, ...], float]:
        """Returns each certificate's expiry as a Unix timestamp, keyed by a 1-tuple of its file
        path. A renewal counts only once it is in use.
        """
        times = self._expiry_times.get()
        if self._reload_errors():
            return {file: min(times[file], loaded) for file, loaded in self._loaded_times.items()}
        self._loaded_times = times
        return times

    def all_expiry_times(self) -> dict[tuple[str, ...], float]:
        """Like `expiry_times`, with the certificates in `issued`."""
        return self.expiry_times() | {(name,): at for name, at in self.issued().items()}

    def next_expiry(self) -> int:
        """Returns the Unix time at which the first certificate expires, or 0 if there is none."""
        return int(min(self.all_expiry_times().values(), default=0))

    def expiring(self) -> Iterator[tuple[str, str, bool]]:
        """Yields (file, warning message, whether it has expired) for each certificate that has
        expired or expires within 30 days, and that an operator must renew.
        """
        now = datetime.now(UTC).timestamp()
        for (file,), expires_at in self.expiry_times().items():
            days = int((expires_at - now) // _SECONDS_PER_DAY)
            if days < _WARN_BEFORE_EXPIRY_DAYS and file not in self.self_renewed:
                when = f"expires in {days} days" if days >= 0 else "has expired"
                yield file, f"the certificate {file} {when}", days < 0

    def warning_periods(self) -> dict[tuple[str, ...], float]:
        """Returns for how many seconds before its expiry each certificate is reported, keyed as in
        `expiry_times`.
        """
        usual_s = _WARN_BEFORE_EXPIRY_DAYS * _SECONDS_PER_DAY
        own_s = min(usual_s, _OVERDUE_FRACTION * self.lifetime_s)
        return {(file,): own_s if file in self.self_renewed else usual_s for file in self._files}

    def overdue(self) -> Iterator[tuple[str, str, bool]]:
        """Like `expiring`, for the certificates that the member should have renewed by now."""
        now = datetime.now(UTC).timestamp()
        periods = self.warning_periods()
        for (file,), expires_at in self.expiry_times().items():
            if file in self.self_renewed and expires_at - now < periods[file,]:
                has_expired = expires_at < now
                when = "has expired" if has_expired else f"expires at {format_utc_time(expires_at)}"
                yield file, f"the certificate {file} was not renewed, and {when}", has_expired

    def _warn_daily(self) -> None:
        """Logs a warning for each certificate that expires soon, and repeats after a day."""
        asyncio.get_running_loop().call_later(_SECONDS_PER_DAY, self._warn_daily)
        for _, message, _ in self.expiring():
            self._log.warn(f"{message}; a renewed file is reloaded without a restart")
