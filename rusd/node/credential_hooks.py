"""What the rest of a member needs from the keeper of its CAs, which is an extension."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from rusd.pb.pki_pb2 import ListResponse


async def _no_seal() -> bytes:
    return b""


@dataclass(slots=True)
class CredentialHooks:
    """The defaults are those of a member without `--pki-dir`."""

    seal: Callable[[], Awaitable[bytes]] = _no_seal
    """Returns the CAs and the records for a backup (`rusd.pki.recovery_key`); empty without a
    recovery key.
    """
    seal_version: Callable[[], int] = int
    """Grows whenever the content of `seal` changes. It is 0 while that is empty."""
    trust_id: Callable[[], str] = str
    """Identifies the trusted CAs and the recovery key, also across restarts. A seal from before a
    change would bring back retired CAs, or needs a replaced key. It is empty while `seal` is.
    """
    time_of_notice: Callable[[bytes], int] = lambda _: 0
    """Returns when the recovery key was used to replace this cluster, by a peer's notice, in
    microseconds of Unix time; 0 if the notice proves nothing.
    """
    copy_records: Callable[[ListResponse], Awaitable[None]] | None = None
    """Durably adopts the certificates that a standby's source lists. Raises OSError."""
    client_names: Callable[[], Iterable[str]] = tuple
    """Returns the common names in the certificates of the open client connections."""
