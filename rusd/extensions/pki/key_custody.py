"""Follows where the recovery key is: rule 5 of `rusd.pki.recovery_key`."""

from collections.abc import Iterator

from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.extensions.pki.keeper import StateKeeper
from rusd.pki import state as pki
from rusd.pki.directory import RECOVERY_KEY_FILE
from rusd.pki.recovery_key import WHERE_TO_KEEP, time_of_notice
from rusd.runtime.files import exists


class KeyCustody:
    """Knows whether only the operator has the recovery key."""

    def __init__(self, keeper: StateKeeper) -> None:
        self._keeper = keeper
        self._ledger = keeper.ledger
        self._file = keeper.directory.path / RECOVERY_KEY_FILE

    def follow(self) -> None:
        """Records that the operator has moved the key away from this machine."""
        cas = self._ledger.cas
        if cas.recovery_key.left_with in self._keeper.own_keys and self._has_file() is False:
            cas = pki.without_records(cas)
            cas.recovery_key.ClearField("left_with")
            self._ledger.merge(cas)

    def trust_id(self) -> str:
        """Implements `CredentialHooks.trust_id`."""
        cas = self._ledger.cas
        trusted = ",".join(str(each.number) for each in cas.generations if each.client.key)
        return f"{cas.recovery_key.version}:{trusted}" if cas.recovery_key.version else ""

    def time_of_notice(self, notice: bytes) -> int:
        """Implements `CredentialHooks.time_of_notice`."""
        # Safety: a removed machine must not be able to retire the members.
        if self._is_left_behind():
            return 0
        return time_of_notice(self._ledger.cas.recovery_key, notice)

    def findings(self) -> Iterator[Finding]:
        """Reports a recovery key that is missing, or that is not only the operator's."""
        cas = self._ledger.cas
        if cas.requires_records and not cas.recovery_key.version:
            yield Problem.NO_RECOVERY_KEY.found(
                "the cluster has no recovery key, so no backup has its CAs, and the loss of all "
                "machines would lock out every client"
            )
        if self._is_left_behind():
            yield Problem.RECOVERY_KEY_LEFT_BEHIND.found(
                "the recovery key was still on the first machine when that was removed or got new "
                "keys, so a former disk may open the backups' CAs"
            )
        if self._has_file():
            message = f"the recovery key is still in {self._file}"
            yield Problem.RECOVERY_KEY_ON_MACHINE.found(message, where=WHERE_TO_KEEP)

    def _has_file(self) -> bool | None:
        """Returns None if the directory cannot be read, which the keeper reports."""
        try:
            return exists(self._file)
        except OSError:
            return None

    def _is_left_behind(self) -> bool:
        ledger = self._ledger
        key = ledger.cas.recovery_key.left_with
        return bool(key) and not any(
            each.key == key and not (each.is_revoked or each.serial in ledger.unlisted)
            for each in ledger.machine_records.values()
        )
