"""Decides which calls a standby cannot serve at the moment."""

from collections.abc import Callable
from typing import Final

from rusd.pb import standby_pb2 as pb
from rusd.standby import errors
from rusd.standby.context import StandbyContext
from rusd.standby.monitor import RemoteMonitor
from rusd.wire.grpc import Status

_ALWAYS_SERVED: Final = (
    "/rusdstandby.Standby/",
    "/rusd.Overview/",
    "/grpc.health.v1.Health/",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Auth/Authenticate",
)
"""The starts of the paths of the methods that an operator needs, and that reveal no keys."""
_MEMBERSHIP_SERVICE: Final = "/etcdserverpb.Cluster/"
_WATCH_PATH: Final = "/etcdserverpb.Watch/Watch"


class Availability:
    """Tracks whether this member has the data and the permissions that a call needs."""

    def __init__(self, context: StandbyContext, monitor: RemoteMonitor) -> None:
        self._role, self._monitor = context.role, monitor
        self.obstacle: Status | None = None
        """Why some calls cannot be served now; None if all can."""
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run when `obstacle` has changed."""
        self.on_watches_invalid: list[Callable[[Status], None]] = []
        """Callbacks that end all watch streams with the given status."""
        self._discontinuities = self._role.discontinuities
        self._role.on_change.append(self._update)
        context.applier.authorizer.store.on_change.append(self._update)
        monitor.on_observed.append(self._update)
        self._update()

    @property
    def unready_reason(self) -> str:
        """Why clients should not use this cluster, for health checks; "" if they may.

        An unreachable source is no such reason, because the standby is needed most then.
        """
        obstacle = self.obstacle
        return "" if obstacle is None or obstacle is errors.AUTH_OUTDATED else obstacle.message

    def rejection(self, path: str) -> Status | None:
        """Returns why the method at `path` cannot be served now, or None if it can."""
        obstacle = self.obstacle
        if obstacle is None or path.startswith(_ALWAYS_SERVED):
            return None
        if path.startswith(_MEMBERSHIP_SERVICE):
            # Until the first copy, anyone could add a member and so read the data later.
            return None if self._role.state.has_copy else obstacle
        if obstacle is errors.STOPPED_FOLLOWING:
            # The copy can still be inspected and saved, but a watch would silently miss events.
            return obstacle if path == _WATCH_PATH else None
        return obstacle

    def _update(self) -> None:
        role, before = self._role, self.obstacle
        self.obstacle = None
        if not role.has_complete_copy:
            self.obstacle = errors.NO_COPY
        elif role.state.phase == pb.STOPPED:
            self.obstacle = errors.STOPPED_FOLLOWING
        elif self._monitor.is_auth_outdated:
            self.obstacle = errors.AUTH_OUTDATED
        ending = None if self.obstacle in (before, errors.AUTH_OUTDATED) else self.obstacle
        if role.discontinuities != self._discontinuities:
            self._discontinuities, ending = role.discontinuities, errors.REVISION_JUMPED
        if ending is not None:
            for end_watches in self.on_watches_invalid:
                end_watches(ending)
        if self.obstacle is not before:
            for callback in self.on_change:
                callback()
