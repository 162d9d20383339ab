"""Restarts and replaces members of the store while the conformance tests run."""

import itertools
import shutil
import subprocess
from contextlib import suppress
from typing import Final

from tests.support.compat.runbook import Runbook
from tests.support.members import Member

_FAULT_INTERVAL_S: Final = 15.0
_RESTARTS_BEFORE_REPLACEMENT: Final = 3


def inject_faults(runbook: Runbook, suite: subprocess.Popen[bytes]) -> str:
    """Restarts the members in turn until `suite` exits, and replaces the leader after the first
    round. Returns a description of what was done.

    Members get SIGTERM, as from systemd. After SIGKILL, the outcome of a write in flight is
    unknown with any store, and the tests do not retry it.
    """
    store = runbook.cluster
    restarts = 0
    leader_restarts = 0
    replaced = False
    members = itertools.cycle(tuple(store.members))
    while not _exits_within(suite, _FAULT_INTERVAL_S):
        leader = store.leader()
        if restarts == _RESTARTS_BEFORE_REPLACEMENT and not replaced:
            _replace(runbook, leader)
            replaced = True
            continue
        member = next(members)
        member.stop()
        member.start()
        restarts += 1
        leader_restarts += member is leader
    assert replaced, "the tests finished before a member was replaced: select more tests"
    return f"{restarts} restarts ({leader_restarts} of the leader) and 1 replacement"


def _replace(runbook: Runbook, member: Member) -> None:
    """Replaces a member with an empty one at the same URLs, which the API servers keep using."""
    old_id = runbook.id_of(member)
    member.stop()
    runbook.remove(member)
    shutil.rmtree(member.data_dir)
    runbook.add(member=member).start()
    assert runbook.id_of(member) != old_id


def _exits_within(process: subprocess.Popen[bytes], seconds: float) -> bool:
    with suppress(subprocess.TimeoutExpired):
        process.wait(seconds)
    return process.returncode is not None
