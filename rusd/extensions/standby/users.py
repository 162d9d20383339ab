"""Copies the source's users and roles, in two steps.

Calls are held only until the permissions have been read through the API, which is quick. Password
hashes exist only in a snapshot. Until that has arrived, the source decides on each login, and
earlier tokens only renew leases: the API does not show whose password has changed.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from rusd.auth.errors import AuthFailedError
from rusd.auth.store import ROOT, AuthIdentity, AuthStore
from rusd.client import errors, methods
from rusd.client.errors import StatusError
from rusd.config.go_literals import format_name
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import HistoryConflictError, StandbyError
from rusd.extensions.standby.monitor import RemoteMonitor, why_not_primary
from rusd.extensions.standby.remote import CALL_TIMEOUT_S, Observation, RemoteMember, call_each
from rusd.extensions.standby.snapshots import read_auth, source_snapshot
from rusd.node.errors import ReadTimeoutError
from rusd.node.role import HOLD_TIMEOUT_S
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.auth_pb2 import Role, User

_SOURCE_LOST_AFTER_S: Final = 10.0
"""After the source has been unreachable for this long, the copy alone rejects passwords. An
operator who promotes the standby must learn that a password is wrong.
"""


async def _read_permissions(member: RemoteMember) -> tuple[list[User], list[Role]]:
    async def read_user(name: str) -> User:
        found = await member.call(methods.USER_GET, rpc.AuthUserGetRequest(name=name))
        return User(name=name.encode(), roles=found.roles)

    async def read_role(name: str) -> Role:
        found = await member.call(methods.ROLE_GET, rpc.AuthRoleGetRequest(role=name))
        # For the root role, RoleGet reports an implicit permission that the source does not store.
        # Leave it out, so that the copy does not store it either.
        return Role(name=name.encode(), keyPermission=() if name == ROOT else found.perm)

    users = (await member.call(methods.USER_LIST, rpc.AuthUserListRequest())).users
    roles = (await member.call(methods.ROLE_LIST, rpc.AuthRoleListRequest())).roles
    return await call_each(read_user, users), await call_each(read_role, roles)


async def has_same_auth(store: AuthStore, member: RemoteMember) -> bool:
    """Returns whether both clusters have the same users, roles and permissions. Passwords cannot be
    read. Raises StatusError.
    """
    return _comparable(*store.contents()) == _comparable(*await _read_permissions(member))


def _comparable(users: Iterable[User], roles: Iterable[Role]) -> object:
    permissions = {
        role.name: sorted(
            (x.key, x.range_end, x.permType)
            for x in role.keyPermission
            if role.name != ROOT.encode()
        )
        for role in roles
    }
    return {user.name: sorted(user.roles) for user in users}, permissions


def auth_warnings(context: StandbyContext) -> list[str]:
    """Returns a warning if a promotion would enable authentication."""
    if not context.config.pki_dir or context.applied.auth_store.enabled:
        return []
    return [
        "The source has authentication off, and this cluster turns it on. A client then needs a"
        " user with the common name of its certificate, and a role."
    ]


def check_users_for_auth(context: StandbyContext) -> list[str]:
    """Like `auth_warnings`. Raises StandbyError if a client of this member would be locked out."""
    warnings = auth_warnings(context)
    for name in sorted(set(context.credentials.client_names()) - {ROOT}) if warnings else ():
        user = context.applied.auth_store.find_user(name)
        if user is None or not user.roles:
            raise StandbyError(
                "the promotion turns authentication on, which would lock out the connected client"
                f" {format_name(name)}. On the source, add a user of that name, and grant it a role"
            )
    return warnings


async def observe_trusted_source(context: StandbyContext, monitor: RemoteMonitor) -> Observation:
    """Observes the source. Raises StandbyError if its users must not be copied."""
    source = await monitor.observe()
    # A source that is itself a standby is trusted, because it has the primary's users and roles.
    if not source.is_standby and (reason := why_not_primary(context.state(), source)):
        raise StandbyError(reason)
    return source


def needs_passwords_first(context: StandbyContext, monitor: RemoteMonitor) -> bool:
    """Returns whether the source has enabled auth with passwords that this copy lacks. If the copy
    enabled it now and then lost the source, root could never log in.
    """
    own_revision, was_enabled = context.auth_version
    revision, is_enabled = monitor.auth_version
    hashes_revision = context.role.state.outdated_passwords_revision or own_revision
    # Safety: if the standby enabled authentication before it has copied the password hashes, and
    # then lost its source, it could not check root's password, and root would be locked out.
    return is_enabled and not was_enabled and hashes_revision < revision


async def copy_permissions(context: StandbyContext, state: pb.State, source: Observation) -> None:
    """Copies the users and roles of a source that was observed in `state`, without passwords.

    Raises `EXPECTED_ERRORS`.
    """
    check_change_under_fence(context, state, source)
    users, roles = await _read_permissions(source.member)
    version = (await source.member.observe(with_auth=True)).auth_version
    if version is None or version != source.auth_version:
        raise StandbyError("the source's users or roles have changed while they were read")
    auth = pb.Auth(
        revision=version[0], enabled=version[1], users=users, roles=roles, lacks_passwords=True
    )
    await context.update(state, auth=auth)
    context.log.info("copied the source's users and roles", **{"auth-revision": auth.revision})


async def copy_passwords(context: StandbyContext, monitor: RemoteMonitor) -> None:
    """Copies the password hashes from a snapshot of the source. Raises `EXPECTED_ERRORS`."""
    state = context.state()
    source = await observe_trusted_source(context, monitor)
    if source.state is not None and source.state.outdated_passwords_revision:
        raise StandbyError("the source is a standby that has yet to copy the passwords")
    with context.snapshot_breaker.attempt():
        async with (
            monitor.stream_connection(source.member.endpoint) as streaming,
            source_snapshot(context, streaming.member) as snapshot,
        ):
            auth = await context.run_in_thread(partial(read_auth, snapshot))
        if source.is_standby and (auth.revision, auth.enabled) != source.auth_version:
            raise StandbyError("the source is a standby whose passwords may be outdated again")
        if auth.revision > context.auth_version[0]:
            check_change_under_fence(context, state, source)
        await context.update(state, auth=auth)
    context.log.info("copied the source's passwords", **{"auth-revision": auth.revision})


def check_change_under_fence(
    context: StandbyContext, before: pb.State, source: Observation
) -> None:
    """Raises HistoryConflictError if a change of the source's users may be an intruder's, because
    the source may have been fenced since it was observed in state `before`.
    """
    has_begun_promotion = before.phase == pb.PROMOTING or context.role.state.fence != before.fence
    was_fenced = has_begun_promotion or source.corrupt_alarms
    if source.has_fragile_fence and context.auth_version[1] and was_fenced:
        raise HistoryConflictError(
            "the source's users or roles have changed during a promotion, when etcd 3.5 may let any"
            " client change them; check them on the source, and then run `rusd standby follow`"
        )


def _source_for_logins(context: StandbyContext, monitor: RemoteMonitor) -> RemoteMember | None:
    role = context.role
    return monitor.member if role.is_standby and role.state.phase != pb.STOPPED else None


def _newest_revision(context: StandbyContext, monitor: RemoteMonitor) -> int:
    return max(context.auth_version, monitor.auth_version)[0]


class UserPoller:
    """Observes the source for logins, which would otherwise miss a recent change of its users.

    Logins share observations, and one runs at a time, so a flood costs the source one reader.
    """

    def __init__(self, context: StandbyContext, monitor: RemoteMonitor) -> None:
        self._context = context
        self._monitor = monitor
        self._lock = asyncio.Lock()
        self._last_started = 0
        """The number of the latest poll that has begun."""
        self._last_finished = 0
        """The number of the latest poll that has ended without being cancelled."""

    async def poll(self) -> None:
        """Implements `RoleAvailability.poll_users`."""
        started_before = self._last_started
        async with self._lock:
            # Safety: reuse another login's poll of the source only if it began after this login
            # arrived. An earlier poll may have missed a password change.
            if self._last_finished > started_before:
                return
            self._last_started += 1
            if _source_for_logins(self._context, self._monitor) is not None:
                with suppress(StandbyError):
                    await self._monitor.observe()
            self._last_finished = self._last_started


async def wait_for_users(context: StandbyContext, monitor: RemoteMonitor) -> None:
    """Implements `RoleAvailability.wait_for_users`."""
    if not context.role.is_standby or context.role.state.phase == pb.STOPPED:
        return
    # A source that rejects this member's credentials has a new password that cannot be copied.
    if monitor.is_rejected or 0 < monitor.unreachable_s < _SOURCE_LOST_AFTER_S:
        raise ReadTimeoutError
    if monitor.member is not None and not await context.wait_until(
        lambda: not monitor.is_auth_outdated, HOLD_TIMEOUT_S
    ):
        raise ReadTimeoutError


async def log_in_to_primary(
    context: StandbyContext, monitor: RemoteMonitor, name: str, password: str
) -> int | None:
    """Implements `RoleAvailability.log_in_to_primary`."""
    store = context.applied.auth_store
    if (member := _source_for_logins(context, monitor)) is None:
        if store.is_root(store.identity(name)):
            # The source cannot check the password, so for a user with the root role, the local copy
            # decides: an operator must be able to promote a standby whose source is lost.
            return None
        raise ReadTimeoutError
    revision = _newest_revision(context, monitor)
    request = rpc.AuthenticateRequest(name=name, password=password).SerializeToString()
    try:
        await member.send(methods.AUTHENTICATE.path, request, CALL_TIMEOUT_S, ())
    except StatusError as error:
        # An overloaded source has not checked the password.
        if errors.is_transient(error) or error.code == "RESOURCE_EXHAUSTED":
            raise ReadTimeoutError from None
        raise AuthFailedError from None
    return revision


def accepts_token(
    context: StandbyContext, monitor: RemoteMonitor, login: AuthIdentity, path: bytes
) -> bool:
    """Implements `RoleAvailability.accepts_token`."""
    # Safety: with the two exceptions below, accept a token only if it is no older than the source's
    # latest auth change. An older one may have been issued for a password that has since been
    # changed.
    if login.revision >= _newest_revision(context, monitor):
        return True
    if path == methods.KEEP_ALIVE.path.encode():
        # Accept an older token for lease renewals, or a change to another user would cost this
        # client its locks.
        return True
    # While the source is unreachable or no longer followed, accept the outdated token of a user
    # with the root role, so that an operator can still promote this standby. The token cannot
    # change the source's data, because this member then forwards no writes.
    is_cut_off = _source_for_logins(context, monitor) is None
    # Safety: the password behind this outdated token may have been changed on the source since, so
    # the token is accepted only for the root role, and only while this member cannot use the
    # source.
    return is_cut_off and context.applied.auth_store.is_root(login)
