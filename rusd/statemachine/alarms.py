"""The cluster's replicated NOSPACE and CORRUPT alarms, as in etcd's `v3alarm`."""

from collections.abc import Collection
from typing import Final

from rusd.pb.rpc_pb2 import (
    CORRUPT,
    NONE,
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    AlarmType,
)

_KINDS: Final = (NOSPACE, CORRUPT)


class AlarmError(Exception):
    """A request was rejected because an alarm is active."""


class NoSpaceError(AlarmError):
    """The NOSPACE alarm is active: requests that add data are rejected, and deletions
    still work.
    """


class DiskFullError(NoSpaceError):
    """This member's WAL disk is full, so it rejects every request that needs a log entry."""


class CorruptError(AlarmError):
    """The CORRUPT alarm is active: requests that change keys or leases are rejected."""


Raised = tuple[int, AlarmType]
"""An active alarm: the ID of the affected member, and the alarm type."""


class Alarms:
    """The cluster's active alarms, oldest first."""

    ROW: Final = b"alarms"

    def __init__(self, row: bytes | None) -> None:
        self.refusal: type[AlarmError] | None = None
        """The error for requests that an active alarm forbids; None if no alarm is active."""
        self.reload(row)

    def reload(self, row: bytes | None) -> None:
        """Replaces the alarms with those in a state table row, for example after a snapshot."""
        stored = AlarmResponse.FromString(row or b"")
        self._raised = [(alarm.memberID, alarm.alarm) for alarm in stored.alarms]
        self._decide()

    def __contains__(self, alarm: int) -> bool:
        return any(kind == alarm for _, kind in self._raised)

    def __len__(self) -> int:
        return len(self._raised)

    def listing(self, alarm: int = NONE, local: Collection[Raised] = ()) -> bytes:
        """Returns a serialized AlarmResponse with the alarms of one type, or of all types for NONE.

        `local` adds alarms that only this member knows of.
        """
        return self._response(
            [raised for raised in self.raised(local) if alarm in (NONE, raised[1])]
        ).SerializeToString()

    def row(self) -> bytes:
        """Returns the value of the state table row that stores the alarms."""
        return self._response(self._raised).SerializeToString()

    def apply(self, request: AlarmRequest) -> bytes:
        """Activates or deactivates an alarm. Returns a serialized AlarmResponse without its
        header.
        """
        alarm = (request.memberID, request.alarm)
        raised = alarm in self._raised
        if request.action == AlarmRequest.ACTIVATE and request.alarm in _KINDS:
            if not raised:
                self._raised.append(alarm)
        elif request.action == AlarmRequest.DEACTIVATE and raised:
            self._raised.remove(alarm)
        else:
            return b""
        self._decide()
        return self._response([alarm]).SerializeToString()

    def texts(self, local: Collection[Raised] = ()) -> list[str]:
        """Returns the replicated and `local` alarms as etcd formats them in
        `StatusResponse.errors`.
        """
        return [
            (f"memberID:{member} " if member else "") + f"alarm:{AlarmType.Name(kind)} "
            for member, kind in self.raised(local)
        ]

    def raised(self, local: Collection[Raised] = ()) -> list[Raised]:
        """Returns the replicated alarms, followed by those in `local` that are not among them."""
        return [*self._raised, *(each for each in local if each not in self._raised)]

    def _decide(self) -> None:
        self.refusal = (
            CorruptError if CORRUPT in self else NoSpaceError if NOSPACE in self else None
        )

    @staticmethod
    def _response(alarms: list[Raised]) -> AlarmResponse:
        return AlarmResponse(
            alarms=[AlarmMember(memberID=member, alarm=kind) for member, kind in alarms]
        )
