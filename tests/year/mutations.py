"""Bugs that are planted in rusd one at a time, and that the year must detect.

Most of them were in version 0.4.0. A scenario only leaves out the actions that do not matter, so
that a test needs few seeds.
"""

from typing import Final

from rusd.cli.setup.joining import join_machine
from rusd.cli.setup.resetting import reset_machine
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.membership.rules.machine import decide_for_machine, decide_unlisted_machine
from rusd.pki.ledger import Ledger
from tests.sim.runner import FunctionMutation, Simulation
from tests.year.actions import ACTIONS
from tests.year.simulated import SimulatedYear


def _only(*names):
    actions = {name: each._replace(weight=names.count(name)) for name, each in ACTIONS.items()}
    return {"actions": actions}


def _without(*names):
    return {"actions": {name: each for name, each in ACTIONS.items() if name not in names}}


SCENARIOS: Final = {
    "no-disasters": _without("a snapshot", "a lost quorum", "going back", "losing all machines"),
    "removals": _only("join", "ctl member remove", "a kill", "a lost data disk"),
    "lost-data": _only("a lost data disk", "a write", "leave", "reset"),
    "settings": _only("join", "config set"),
    "recoveries": _only(
        "join",
        "ctl member remove",
        "move",
        "cert issue",
        "cert revoke",
        "config set",
        "a snapshot",
        "a lost quorum",
        "going back",
        "cert recovery-key",
        "losing all machines",
        "disk images",
        "an old data disk",
        "an old machine",
    ),
    "resets": _only("join", "reset", "a write"),
}
MUTATIONS: Final = {
    "removed-machine-adds-itself": FunctionMutation(
        decide_unlisted_machine,
        "return Retire()",
        "from rusd.membership.rules.actions import AddMember\n"
        "    return AddMember(facts.running[0])",
        "removals",
    ),
    "sole-member-bootstraps-again": FunctionMutation(
        decide_for_machine, "machine.state == MachineRecord.JOINING and not", "not", "lost-data"
    ),
    "join-trusts-an-existing-file": FunctionMutation(
        join_machine,
        "bootstrap.refuse_if_retired(machine, record)",
        "if machine.is_set_up: return bootstrap.start_member(machine)",
        "removals",
    ),
    "joined-member-ignores-the-settings": FunctionMutation(
        ClusterSettings._refresh,
        "config = spec.applied_to(config, setting.value)",
        "config = spec.applied_to(config, setting.value) if self._chosen else config",
        "settings",
    ),
    "removal-revokes-nothing": FunctionMutation(
        Ledger.status,
        "if not (self.is_own(ca) or (foreign and pki.common_name(leaf.issuer) in foreign)):",
        "if True:",
        "removals",
    ),
    "reset-erases-a-member": FunctionMutation(
        reset_machine, "if risk and not erases_data:", "if False:", "resets"
    ),
}
SIMULATION: Final = Simulation("tests.year", SimulatedYear, MUTATIONS, SCENARIOS)
