"""Runs the remedies whose causes need clocks, partitions or crashes, on simulated machines.

`tests/integration/cluster/test_remedy_table.py` has the others.
"""

import json
import shutil
from contextlib import chdir
from dataclasses import asdict
from itertools import count

import pytest

pytest.importorskip("rusd.extensions.pki")

from rusd.diagnosis.problems import Problem
from rusd.maintenance.diagnostics import run_checks
from rusd.pki.state import DAY_S
from tests.support.remedies import INIT, Row, follow_rows
from tests.year import actions
from tests.year.handshake import certificates
from tests.year.test_recovery import play, recover_without, remove

pytestmark = [pytest.mark.quick, pytest.mark.medium]

_MAX_POLLS = 40


class Deployment:
    """Machines from `rusd init`. The operator works on m1, except for a machine's own commands."""

    kind = "init"

    def __init__(self, year):
        self.year = year
        self.driver = year.driver
        self.m1, self.m2, self.m3, self.m4, _ = year.sites

    def rusd(self, *words, site=None):
        outcome = self.year.rusd(site or self.m1, *map(str, words))
        assert outcome.ok, outcome.stderr
        return outcome.stdout.strip()

    def diagnosis(self, member=""):
        if member:
            # A simulated member does not respond to `rusd doctor --data-dir`.
            opened = self.driver.members[member].member
            found = run_checks(opened.diagnostics)[0] if opened else ()
            output = json.dumps({"findings": [asdict(x) | {"member": member} for x in found]})
        else:
            output = self.year.rusd(self.m1, "doctor", "-w=json").stdout
        return json.loads(output) if output else {"findings": []}

    def wait(self, condition, what):
        for _ in range(_MAX_POLLS):
            if condition():
                return
            self.driver.sleep(3.0)
        raise TimeoutError(what)

    def run_printed(self, _finding, words, _code):
        if words[0] == "join":
            return self.rusd(*words, *actions.setup_flags(self.m4), site=self.m4)
        site = next((x for x in self.year.sites if f"--dir={x.directory}" in words), self.m1)
        with chdir(site.home):
            return self.rusd(*words, *["--yes"] * (words[0] in ("recover", "reset")), site=site)

    def wait_until_healthy(self):
        self.wait(self.year.is_healthy, "a healthy cluster")


def interrupt_join(d):
    words = ["join", d.rusd("invite"), *actions.setup_flags(d.m4)]
    for step in count():
        assert d.driver.run_command(d.m4, words, step).code is None
        if "unstarted" in d.rusd("ctl", "member", "list"):
            return


def block_m2_and_lose_m3(d):
    d.driver.kill(d.m3)
    d.driver.kill(d.m2)
    shutil.rmtree(d.m2.data)
    d.year.boot(d.m2)


def give_m3_another_address(d):
    d.driver.kill(d.m3)
    d.driver.isolate(d.m3)
    d.m3.config_file.write_text(d.m3.config_file.read_text().replace("127.0.0.1", "127.0.0.2"))
    d.year.boot(d.m3)


def remove_m3_behind_a_partition(d):
    d.driver.isolate(d.m3)
    d.driver.sleep(6.0)
    assert remove(d.year, d.m1, d.m3).ok
    d.rusd("leave", f"--dir={d.m2.directory}", site=d.m2)
    d.driver.end_faults()


def recover_from_a_machine_that_missed_a_removal(d):
    actions.join(d.year, d.m4)
    d.year.heal()
    d.driver.sleep(4.0)
    for each in d.m4, d.m1:
        d.driver.kill(each)
    d.driver.sleep(8.0)
    assert remove(d.year, d.m2, d.m4).ok
    d.driver.sleep(3.0)
    recover_without(d.year, d.m1, d.m2, d.m3)
    d.year.boot(d.m4)
    d.driver.sleep(15.0)
    d.year.boot(d.m2)
    d.year.boot(d.m3)
    d.driver.sleep(20.0)
    assert "m4 was removed" in d.driver.complaint(d.m1)


def return_after(d, seconds):
    d.driver.kill(d.m1)
    d.driver.set_clock_error(d.m1, seconds)
    d.year.boot(d.m1)


def let_ca_age(d):
    (ca,) = certificates(d.m1.pki / "client-ca.crt")
    return_after(d, ca.not_valid_after_utc.timestamp() - 100 * DAY_S - d.driver.time_at("m1"))


def issuing(*words):
    return lambda d: d.rusd("cert", *words, "--valid-for=1d", f"--out={d.m1.home}")


def let_exported_context_age(d):
    d.rusd("context", "export", d.m1.home / "laptop.json")
    return_after(d, 350 * DAY_S)
    (d.m1.home / "laptop.json").unlink()


# fmt: off
ROWS = [
    Row(Problem.MEMBER_UNSTARTED, INIT, interrupt_join, "invite, join"),
    Row(Problem.PEER_BLOCKED, INIT, block_m2_and_lose_m3, "recover", member="m1",
        after=lambda d: d.year.boot(d.m3)),
    Row(Problem.DISK_MISPLACED, INIT, give_m3_another_address, "move",
        lambda _: {"ADDRESS": "127.0.0.2"}, before=lambda d: d.driver.end_faults(),
        member="m3", is_local=True),
    Row(Problem.MEMBER_UNLISTED, INIT, remove_m3_behind_a_partition, "reset",
        before=lambda d: d.driver.kill(d.m3), after=lambda d: actions.join(d.year, d.m3),
        member="m3", is_local=True),
    Row(Problem.REMOVED_MEMBER_RETURNED, INIT, recover_from_a_machine_that_missed_a_removal,
        "ctl member remove"),
]
SINGLE_MACHINE_ROWS = [
    Row(Problem.CA_EXPIRES, INIT, let_ca_age, "cert rotate-ca"),
    Row(Problem.ISSUED_CERTIFICATE_EXPIRES, INIT, issuing("console", "ann"), "cert console"),
    Row(Problem.ISSUED_CERTIFICATE_EXPIRES, INIT, issuing("member", "m9", "--host=m9"),
        "cert member", lambda _: {"HOST": "m9"}),
    Row(Problem.ISSUED_CERTIFICATE_EXPIRES, INIT, let_exported_context_age, "context export"),
]
# fmt: on


@pytest.mark.soak_except("disk-misplaced: move", "issued-certificate-expires: cert console")
@pytest.mark.parametrize(
    "row", ROWS + SINGLE_MACHINE_ROWS, ids=lambda row: f"{row.problem.id}: {row.commands}"
)
def test_printed_commands_end_their_finding(row):
    play(lambda year, *_: follow_rows(Deployment(year), [row]), 3 if row in ROWS else 1)
