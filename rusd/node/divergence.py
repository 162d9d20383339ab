"""Stops serving clients on a member whose Raft log has diverged from the cluster's, and logs why.

The process keeps running, so that health checks and metrics can report the reason and no supervisor
restarts it in a loop. `rusd.membership.monitor` decides whether and how the member returns.
"""

from pathlib import Path

from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.node.errors import DivergedError
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.proposer import Proposer
from rusd.raft.message import Divergence
from rusd.runtime.log import Logger
from rusd.storage.quarantine import write_divergence


def report_divergence(
    proposer: Proposer,
    reads: ReadIndexBatcher,
    local_id: int,
    data_dir: Path,
    log: Logger,
    divergence: Divergence,
) -> None:
    """Logs that the Raft log of this member, or of one of its followers, has diverged from the
    cluster's.

    If it is this member's log, all client requests are rejected from now on, and a marker file in
    the data directory `data_dir` keeps the member out of service across restarts.
    """
    if divergence.member == local_id:
        text = "this member has diverged from the cluster; it stopped voting and serving clients"
        proposer.fail_all(DivergedError)
        reads.fail_all(DivergedError)
        try:
            # Safety: record the divergence in a marker file that startup reads. Without the file, a
            # restarted member would serve its diverged data to clients again.
            write_divergence(data_dir, divergence)
        except OSError as error:
            log.warn("failed to record the divergence; a restart will forget it", error=error)
    else:
        text = "a member has diverged from the cluster; it stopped voting and serving clients"
    log.error(
        text,
        **{
            "member-id": f"{divergence.member:x}",
            "peer-id": f"{divergence.leader:x}",
            "index": divergence.index,
            "reason": divergence_reason(divergence),
            "advice": divergence_finding(divergence, "", local_id, data_dir).remedy,
        },
    )


def divergence_reason(divergence: Divergence) -> str:
    """Returns a sentence for the operator on how a member's Raft log differs from the cluster's."""
    if divergence.is_loss:
        return (
            f"the member acknowledged the log's entries up to {divergence.index}, and lacks some of"
            " them: its disk was emptied, or replaced by an older copy"
        )
    return (
        f"the member's committed log up to entry {divergence.index} conflicts with the other "
        "members', so it may have acknowledged writes that they lack"
    )


def divergence_finding(divergence: Divergence, name: str, local_id: int, data_dir: Path) -> Finding:
    """Returns the finding of the member `local_id`, whose directory is `data_dir`, about the
    diverged member with this `name`.
    """
    problem = Problem.LOG_LOST if divergence.is_loss else Problem.LOG_DIVERGED
    message = f"stopped serving because of a history conflict: {divergence_reason(divergence)}"
    directory = data_dir.absolute() if divergence.member == local_id else "DIR"
    return problem.found(message, name, data_dir=directory)
