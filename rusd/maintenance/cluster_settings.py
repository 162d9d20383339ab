"""Puts the cluster's settings in force on this member, and derives them from the members' flags.

The problem: members that disagree on a setting behave differently, depending on which one leads or
serves a client. A machine's flags are only a copy of the day on which it was set up.

The model: a setting's value is the first of these that exists.

1. Its row in the replicated state, from feature level 4 on. `rusd config` writes the rows. A
   cluster from `rusd init` also stores the first value that its voters' flags choose. No flag
   changes a row, except the `--archive-url` of a copy that is forced to be a new cluster.
2. For a setting of the archive, the archive's own row, from which the archive extension and earlier
   releases work. It follows the rows of step 1, and otherwise the flags on which all members agree.
3. The member's own flag, or that flag's default.

For example, m1 was set up with a retention of 720h, and m2 by 0.4.0 with 1h. Until the upgrade is
finalized, each asks for the other's flags and keeps 720h. Then one of them stores 720h, which stays
in force after m1 has left.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from rusd.config import Config
from rusd.config.flags import DEFAULTS
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.maintenance.job import Job
from rusd.maintenance.setting_table import (
    ARCHIVE_SETTINGS,
    ARCHIVE_URL,
    AUDIT_LOG,
    INIT_RETENTION,
    NO_ARCHIVE,
    RETENTION,
    SETTINGS,
    Choices,
    SettingSpec,
    agreed_archive,
    archive_message,
    archive_values,
    chosen_flags,
    differing_archive_flags,
)
from rusd.node.environment import Environment
from rusd.node.errors import FeatureNotEnabledError, TimedOutError
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS, ReadIndexBatcher
from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb import archive_pb2
from rusd.pb.settings_pb2 import FlagsRequest, MemberFlags, Setting, SettingChange
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.peers.typed_rpc import PeerRpc
from rusd.runtime.log import Logger
from rusd.runtime.tasks import wait_until
from rusd.statemachine.apply import Applier
from rusd.statemachine.archive import SETTINGS_ROW, ArchiveUpdate
from rusd.statemachine.entry import RequestKind

_FLAGS: Final = PeerRpc(PeerMethod.ARCHIVE_FLAGS, FlagsRequest, MemberFlags)
_PEER_TIMEOUT_S: Final = 2.0
_AGREEMENT_INTERVAL_S: Final = 6.0
_URGENT_AGREEMENT_INTERVAL_S: Final = 0.1
"""The interval while the cluster takes no backups, although this member wants an archive."""
_INITIAL_FLAGS_TIMEOUT_S: Final = 10.0
"""How long a member waits for every voter's flags before it enables archiving anyway. It waits
because any voter may have an encryption key.
"""
_WITHOUT_VALUE: Final = (Setting.MEMBER, Setting.RELEASED)
_MAX_LOGGED_CHARACTERS: Final = 200


class InvalidSettingError(Exception):
    """A change of a setting was rejected, and nothing has changed. The message says why."""


class ChangeFailedError(TimedOutError):
    """A proposed change of a setting has failed. After a timeout, it may still be applied."""

    def __init__(self, status: object) -> None:
        super().__init__(status)
        self.status = status
        """The gRPC status of the failure."""


class ClusterSettings(Job):
    """The settings that are in force on this member, and the only proposer of their changes."""

    def __init__(
        self,
        *,
        config: Config,
        applier: Applier,
        replica: Replica,
        proposer: Proposer,
        reads: ReadIndexBatcher,
        peers: PeerTransport,
        environment: Environment,
        log: Logger,
    ) -> None:
        super().__init__()
        self._flags = config
        self._rows = applier.settings
        self._archive_rows = applier.archive
        self._feature_level = applier.feature_level
        self._membership = applier.membership
        self._replica = replica
        self._proposer = proposer
        self._reads = reads
        self._peers = peers
        self._now = environment.now
        self._log = log
        self._chosen = chosen_flags(config)
        self._longest_retention = ""
        """The longest retention among the voters' flags; empty until all of them have responded."""
        self._overrides_archive_url = config.force_new_cluster and ARCHIVE_URL in self._chosen
        self._followers: list[Callable[[Config], None]] = []
        self._changes = 0
        self.config = config
        """This member's flags, with the values of the cluster's settings in place of its own."""
        self.archive_key_id = b""
        """Identifies this member's key for the archive. The archive extension sets it."""
        self.validators: dict[str, Callable[[str], Awaitable[None]]] = {}
        """An extension's further check of a new value, by name. It raises ValueError."""
        self.attempted = asyncio.Event()
        """Set once this member's flags have had their effect on the archive, if they have any."""
        self._refresh()
        self._rows.on_change.append(self._refresh)
        for signal in self._signals():
            signal.append(self._count_change)
        _FLAGS.serve(peers, self._serve_flags)
        self._every(_URGENT_AGREEMENT_INTERVAL_S, self._agree_while_due, run_at_start=True)

    # The values in force.

    def follow(self, callback: Callable[[Config], None]) -> None:
        """Calls `callback` with `config` now, and whenever that changes. It must not raise."""
        self._followers.append(callback)
        callback(self.config)

    def describe(self, name: str) -> Setting:
        """Returns a setting's value on this member, with its origin."""
        row = self._rows.row(name)
        if row.origin not in _WITHOUT_VALUE:
            return row
        if row.origin == Setting.MEMBER and name in (archive := archive_values(self._archive)):
            return Setting(name=name, value=archive[name], origin=Setting.FLAGS)
        if name == RETENTION and self._longest_retention:
            return Setting(name=name, value=self._longest_retention, origin=Setting.FLAGS)
        return Setting(name=name, value=self._chosen.get(name, SETTINGS[name].value_in(DEFAULTS)))

    def own_values(self) -> Iterator[Setting]:
        """Yields the values that only this member's flags decide, for comparison with others'."""
        for name, spec in SETTINGS.items():
            setting = self.describe(name)
            if setting.origin == Setting.MEMBER and spec.has_flag and name not in ARCHIVE_SETTINGS:
                if name == AUDIT_LOG:
                    # The path may differ between machines without any harm.
                    setting.value = "on" if setting.value else "off"
                yield setting

    def may_compact(self) -> bool:
        """Whether this member knows how much history the cluster keeps.

        In a cluster from `rusd init`, its own flag may be a default that is shorter than the
        retention which the operator gave to another machine.
        """
        return not self._flags.pki_dir or self.describe(RETENTION).origin != Setting.MEMBER

    @property
    def _stored(self) -> dict[str, str]:
        rows = map(self._rows.row, SETTINGS)
        return {row.name: row.value for row in rows if row.origin not in _WITHOUT_VALUE}

    @property
    def _archive(self) -> archive_pb2.Settings:
        return archive_pb2.Settings.FromString(self._archive_rows.values[SETTINGS_ROW])

    @property
    def _has_rows(self) -> bool:
        return RequestKind.SETTING not in self._feature_level.disabled_kinds

    def _refresh(self) -> None:
        config = self._flags
        for name, spec in SETTINGS.items():
            setting = self.describe(name)
            # The archive extension works from its own row instead of `config`.
            if setting.origin != Setting.MEMBER and name not in ARCHIVE_SETTINGS:
                config = spec.applied_to(config, setting.value)
            if (value := spec.value_in(config)) != spec.value_in(self.config):
                self._log.info(
                    "a setting of the cluster is in force",
                    name=name,
                    value=value[:_MAX_LOGGED_CHARACTERS],
                    own_flag=self._chosen.get(name, "")[:_MAX_LOGGED_CHARACTERS],
                )
        if config != self.config:
            self.config = config
            for callback in self._followers:
                callback(config)

    def findings(self) -> Iterator[Finding]:
        """Yields a warning for each flag that is ignored, unless an operator has overridden it."""
        stored = self._stored
        own = {name: value for name, value in self._chosen.items() if name not in stored}
        flags = differing_archive_flags(self._archive, Choices(own, self.archive_key_id))
        if flags and self._archive.url:
            yield Problem.ARCHIVE_FLAG_IGNORED.found(
                f"its {' and '.join(flags)} differs from the cluster's setting, and is ignored"
            )
        for name, value in self._chosen.items():
            row = self._rows.row(name)
            is_default = value == self._default(SETTINGS[name])
            if row.origin == Setting.FLAGS and value != row.value and not is_default:
                message = f"its --{name}={value} is ignored: the cluster's setting is {row.value}"
                yield Problem.FLAG_IGNORED.found(message, subject=name, name=name)

    def _default(self, spec: SettingSpec) -> str:
        is_from_init = spec.name == RETENTION and self._flags.pki_dir
        return INIT_RETENTION if is_from_init else spec.value_in(DEFAULTS)

    # Changes by an operator or an extension.

    async def set(self, name: str, text: str) -> None:
        """Gives a setting the value `text` on all members.

        Raises InvalidSettingError, FeatureNotEnabledError, ChangeFailedError and the
        `UNCONFIRMED_READ_ERRORS`.
        """
        spec = await self._changeable(name)
        if spec.extension == "pki" and not self._flags.pki_dir:
            raise InvalidSettingError(f"{name} can be set only in a cluster from `rusd init`")
        if spec.extension and spec.extension not in self._flags.extensions:
            raise InvalidSettingError(f"{name} requires the {spec.extension} extension")
        try:
            value = spec.normalize(text)
            if validate := self.validators.get(name):
                await validate(value)
        except ValueError as error:
            raise InvalidSettingError(f"invalid {name}: {error}") from None
        await self._overwrite(Setting(name=name, value=value, origin=Setting.SET))

    async def unset(self, name: str) -> None:
        """Returns a setting to its default in a cluster from `rusd init`, whose machines keep their
        first flags forever, and otherwise to the members' flags. Raises the errors of `set`.
        """
        spec = await self._changeable(name)
        setting = Setting(name=name)
        if self._flags.pki_dir:
            setting = Setting(name=name, value=self._default(spec), origin=Setting.DEFAULT)
        elif name in ARCHIVE_SETTINGS:
            setting.origin = Setting.RELEASED
        await self._overwrite(setting)

    async def compare_and_swap(self, name: str, expected: str, value: str) -> bool:
        """Stores `value` if the setting's stored value is `expected`, which is empty for none.
        Returns whether it now has `value`. The caller validates `value`.

        Raises FeatureNotEnabledError before the upgrade to 0.5.0 is finalized, and TimedOutError
        if the change was not applied, although it still may be.
        """
        if not self._has_rows:
            raise FeatureNotEnabledError
        row = self._rows.row(name)
        if row.value == expected:
            await self._swap(row, Setting(name=name, value=value, origin=Setting.SET))
        return self._rows.get(name) == value

    async def _changeable(self, name: str) -> SettingSpec:
        if name not in SETTINGS:
            raise InvalidSettingError(
                f"the cluster has no setting {name[:_MAX_LOGGED_CHARACTERS]!r}; it has "
                f"{', '.join(SETTINGS)}. Any other flag belongs to a member's own configuration"
            )
        await self._reads.confirm()
        if not self._has_rows:
            raise FeatureNotEnabledError
        return SETTINGS[name]

    async def _overwrite(self, setting: Setting) -> None:
        """Stores `setting`, and repeats that if a concurrent change has come first."""
        while True:
            row = self._rows.row(setting.name)
            if setting.name == ARCHIVE_URL:
                was_set = row.origin in (Setting.SET, Setting.DEFAULT)
                setting.replaced = row.replaced if was_set else self.describe(ARCHIVE_URL).value
            await self._swap(row, setting)
            if self._rows.row(setting.name) == setting:
                return

    async def _swap(self, expected: Setting, setting: Setting) -> None:
        change = SettingChange(expected=expected, setting=setting)
        await self._propose(RequestKind.SETTING, change.SerializeToString(), change)

    async def _propose(self, kind: RequestKind, message: bytes, request: object) -> None:
        proposal = ProposalWaiter()
        self._proposer.propose(kind, message, request, proposal, 0)
        if (status := await proposal.failure) is not None:
            raise ChangeFailedError(status)

    # The archive's view.

    @property
    def wanted_archive_url(self) -> str:
        """The URL at which this member expects an archive, which may not exist yet; "" for none."""
        url = self._wanted.values.get(ARCHIVE_URL, "")
        return "" if url == NO_ARCHIVE else url

    @property
    def is_archive_settled(self) -> bool:
        """Whether this member may act on the archive's settings.

        A copy of another cluster's disk has inherited that cluster's settings, and must not use its
        archive before the copy's own flags have had their effect.
        """
        return self.attempted.is_set() or not differing_archive_flags(self._archive, self._wanted)

    def disown_archive(self) -> None:
        """Turns the archive off, whoever has turned it on, because it is another cluster's."""
        self._chosen[ARCHIVE_URL] = NO_ARCHIVE
        self._overrides_archive_url = True

    @property
    def _wanted(self) -> Choices:
        stored = self._stored
        if self._is_archive_url_overridden:
            del stored[ARCHIVE_URL]
        return Choices(self._chosen | stored, self.archive_key_id)

    @property
    def _is_archive_url_overridden(self) -> bool:
        """Whether this member is a copy whose own flag must replace the stored `archive-url`."""
        if not self._overrides_archive_url:
            return False
        row = self._rows.row(ARCHIVE_URL)
        url = self._chosen[ARCHIVE_URL]
        # Safety: the flag that an operator has overridden must not return with a forced recovery.
        is_outdated = url == row.replaced != NO_ARCHIVE
        return row.origin not in _WITHOUT_VALUE and url != row.value and not is_outdated

    # Deriving settings from the members' flags.

    def _signals(self) -> list[list[Callable[[], None]]]:
        return [
            self._rows.on_change,
            self._archive_rows.on_change,
            self._feature_level.on_change,
            self._replica.on_conf_change,
        ]

    def _count_change(self) -> None:
        self._changes += 1

    def _has_changed(self, seen_changes: int) -> bool:
        return self._changes != seen_changes

    def _released(self) -> list[Setting]:
        rows = map(self._rows.row, ARCHIVE_SETTINGS)
        return [row for row in rows if row.origin == Setting.RELEASED]

    def _is_due(self) -> bool:
        unstored = self._chosen.keys() - self._stored.keys()
        if self._chosen.get(ARCHIVE_URL) == NO_ARCHIVE:
            unstored.discard(ARCHIVE_URL)
        return bool(self._replica.leader) and bool(
            differing_archive_flags(self._archive, self._wanted)
            or self._released()
            or self._overrides_archive_url
            or (self._flags.pki_dir and (unstored or not self._has_rows))
        )

    async def _agree_while_due(self) -> None:
        signals = self._signals()
        await wait_until(self._is_due, *signals, self._replica.on_leader_change)
        started_at = self._now()
        while self._is_due():
            changes = self._changes
            with suppress(ChangeFailedError, *UNCONFIRMED_READ_ERRORS):
                await self._agree(self._now() - started_at)
            is_urgent = self.wanted_archive_url and not self._archive.url
            pause_s = _URGENT_AGREEMENT_INTERVAL_S if is_urgent else _AGREEMENT_INTERVAL_S
            await wait_until(partial(self._has_changed, changes), *signals, timeout_s=pause_s)
        if self._replica.leader:
            self.attempted.set()

    async def _agree(self, waited_s: float) -> None:
        # A member that lags may not know all voters.
        await self._reads.confirm()
        if self._is_archive_url_overridden:
            await self._swap(self._rows.row(ARCHIVE_URL), Setting(name=ARCHIVE_URL))
            return
        self._overrides_archive_url = False
        changes = self._changes
        others = sorted(self._membership.members.keys() - {self._replica.id})
        request = FlagsRequest(wants_all=True)
        responses = await _FLAGS.ask_all(self._peers, others, request, _PEER_TIMEOUT_S)
        responses[self._replica.id] = await self._serve_flags(self._replica.id, request)
        if self._has_changed(changes):
            return
        voters = {voter.ID for voter in self._membership.voters}
        # Of a learner's flags, only its encryption key counts, so that a joining member cannot
        # change the settings of its new cluster.
        members = [
            Choices(_values_of(response) if member in voters else {}, response.key_id)
            for member, response in sorted(responses.items())
        ]
        is_complete = voters <= responses.keys()
        may_start = self._archive.url or is_complete or waited_s >= _INITIAL_FLAGS_TIMEOUT_S
        if may_start:
            await self._agree_on_archive(members, is_complete=is_complete)
        self.attempted.set()
        # Safety: a voter that is down, or runs an earlier release, may have the longest retention.
        if self._flags.pki_dir and is_complete and all(responses[x].has_all for x in voters):
            await self._adopt(members)

    async def _agree_on_archive(self, members: list[Choices], *, is_complete: bool) -> None:
        expected = self._archive_rows.values[SETTINGS_ROW]
        current = self._archive
        values = archive_values(current)
        # A voter that is down may have the flag to which a released setting returns.
        released = self._released() if is_complete else []
        for row in released:
            values.pop(row.name, None)
        agreed = agreed_archive(
            Choices(values, current.key_id), members, self._stored, is_complete=is_complete
        )
        if agreed != current:
            update = ArchiveUpdate(SETTINGS_ROW, expected, agreed.SerializeToString())
            await self._propose(RequestKind.ARCHIVE, update.encode(), update)
            if self._archive != agreed:
                raise ChangeFailedError("another member has changed the archive's settings")
            self._log.info(
                "changed the cluster's archive settings",
                url=agreed.url or NO_ARCHIVE,
                encrypted=bool(agreed.key_id),
            )
        for row in released:
            await self._swap(row, Setting(name=row.name))

    async def _adopt(self, members: list[Choices]) -> None:
        """Stores the safest flag of each setting that has no row yet."""
        for name, spec in SETTINGS.items():
            choices = [each.values[name] for each in members if name in each.values]
            if name in (archive := archive_values(self._archive)):
                choices = [archive[name]]
            elif name == RETENTION and choices:
                # A member with a longer retention may have left since the last call.
                choices.append(self._longest_retention or choices[0])
                self._longest_retention = spec.safest(choices)
                self._refresh()
            row = self._rows.row(name)
            is_off = name == ARCHIVE_URL and not self._archive.url
            if choices and not is_off and row.origin == Setting.MEMBER and self._has_rows:
                value = spec.safest(choices)
                await self._swap(row, Setting(name=name, value=value, origin=Setting.FLAGS))

    async def _serve_flags(self, _member: int, request: FlagsRequest) -> MemberFlags:
        archive = archive_message(self._chosen, self.archive_key_id)
        response = MemberFlags.FromString(archive.SerializeToString())
        # An earlier release would copy these fields into the archive's row, as unknown fields.
        if request.wants_all:
            response.has_all = True
            response.flags.extend(Setting(name=n, value=v) for n, v in self._chosen.items())
        return response


def _values_of(response: MemberFlags) -> dict[str, str]:
    if not response.has_all:
        return archive_values(response)
    return {each.name: each.value for each in response.flags}
