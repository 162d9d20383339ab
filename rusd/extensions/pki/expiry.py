"""Warns before a certificate expires that `rusd cert` has issued, and that nothing has replaced."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from cryptography import x509

from rusd.diagnosis.findings import Finding, format_arguments
from rusd.diagnosis.problems import Problem, as_positional
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.ledger import Ledger
from rusd.runtime.time_format import format_utc_time

_WARNING_S: Final = 30 * pki.DAY_S
_REPORTED_AFTER_EXPIRY_S: Final = 7 * pki.DAY_S
"""A client that nobody has missed for this long is taken to be gone."""
_MAX_REPORTED: Final = 10
_REFRESH_INTERVAL_S: Final = 3600


def holder_of(record: pb.Record) -> str:
    """Returns whose certificate a USER or a MEMBER record is, for a message."""
    if record.kind == pb.Record.MEMBER:
        return f"the member {record.holder}"
    if pki.console_user(record):
        return f"the {record.holder}"
    return f"the exported context {record.holder}" if record.holder else record.user


def _renewal(record: pb.Record) -> tuple[list[str], str]:
    """Returns the arguments that replace a USER or a MEMBER record, and what to do afterwards."""
    holder = as_positional(record.holder)
    if record.kind == pb.Record.MEMBER:
        return ["cert", "member", "--host=HOST", *holder], " and install its files"
    if user := pki.console_user(record):
        return ["cert", "console", *as_positional(user)], " and import its file into the browser"
    if record.holder:
        return ["context", "export", *holder], ", remove the old context, and import that file"
    if record.user == pki.KUBERNETES_USER:
        return ["cert", "kubeadm"], " and install its files"
    then = ", with --browser if a browser uses it, and install its files"
    return ["cert", "issue", *as_positional(record.user)], then


def renewal_advice(record: pb.Record) -> str:
    """Returns how to replace the certificate of a USER or a MEMBER record."""
    arguments, then = _renewal(record)
    return format_arguments(arguments) + then


def revoke_command(record: pb.Record) -> str:
    """Returns the command that revokes a record, in backticks."""
    return f"`rusd cert revoke {record.serial[: pki.SHORT_SERIAL_DIGITS]}`"


class IssuedExpiry:
    """Finds the issued certificates that expire next. One counts as replaced if its holder has a
    later one, and no connection to this member uses it.
    """

    def __init__(
        self,
        ledger: Ledger,
        time: Callable[[], float],
        connected: Callable[[], Iterable[x509.Certificate]],
    ) -> None:
        """`connected` returns the certificates of the open client connections."""
        self._ledger = ledger
        self._time = time
        self._connected = connected
        self._latest: list[pb.Record] = []
        """The last certificate of each holder, for those holders that come first."""
        self._computed_for: object = None

    def expiry_times(self) -> dict[str, float]:
        """Returns the Unix time at which each of the next certificates expires, by its holder."""
        return {f"of {holder_of(each)}": each.expires_at for each in reversed(self._next())}

    def findings(self) -> Iterator[Finding]:
        """Reports the certificates that expire soon."""
        now = self._time()
        for record in self._next():
            if record.expires_at - now < _WARNING_S:
                verb = "has expired" if pki.has_expired(record, now) else "expires"
                renewal, then = _renewal(record)
                serial = record.serial[: pki.SHORT_SERIAL_DIGITS]
                when = format_utc_time(record.expires_at)
                message = f"the certificate of {holder_of(record)} {verb} at {when}"
                yield Problem.ISSUED_CERTIFICATE_EXPIRES.found(
                    message, subject=serial, serial=serial, renewal=renewal, then=then
                )

    def _next(self) -> list[pb.Record]:
        ledger = self._ledger
        now = self._time()
        inputs = ledger.version, now // _REFRESH_INTERVAL_S
        if inputs != self._computed_for:
            self._computed_for = inputs
            self._latest = self._find_latest(now)
        in_use = (ledger.records.get(pki.serial_of(each)) for each in set(self._connected()))
        found = {x.serial: x for x in (*self._latest, *filter(None, in_use)) if _is_issued(x)}
        return sorted(found.values(), key=_urgency)[:_MAX_REPORTED]

    def _find_latest(self, now: float) -> list[pb.Record]:
        records = sorted(filter(_is_issued, self._ledger.records.values()), key=_urgency)
        latest = {(each.kind, each.user, each.holder): each for each in records}
        recent = (x for x in latest.values() if x.expires_at + _REPORTED_AFTER_EXPIRY_S > now)
        return sorted(recent, key=_urgency)[:_MAX_REPORTED]


def _is_issued(record: pb.Record) -> bool:
    return record.kind in (pb.Record.USER, pb.Record.MEMBER) and not record.is_revoked


def _urgency(record: pb.Record) -> tuple[bool, int]:
    return record.user != pki.KUBERNETES_USER, record.expires_at
