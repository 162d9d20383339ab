"""`rusd doctor`: what will hurt a running cluster first."""

from rusd import COMPILE_REMEDY
from rusd.cli.ctl.commands import command
from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.session import Session
from rusd.cli.ctl.upgrade import MEMBERS
from rusd.pb.overview_pb2 import MembersRequest


@command("doctor", "")
def doctor(session: Session, words: tuple[str, ...]) -> None:  # noqa: ARG001
    """Say what will hurt a running cluster first. Looks at its alarms, disks, clocks, flags,
    certificates and backups. The exit status is 1 if there is anything.
    """
    answer = session.call(MEMBERS, MembersRequest())
    found = list(answer.concerns)
    if answer.next_step and all(each.HasField("status") for each in answer.members):
        found.append(f"an upgrade is under way. {answer.next_step}")
    lines = [f"{number}. {text}" for number, text in enumerate(found, 1)]
    lines = lines or ["Nothing will hurt soon."]
    # A note, not a finding: an interpreted member is slower, but healthy.
    if names := [each.member.name for each in answer.members if each.report.interpreted]:
        lines.append(
            f"Note: running interpreted, so writes take about twice the CPU: {', '.join(names)}. "
            f"To compile rusd, {COMPILE_REMEDY}."
        )
    session.printer.show(answer, lambda: "\n".join(lines) + "\n")
    if found:
        raise Exit
