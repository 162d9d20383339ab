"""Keeps a member's certificate files in line with the cluster's `hosts` and `client-ca`."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from rusd.config.machine import read_machine, update_machine
from rusd.config.url import parse_url
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.extensions.pki.keeper import StateKeeper
from rusd.maintenance.setting_table import extract_ca_certificates
from rusd.node.errors import TimedOutError
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pki.authority import LOCAL_HOSTS
from rusd.pki.directory import SharedTrust, canonical_host
from rusd.pki.state import PkiError
from rusd.server.extension import Node, ReplicatedState
from rusd.statemachine.entry import RequestKind

_HOSTS: Final = "hosts"
_CLIENT_CA: Final = "client-ca"


def setting_items(state: ReplicatedState, name: str) -> list[str]:
    """Returns the items of a setting that is a list."""
    return [each for each in state.settings.get(name).split(",") if each]


class SharedTrustFollower:
    """Applies the settings to the files. Use it only once the member has caught up.

    The names that `--host` has put into a machine's certificate first become part of `hosts`, so
    that every member serves under them, including those that join later. The CAs of
    `rusd init --client-ca` likewise become part of `client-ca`.
    """

    def __init__(self, keeper: StateKeeper, state: ReplicatedState, node: Node) -> None:
        self._keeper = keeper
        self._state = state
        self._node = node
        self._has_shared_hosts = False
        self._is_current = False
        state.settings.on_change.append(self._invalidate)

    async def follow(self) -> None:
        """Updates the files if the settings have changed. The next call retries a failure."""
        state = self._state
        if self._is_current or RequestKind.SETTING in state.feature_level.disabled_kinds:
            return
        try:
            self._has_shared_hosts = self._has_shared_hosts or await self._share_hosts()
            if self._has_shared_hosts:
                self._is_current = True
                balancers = [parse_url(each).host for each in setting_items(state, "endpoints")]
                hosts = (*setting_items(state, _HOSTS), *balancers)
                self._keeper.shared = SharedTrust(hosts, state.settings.get(_CLIENT_CA).encode())
                await self._keeper.commit(renews=True)
        except (OSError, PkiError, TimedOutError):
            # The keeper reports an unusable directory, and keeps trying to write it.
            pass

    def findings(self) -> Iterator[Finding]:
        """Reports client CAs that an operator has added to this member's file alone."""
        if self._keeper.shared is not None and self._keeper.appended_cas:
            path = str(self._keeper.directory.path / "client-ca.crt")
            yield Problem.CLIENT_CA_UNSHARED.found(
                f"{path} has a CA that the cluster's setting lacks, so other members may reject "
                "that CA's clients",
                path=path,
            )

    def _invalidate(self) -> None:
        self._is_current = False

    async def _share_hosts(self) -> bool:
        """Adds this machine's names and CAs to the settings, once. Returns whether that is done."""
        keeper = self._keeper
        path = keeper.directory.path
        if (await keeper.run_blocking(partial(read_machine, path))).has_shared_hosts:
            return True
        own = set(map(canonical_host, (*keeper.own_hosts, *LOCAL_HOSTS)))
        further = [x for x in await keeper.run_blocking(keeper.directory.hosts) if x not in own]
        cas = (await keeper.run_blocking(keeper.directory.shared_cas)).decode()
        settings = self._state.settings
        before = {name: settings.get(name) for name in (_HOSTS, _CLIENT_CA)}
        after = {
            _HOSTS: ",".join(dict.fromkeys((*setting_items(self._state, _HOSTS), *further))),
            _CLIENT_CA: extract_ca_certificates(before[_CLIENT_CA] + cas),
        }
        swap = self._node.settings.compare_and_swap
        for name, value in after.items():
            if value != before[name] and not await swap(name, before[name], value):
                return False

        def mark(record: MachineRecord) -> None:
            record.has_shared_hosts = True

        await keeper.run_blocking(partial(update_machine, path, mark))
        return True
