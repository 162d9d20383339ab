"""Causes a finding, runs the commands that `rusd doctor` prints for it, and sees the finding end.

A deployment has the methods `diagnosis`, `wait`, `run_printed` and `wait_until_healthy`.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from rusd.diagnosis.problems import Problem

INIT = ("init",)
FLAGS = ("flags",)
BOTH = INIT + FLAGS


def nothing(_):
    pass


@dataclass
class Row:
    """One way to cause a problem and to end it. The functions get the deployment."""

    problem: Problem
    kinds: tuple[str, ...]
    cause: Callable
    commands: str
    """The first words of the printed commands to run, in order and separated by commas."""
    choices: Callable = lambda _: {}
    """Returns the operator's value for each word in capitals."""
    before: Callable = nothing
    after: Callable = nothing
    """The steps of the remedy that are no command."""
    code: int = 0
    heals: bool = True
    member: str = ""
    """The member whose finding it must be, if several report the problem."""
    is_local: bool = False
    """Whether that member serves no clients, so that `rusd doctor` needs its --data-dir."""

    @property
    def starts(self):
        return [each.split() for each in self.commands.split(",") if each]


def follow_rows(deployment, rows):
    """Follows the rows for the deployment's kind, in order."""
    for row in (each for each in rows if deployment.kind in each.kinds):
        try:
            _follow(deployment, row)
        except Exception as error:
            error.add_note(f"in the row of {row.problem.id}: {row.commands}")
            raise


def _follow(d, row):
    row.cause(d)
    seen = []

    def find():
        seen[:] = [d.diagnosis(row.member if row.is_local else "")]
        return [each for each in seen[0]["findings"] if each["id"] == row.problem.id]

    def find_printed():
        found = (each for each in find() if row.member in ("", each["member"]))
        return next((each for each in found if each["commands"] or not row.starts), None)

    finding = _wait(d, find_printed, "the finding", seen)
    row.before(d)
    choices = {name: str(value) for name, value in row.choices(d).items()}
    for start in row.starts:
        (words,) = (each for each in finding["commands"] if each[: len(start)] == start)
        words = [re.sub(r"\b[A-Z]+$", lambda x: choices.get(x[0], x[0]), each) for each in words]
        choices["TOKEN"] = d.run_printed(finding, words, row.code)
    row.after(d)

    def has_ended():
        seen[:] = [d.diagnosis()]
        (check,) = (each for each in seen[0]["checks"] if each["id"] == finding["check"])
        remains = any(each["id"] == row.problem.id for each in seen[0]["findings"])
        return not remains and check["status"] != "unknown"

    _wait(d, has_ended, "the end of the finding", seen)
    if row.heals:
        d.wait_until_healthy()


def _wait(d, function, what, seen):
    """Returns the first true result of `function`. A failure shows the last diagnosis."""
    results = []
    try:
        d.wait(lambda: results.append(function()) or results[-1], what)
    except Exception as error:
        error.add_note(f"the last findings: {[each['findings'] for each in seen]}")
        raise
    return results[-1]
