"""Keeps a member running while the disk of its WAL is full.

The WAL writer waits for free space, and new writes are rejected. No acknowledged write is lost,
because a write is acknowledged only when it is in the WAL. Applied data can still be read. Until
there is space, the member reports a NOSPACE alarm to its own clients.
"""

from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.leadership.ranking import TransferReason
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import DiskFullError


class DiskFullHandler:
    """Rejects writes while the WAL's disk is full, and reports that to the leadership policy."""

    def __init__(
        self, proposer: Proposer, replica: Replica, leadership: LeadershipPolicy, log: Logger
    ) -> None:
        self._proposer = proposer
        self._replica = replica
        self._leadership = leadership
        self._log = log
        leadership.register_problem(TransferReason.DISK_FULL, lambda: replica.disk_full_error)
        replica.on_disk_full_change.append(self._on_disk_space_change)

    def _on_disk_space_change(self) -> None:
        disk_full_error = self._replica.disk_full_error
        if disk_full_error is None:
            self._log.warn("the WAL's disk has free space again; accepting writes")
            self._proposer.resume_requests()
            return
        self._log.error(
            "the WAL's disk is full; pending writes wait and new writes are rejected",
            error=disk_full_error,
            advice="free disk space; the member recovers automatically",
        )
        # Safety: reject new writes at once. They cannot be appended to the WAL, and would pile up
        # until they time out.
        self._proposer.reject_requests(DiskFullError)
        self._leadership.review()
