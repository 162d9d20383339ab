"""The startup decision: a pure function from disk, flags and peers' replies to an action.

`_RULES`, at the end of this module, lists every guard in order. The first row that applies to the
state of the data directory and returns an action decides. Each row of `_REVIEWS` may then replace
that action. A new guard is a function in `rules/`, and a row.

A member that lost data never resumes its old member ID: it may have voted, or acknowledged
entries, and would no longer know. Data is quarantined only after the cluster has granted a slot.
"""

from collections.abc import Callable, Sequence
from typing import Final

from rusd.membership.local import UNUSABLE, WITHOUT_DATA, DataDirState
from rusd.membership.rules import any_data, machine, with_data, without_data
from rusd.membership.rules.actions import Resume, StartupAction
from rusd.membership.rules.facts import Facts


def decide_startup_action(facts: Facts) -> StartupAction:
    """Returns what a starting process does next. Raises LookupFailedError."""
    actions = (rule(facts) for states, rule in _RULES if facts.local.data_state in states)
    action = next(action for action in actions if action is not None)
    for review in _REVIEWS:
        action = review(facts, action) or action
    return action


_ACTIVE: Final = frozenset((DataDirState.ACTIVE,))
_RESTORED: Final = frozenset((DataDirState.RESTORED,))
_SUPERSEDED: Final = frozenset((DataDirState.SUPERSEDED,))
_ANY: Final = frozenset(DataDirState)
_RULES: Final[Sequence[tuple[frozenset[DataDirState], Callable[[Facts], StartupAction | None]]]] = (
    (_ANY, machine.refuse_unless_in_cluster),
    (_SUPERSEDED, with_data.keep_data_if_resolution_has_ended),
    (_RESTORED | UNUSABLE - _SUPERSEDED, with_data.follow_resolution),
    (_ANY, any_data.refuse_other_role),
    (_ANY - WITHOUT_DATA, with_data.check_forced_copy),
    (_ACTIVE, with_data.refuse_impossible_force),
    (_ACTIVE, machine.check_data_of_machine),
    (_ACTIVE, with_data.check_join_target),
    (_ACTIVE, with_data.decide_repeated_force),
    (_ACTIVE, with_data.wait_for_clock),
    (_ACTIVE, lambda _: Resume()),
    (_ANY, any_data.refuse_if_rejected),
    (_RESTORED, machine.wait_if_machine_has_peers),
    (_RESTORED, with_data.wait_if_restored_alone),
    (_RESTORED, with_data.decide_with_restored_data),
    (UNUSABLE, with_data.decide_replacement),
    (WITHOUT_DATA, without_data.follow_invitation),
    (WITHOUT_DATA, machine.decide_for_machine),
    (WITHOUT_DATA, without_data.decide_join),
    (WITHOUT_DATA, without_data.decide_with_running_peers),
    (WITHOUT_DATA, without_data.wait_beside_data),
    (WITHOUT_DATA, without_data.wait_for_existing_cluster),
    (WITHOUT_DATA, without_data.wait_if_listed),
    (WITHOUT_DATA, without_data.bootstrap),
)
"""The states of the data directory to which each rule applies. A state's last rule always acts."""
_REVIEWS: Final = (
    any_data.explain_missing_credentials,
    any_data.wait_for_names,
    any_data.confirm_bootstrap,
)
