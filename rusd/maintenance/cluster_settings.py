"""Changes the settings that belong to the cluster."""

from rusd.node.errors import FeatureNotEnabledError, TimedOutError
from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.pb.settings_pb2 import Setting, SettingChange
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import RequestKind


class ClusterSettings:
    """Proposes changes of the cluster's settings."""

    def __init__(self, applier: Applier, proposer: Proposer) -> None:
        self._rows = applier.settings
        self._feature_level = applier.feature_level
        self._proposer = proposer

    async def compare_and_swap(self, name: str, expected: str, value: str) -> bool:
        """Stores `value` if the setting's stored value is `expected`, which is empty for none.
        Returns whether it now has `value`. The caller validates `value`.

        Raises FeatureNotEnabledError before the upgrade to 0.5.0 is finalized, and TimedOutError
        if the change was not applied, although it still may be.
        """
        if RequestKind.SETTING in self._feature_level.disabled_kinds:
            raise FeatureNotEnabledError
        row = self._rows.row(name)
        if row.value == expected:
            setting = Setting(name=name, value=value, origin=Setting.SET)
            change = SettingChange(expected=row, setting=setting)
            proposal = ProposalWaiter()
            message = change.SerializeToString()
            self._proposer.propose(RequestKind.SETTING, message, change, proposal, 0)
            if failure := await proposal.failure:
                raise TimedOutError(failure)
        return self._rows.get(name) == value
