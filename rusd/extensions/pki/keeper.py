"""Keeps a member's `--pki-dir` current: it stores the `Ledger`, and renews the certificates."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from rusd.config import Config, ConfigError
from rusd.node.environment import Environment
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.directory import STATE_FILE, PkiDirectory, SharedTrust
from rusd.pki.ledger import Ledger
from rusd.pki.recovery_key import seal
from rusd.pki.state import PkiError
from rusd.runtime.log import Logger
from rusd.tls.reload import file_version

_T = TypeVar("_T")
_FAILED: Final = "failed to update the certificates"
_MAX_RECENT_RECORDS: Final = 100
"""The whole state is written only once per this many changed records, unless it is no larger."""


class StateKeeper:
    """Owns the ledger and its files. It needs neither the member's data nor a quorum."""

    def __init__(self, config: Config, environment: Environment, log: Logger) -> None:
        """Loads the state, renews what has expired while the member was off, and repairs lost
        files. Raises ConfigError.
        """
        self.directory = PkiDirectory(Path(config.pki_dir), environment.time)
        self.time = environment.time
        self._thread = environment.create_executor(1, "pki")
        self._name = config.name
        urls = (*config.advertise_client_urls, *config.initial_advertise_peer_urls)
        self.own_hosts = [url.host for url in urls if not url.is_unix]
        self._log = log
        self._lock = asyncio.Lock()
        self.shared: SharedTrust | None = None
        """The cluster's settings, which the next renewal applies; None while they are unknown."""
        self.appended_cas: list[bytes] = []
        """The client CAs that only this machine's file names."""
        self.error = ""
        """Why the files do not match the state; empty if they do."""
        self.own_keys: set[bytes] = set()
        """The `Record.key` of each of this machine's keys."""
        self.place = pb.Place()
        """The place of this machine's next keys. It is empty until the member is open."""
        self.on_trust_change: Callable[[], None] = lambda: None
        """Closes the connections that the ledger no longer admits."""
        try:
            self.ledger = Ledger(self.directory.load())
        except (OSError, PkiError) as error:
            raise ConfigError(f"--pki-dir: {error}") from None
        self._saved: object = None
        """The CAs that were last written with all records, and the version of that file."""
        self._recent: set[str] = set()
        """The serial numbers of the records that have changed since then."""
        self._applied_version = self._derived_version = self.ledger.trust_version
        self._issuers = pki.issuer_names(self.ledger.cas)
        try:
            self._adopt(self._derive(self._working_state()))
            self._prepare_save()()
        except (OSError, PkiError) as error:
            # The present certificates may be valid for months, so the member starts with them.
            self._report(error)

    async def commit(self, *, renews: bool = False) -> None:
        """Puts the ledger's changes in force, stores them durably, and updates the files that
        depend on them. With `renews`, it checks all files.

        The work is completed even if the caller is cancelled. Raises PkiError if it cannot be
        stored; the changes then stay in force, and the next call tries again.
        """
        if self._applied_version != self.ledger.trust_version:
            self._applied_version = self.ledger.trust_version
            self.on_trust_change()
        if error := await asyncio.shield(self._commit(renews=renews)):
            raise PkiError(error)

    async def seal(self) -> bytes:
        """Implements `CredentialHooks.seal`. It also has the changes that could not be stored."""
        cas = self.ledger.cas
        if not cas.recovery_key.version:
            return b""
        records = list(self.ledger.records.values())
        return await self.run_blocking(lambda: seal(pki.with_records(cas, *records)))

    async def run_blocking(self, work: Callable[[], _T]) -> _T:
        """Runs `work` on the thread that writes the files."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def close(self) -> None:
        """Lets the thread exit."""
        self._thread.shutdown(wait=False)

    async def _commit(self, *, renews: bool) -> str:
        ledger = self.ledger
        async with self._lock:
            version = ledger.trust_version
            derives = renews or bool(self.error) or version != self._derived_version
            try:
                # The files must not depend on CAs that a restart would forget.
                state = self._working_state() if derives else None
                if derives or ledger.unsaved:
                    await self.run_blocking(self._prepare_save())
                if state is not None:
                    self._adopt(await self.run_blocking(partial(self._derive, state)))
                    self._derived_version = version
                    await self.run_blocking(self._prepare_save())
            except (OSError, PkiError) as error:
                self._report(error)
            else:
                self.error = ""
            return self.error

    def _prepare_save(self) -> Callable[[], None]:
        """Returns a blocking function that stores the ledger as it is now."""
        ledger = self.ledger
        has_changed = bool(ledger.unsaved or self.error)
        self._recent |= ledger.unsaved
        ledger.unsaved.clear()
        cas = ledger.cas
        path = str(self.directory.path / STATE_FILE)
        if self._saved == (cas, file_version(path)):
            if not has_changed:
                return lambda: None
            # Version 0.4.0 reads only the whole state.
            is_small = len(self._recent) <= _MAX_RECENT_RECORDS < len(ledger.records)
            if is_small and cas.requires_records:
                recent = [ledger.records[each] for each in sorted(self._recent)]
                return partial(self.directory.save_recent, recent)
        self._saved = None
        self._recent.clear()
        records = list(ledger.records.values())

        def save() -> None:
            self.directory.save(pki.with_records(cas, *records))
            self._saved = cas, file_version(path)

        return save

    def _working_state(self) -> pb.State:
        records = self.ledger.records.values()
        return self.ledger.state(each for each in records if each.is_revoked or each.file)

    def _derive(self, state: pb.State) -> list[pb.Record]:
        records = self.directory.derive_files(state, self._name, self.own_hosts, self.shared)
        self.appended_cas = self.directory.appended_cas(state, "client")
        self.own_keys = self.directory.own_keys()
        return records

    def _adopt(self, records: list[pb.Record]) -> None:
        """Records this machine's new keys."""
        for record in records:
            record.place.CopyFrom(self.place)
        self.ledger.add(*records)
        if (issuers := pki.issuer_names(self.ledger.cas)) != self._issuers:
            self._issuers = issuers
            self._log.info("the cluster's CAs have changed", trusted=issuers, signing=issuers[-1])

    def _report(self, error: Exception) -> None:
        if self.error != f"{_FAILED}: {error}":
            self._log.error(f"{_FAILED}; retrying", error=error)
        self.error = f"{_FAILED}: {error}"
