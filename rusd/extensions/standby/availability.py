"""Decides which calls a standby cannot serve at the moment."""

from collections.abc import Callable
from typing import Final

from rusd.auth.store import AuthIdentity
from rusd.extensions.standby import errors
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.monitor import RemoteMonitor, auth_requirement, why_not_primary
from rusd.extensions.standby.users import (
    UserPoller,
    accepts_token,
    log_in_to_primary,
    wait_for_users,
)
from rusd.pb import standby_pb2 as pb
from rusd.wire.grpc import Status

_STATUS_METHODS: Final = (
    "/rusdstandby.Standby/Status",
    "/rusd.Overview/Members",
    "/grpc.health.v1.Health/",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Auth/Authenticate",
    "/rusd.Login/LogOut",
)
"""The path prefixes of the methods that change nothing and reveal no keys."""
_ADMIN_METHODS: Final = (
    "/rusdstandby.Standby/",
    "/rusd.Overview/",
    "/etcdserverpb.Cluster/",
    "/etcdserverpb.Maintenance/Alarm",
)
"""The path prefixes of the methods with which an operator repairs a standby."""
_MAX_READY_WITH_OUTDATED_AUTH_S: Final = 60.0
_MAX_READY_LAG_S: Final = 10.0
_WATCH_PATH: Final = "/etcdserverpb.Watch/Watch"


class Availability:
    """Tracks whether this member has the data and the permissions that a call needs."""

    def __init__(self, context: StandbyContext, monitor: RemoteMonitor) -> None:
        self._role = context.role
        self._monitor = monitor
        self._now = context.environment.now
        self._context = context
        self._user_poller = UserPoller(context, monitor)
        self._auth_requirement = auth_requirement(context.config)
        self._changed_at = self._now()
        self.rejection_status: Status | None = None
        """Why some calls cannot be served now; None if all can."""
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run when `rejection_status` has changed."""
        self.on_watches_invalid: list[Callable[[Status], None]] = []
        """Callbacks that end all watch streams with the given status."""
        self._discontinuities = self._role.discontinuities
        self._role.on_change.append(self._update)
        context.applied.auth_store.on_change.append(self._update)
        monitor.on_observed.append(self._update)
        self._update()

    @property
    def unready_reason(self) -> str:
        """Why clients should not use this cluster, for health checks; "" if they may.

        As without a quorum, a member is not ready while its linearizable reads fail.
        """
        rejection_status = self.rejection_status
        is_recent = self._now() - self._changed_at < _MAX_READY_WITH_OUTDATED_AUTH_S
        if rejection_status is not None and not (
            rejection_status is errors.AUTH_OUTDATED and is_recent
        ):
            return rejection_status.message
        role = self._role
        source = self._monitor.latest
        is_superseded = role.is_standby and source and why_not_primary(role.state, source)
        return errors.NOT_CURRENT if is_superseded or self._monitor.lag_s > _MAX_READY_LAG_S else ""

    @property
    def status_errors(self) -> list[str]:
        """The problems that need an operator, for the Status RPC."""
        return [errors.STOPPED_FOLLOWING.message] if self._role.state.phase == pb.STOPPED else []

    @property
    def missing_protection(self) -> Status | None:
        """Why this standby is closed to all clients while its source has auth disabled, if so."""
        role = self._role
        is_open = role.is_standby and role.state.has_copy and not self._context.auth_version[1]
        return self._auth_requirement if is_open else None

    def rejection(self, path: str) -> Status | None:
        """Returns why the method at `path` cannot be served now, or None if it can."""
        rejection_status = self.rejection_status
        if rejection_status is None or path.startswith(_STATUS_METHODS):
            return None
        if path.startswith(_ADMIN_METHODS) and not self.missing_protection:
            # Safety: reject admin calls until the standby has its first complete copy of the
            # source, because until then it has no users to authenticate. Anyone could add a member
            # that gets the data later.
            return None if self._role.state.has_copy else rejection_status
        if rejection_status is errors.STOPPED_FOLLOWING:
            # A standby that has stopped following can still serve serializable reads and be backed
            # up. Only watches are rejected here, because they would silently miss the source's
            # events.
            return rejection_status if path == _WATCH_PATH else None
        return rejection_status

    @property
    def are_passwords_outdated(self) -> bool:
        """See `RoleAvailability.are_passwords_outdated`."""
        return self._monitor.are_passwords_outdated

    def accepts_token(self, login: AuthIdentity, path: bytes) -> bool:
        """See `RoleAvailability.accepts_token`."""
        return accepts_token(self._context, self._monitor, login, path)

    @property
    def outdated_passwords_revision(self) -> int:
        """See `RoleAvailability.outdated_passwords_revision`."""
        return self._role.state.outdated_passwords_revision

    async def poll_users(self) -> None:
        """See `RoleAvailability.poll_users`."""
        await self._user_poller.poll()

    async def wait_for_users(self) -> None:
        """See `RoleAvailability.wait_for_users`."""
        await wait_for_users(self._context, self._monitor)

    async def log_in_to_primary(self, name: str, password: str) -> int | None:
        """See `RoleAvailability.log_in_to_primary`."""
        return await log_in_to_primary(self._context, self._monitor, name, password)

    def copied_until(self) -> float | None:
        """See `RoleAvailability.copied_until`."""
        return self._monitor.copied_until()

    def _update(self) -> None:
        role = self._role
        before = self.rejection_status
        self.rejection_status = None
        if self.missing_protection:
            self.rejection_status = self.missing_protection
        elif not role.has_complete_copy:
            self.rejection_status = errors.NO_COPY
        elif role.state.phase == pb.STOPPED:
            self.rejection_status = errors.STOPPED_FOLLOWING
        elif self._monitor.is_auth_outdated:
            self.rejection_status = errors.AUTH_OUTDATED
        ending = (
            None
            if self.rejection_status in (before, errors.AUTH_OUTDATED)
            else self.rejection_status
        )
        if role.discontinuities != self._discontinuities:
            self._discontinuities = role.discontinuities
            ending = errors.REVISION_JUMPED
        if ending is not None:
            for end_watches in self.on_watches_invalid:
                end_watches(ending)
        if self.rejection_status is not before:
            self._changed_at = self._now()
            for callback in self.on_change:
                callback()
