"""What a starting process can do next."""

from dataclasses import dataclass

from rusd.membership.local import (
    LocalState,
)
from rusd.membership.probe import (
    ProbeResult,
)
from rusd.node.identity import MemberIdentity


@dataclass(frozen=True, slots=True)
class Resume:
    """Startup action: open the data directory and continue as the member that it describes."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Startup action: start as an initial member of a new cluster."""

    identity: MemberIdentity


@dataclass(frozen=True, slots=True)
class Join:
    """Startup action: join a running cluster as the member that was added for this process's peer
    URLs, and wait for a snapshot. Any existing data is first moved to a quarantine directory.
    """

    identity: MemberIdentity


@dataclass(frozen=True, slots=True)
class Rejoin:
    """Startup action for a process whose data is lost or unusable: ask the running member `target`
    to replace the process's old member ID with a new one. The response determines the next startup
    action.
    """

    target: ProbeResult


@dataclass(frozen=True, slots=True)
class AddMember:
    """Startup action: call MemberAdd to add this process as a learner to the cluster of the probed
    peer `via`.
    """

    via: ProbeResult


@dataclass(frozen=True, slots=True)
class Reclassify:
    """Startup action: repeat the decision with what the peers have revealed about the data."""

    local: LocalState


@dataclass(frozen=True, slots=True)
class Reinspect:
    """Startup action: read the data directory again, and begin anew."""

    reason: str


@dataclass(frozen=True, slots=True)
class Probe:
    """Startup action: probe the peers at once, because the decision needs their replies."""


@dataclass(frozen=True, slots=True)
class CheckBootstrap:
    """Startup action: ask the extensions whether they object to a new cluster."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Startup action: wait, then probe the peers again."""

    reason: str
    needs_attention: bool = False
    """Whether the wait may need an operator, because data is at risk. If so, the client port opens
    and reports `reason` to clients and health checks.
    """


@dataclass(frozen=True, slots=True)
class Refuse:
    """Startup action: exit with an error, and leave the data directory unchanged."""

    reason: str


@dataclass(frozen=True, slots=True)
class Retire:
    """Startup action: record that this machine's member is removed, and exit. The data directory
    stays unchanged.
    """

    reason: str = (
        "this machine is retired: its member was removed from the cluster. To erase its data and "
        "its keys, run `rusd reset`; it can then join again"
    )


StartupAction = (Resume | Bootstrap | Join | Refuse | Retire | Reinspect) | (
    Rejoin | AddMember | Reclassify | Probe | CheckBootstrap | Wait
)
"""The actions of the first line end the decision."""
