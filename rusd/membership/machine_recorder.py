"""Keeps `machine.json` (`rusd.config.machine`) current, and completes `rusd move`."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from rusd.config import Config
from rusd.config.machine import read_machine, retire_machine, update_machine
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.maintenance.job import MemberJob, Parts
from rusd.membership.probe import sorted_peer_urls
from rusd.membership.reconfiguration import MembershipChanger
from rusd.membership.rejoin import RETRYABLE_CHANGE_ERRORS
from rusd.node.errors import DivergedError
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member
from rusd.runtime.log import Logger
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.apply import Applier
from rusd.statemachine.membership import MembershipError

_MACHINE_FILE_LEVEL: Final = 4
"""From this feature level on, the cluster cannot return to a version that needs `join-urls`."""
_RETRY_DELAY_S: Final = 0.5
_RETRY_INTERVAL_S: Final = 10.0
_FAILED: Final = "failed to record the cluster's members on this machine"


def record_start(config: Config, machine: MachineRecord, applier: Applier, log: Logger) -> None:
    """Records whose data the machine has opened, before the member votes or serves. Raises OSError.

    The data's list of members may be older than the machine's, so it is recorded only if the
    member is another one than before, and is new or serves alone.
    """
    membership = applier.membership
    known = machine.state, machine.cluster_id, machine.own.ID
    if known == (MachineRecord.MEMBER, membership.cluster_id, membership.local_id):
        return
    voters = membership.conf_state.voters
    is_same_cluster = known[:2] == (MachineRecord.MEMBER, membership.cluster_id)
    if is_same_cluster and len(voters) > 1 and membership.local_id in voters:
        return
    try:
        _snapshot_writer(config, applier)()
    except OSError as error:
        # Safety: without this record, the member would bootstrap again after the loss of its data.
        if machine.state == MachineRecord.JOINING:
            raise
        log.warn(_FAILED, error=error)


def _snapshot_writer(config: Config, applier: Applier) -> Callable[[], None]:
    """Returns a blocking function that records the members as they are now."""
    membership = applier.membership
    cluster_id = membership.cluster_id
    own = Member(
        ID=membership.local_id,
        name=config.name,
        clientURLs=[url.text for url in config.advertise_client_urls],
    )
    others = [each for id_, each in sorted(membership.members.items()) if id_ != own.ID]
    invited = [each.member for each in membership.resolution.superseded if each.is_recovery]
    expected = [*membership.awaiting_replacement.values(), *invited]
    listed = {url for each in membership.members.values() for url in each.peerURLs}

    def change(record: MachineRecord) -> None:
        if record.state == MachineRecord.JOINING:
            record.state = MachineRecord.MEMBER
        record.cluster_id = cluster_id
        record.own.CopyFrom(own)
        record.ClearField("attempt")
        record.ClearField("others")
        record.others.extend(others)
        record.ClearField("expected")
        record.expected.extend(each for each in expected if listed.isdisjoint(each.peerURLs))

    may_roll_back = applier.feature_level.number < _MACHINE_FILE_LEVEL
    return partial(update_machine, Path(config.pki_dir), change, may_roll_back=may_roll_back)


class MachineRecorder(MemberJob):
    """Records each change of the members on this machine, once the member has caught up."""

    def __init__(self, parts: Parts, changer: MembershipChanger) -> None:
        super().__init__(parts)
        self._changer = changer
        self._pki_dir = Path(parts.config.pki_dir)
        self._thread = parts.environment.create_executor(1, "machine")
        """It has one worker, so that the writes keep their order."""
        self._tasks = BackgroundTasks()
        self._is_running = False
        self._is_retired = False
        self._error = ""
        self._every(_RETRY_INTERVAL_S, lambda: self._record_later() if self._error else None)
        parts.replica.on_conf_change.append(self._record_later)
        self._membership.on_published.append(self._record_later)
        self._feature_level.on_change.append(self._record_later)

    async def check_before_serving(self) -> None:
        """Registers the member's peer URLs if the machine has moved, and records the members."""
        machine = await self._loop.run_in_executor(self._thread, read_machine, self._pki_dir)
        # Safety: a copy of another member's disk must not take that member's place. A sole voter
        # has no such rival, because each copy of it is a cluster of its own.
        if machine.is_moving or self._replica.raw.conf_state.voters == (self._replica.id,):
            await self._register_address()
        if machine.is_moving:
            await self._write(
                partial(update_machine, self._pki_dir, lambda each: each.ClearField("is_moving"))
            )
        self._is_running = True
        await self._write(_snapshot_writer(self._config, self._applier))

    def findings(self) -> Iterator[Finding]:
        if self._error:
            yield Problem.PKI_DIR_UNWRITABLE.found(self._error)

    def retire(self, then: Callable[[], None]) -> None:
        """Records that the cluster has removed this machine's member, and calls `then`."""

        async def run() -> None:
            await self._write(partial(retire_machine, self._pki_dir))
            self._log.warn("this machine is retired; `rusd reset` erases its data and its keys")
            then()

        self._is_retired = True
        self._tasks.start(run())

    def stop(self) -> None:
        super().stop()
        self._is_running = False

    async def close(self) -> None:
        await self._loop.run_in_executor(self._thread, lambda: None)
        self._thread.shutdown(wait=False)

    async def _register_address(self) -> None:
        id_ = self._membership.local_id
        urls = sorted_peer_urls(url.text for url in self._config.initial_advertise_peer_urls)
        while (own := self._membership.members.get(id_)) and sorted_peer_urls(own.peerURLs) != urls:
            try:
                await self._changer.update(id_, urls)
                self._log.info("registered this machine's new address", **{"peer-urls": urls})
            except (MembershipError, DivergedError) as error:
                self._log.error("cannot register this machine's address", error=repr(error))
                return
            except RETRYABLE_CHANGE_ERRORS:
                await asyncio.sleep(_RETRY_DELAY_S)

    def _record_later(self) -> None:
        if self._is_running and not self._is_retired:
            self._tasks.start(self._write(_snapshot_writer(self._config, self._applier)))

    async def _write(self, write: Callable[[], None]) -> None:
        try:
            await self._loop.run_in_executor(self._thread, write)
        except OSError as error:
            if not self._error:
                self._log.error(_FAILED, error=error)
            self._error = f"{_FAILED}: {error}"
        else:
            self._error = ""
