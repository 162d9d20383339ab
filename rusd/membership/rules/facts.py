"""What the startup decision depends on."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from rusd.config import Config
from rusd.membership.local import (
    LocalState,
)
from rusd.membership.probe import (
    PeerUrls,
    ProbeResult,
    sorted_peer_urls,
)

RECOVERY_DOC_HINT: Final = "see docs/operations/disaster-recovery.md"


@dataclass(frozen=True, slots=True)
class Facts:
    """All that the startup decision depends on."""

    local: LocalState
    config: Config
    replies: Sequence[ProbeResult] = ()
    """One entry for each peer that the flags or the data name, that another reply lists, or that
    has contacted this process.
    """
    elapsed_s: float = 0.0
    """The time for which the process had been listening when it sent the probes."""
    clock_problem: str = ""
    """Why the wall clock must not choose the revision after a recovery, if so."""
    contacts: frozenset[PeerUrls] = frozenset()
    """The peer URLs of the members that have contacted this process."""
    has_probed: bool = True
    """Whether `replies` is complete. It is not before the first probes, nor after a new contact."""
    bootstrap_objection: str | None = ""
    """Why an extension objects to a new cluster; empty if none does, and None if none was asked."""

    @property
    def running(self) -> list[ProbeResult]:
        """The replies of members with an open data directory."""
        return [reply for reply in self.replies if reply.is_running]

    @property
    def is_new(self) -> bool:
        """Whether `--initial-cluster-state` allows a new cluster."""
        return self.config.initial_cluster_state == "new"


def own_peer_urls(local: LocalState, config: Config) -> PeerUrls:
    """Returns the peer URLs under which the cluster knows, or will know, this member."""
    named = [each.peer_urls for each in config.initial_cluster if each.name == config.name]
    flags = named[0] if named and not config.join else config.initial_advertise_peer_urls
    # A machine's address is its own, even if its data is from before a move.
    stored = local.summary.own_urls if local.machine is None else ()
    return stored or sorted_peer_urls(url.text for url in flags)


def initial_peers(config: Config) -> list[PeerUrls]:
    """Returns the peer URLs of the other members in `--initial-cluster`."""
    others = (each for each in config.initial_cluster if each.name != config.name)
    return [sorted_peer_urls(url.text for url in each.peer_urls) for each in others]


def format_peer_names(replies: Iterable[ProbeResult]) -> str:
    return " and ".join(reply.display_name for reply in replies)
