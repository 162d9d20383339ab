"""Keeps a member from ignoring replicated state because the extension that acts on it is off."""

from collections.abc import Callable
from typing import Final

from rusd.config import Config
from rusd.diagnosis.problems import Problem
from rusd.maintenance.conditions import Condition
from rusd.membership.rules.any_data import role_mismatch
from rusd.node.environment import Environment
from rusd.node.errors import BootstrapError
from rusd.node.leadership.ranking import TransferReason
from rusd.pb.archive_pb2 import Settings
from rusd.pb.overview_pb2 import Report
from rusd.server.extension import Extension, Node, ReplicatedState
from rusd.statemachine.archive import SETTINGS_ROW
from rusd.statemachine.standby import StandbyState

_NO_ARCHIVE: Final = Problem.ARCHIVE_EXTENSION_OFF.found(
    "it cannot write the cluster's archive: its archive extension is off"
)


def check_role(config: Config, role: StandbyState) -> None:
    """Raises BootstrapError if the flags do not fit the cluster's role."""
    has_own_data = not (role.state.version or role.is_pristine)
    if problem := role_mismatch(config, is_standby=role.needs_extension, has_own_data=has_own_data):
        raise BootstrapError(problem)


def guard_role(config: Config, role: StandbyState, fail: Callable[[Exception], None]) -> None:
    """Calls `fail` if the cluster is or becomes a standby, or is finishing its promotion, while
    this member's standby extension is off.

    If such a member became the leader, it would copy nothing from the source, and would expire
    leases that the former source still renews.
    """

    def check() -> None:
        try:
            check_role(config, role)
        except BootstrapError as error:
            fail(error)

    if "standby" not in config.extensions:
        # Safety: without the standby extension, this member cannot copy from the source cluster, so
        # it must stop if its cluster is a standby. The cluster can become one while the member
        # runs, so check on every role change, not only at startup.
        role.on_change.append(check)
        check()


class ArchiveGuard(Extension):
    """Stands in for the archive extension on a member on which that extension is off.

    If the cluster has an archive, the member reports that it cannot write it, and yields
    leadership. It keeps running, because a problem with backups must not cost the quorum.
    """

    def attach(self, state: ReplicatedState, _node: Node, _environment: Environment) -> None:
        self._rows = state.archive
        state.archive.on_change.append(self._log_findings)
        self._log_findings()

    def conditions(self) -> list[Condition]:
        # fmt: off
        return [
            Condition(
                id="archive-extension-off", probe=self._archive_url,
                health=None, readyz=None, status=None, alarm=None, gauge=None, finding=_NO_ARCHIVE,
                transfer=TransferReason.ARCHIVE_ACCESS, ends_watches=None, delays_ready_s=0,
            )
        ]
        # fmt: on

    def report(self, into: Report) -> None:
        if url := self._archive_url():
            into.archive.url = url
            into.archive.failure = "the extension is off; add archive to each member's --extensions"

    def _archive_url(self) -> str:
        return Settings.FromString(self._rows.values[SETTINGS_ROW]).url

    def _log_findings(self) -> None:
        if self._archive_url():
            self.log.error(
                "this member takes no backups",
                reason=_NO_ARCHIVE.message,
                remedy=_NO_ARCHIVE.remedy,
            )
