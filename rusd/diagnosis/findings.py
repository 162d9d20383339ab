"""A finding is an occurrence of a problem, with the remedy that fits the cluster."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Self

from rusd.config.go_literals import format_name
from rusd.pb import finding_pb2 as pb
from rusd.pb.rpc_pb2 import Member
from rusd.runtime.shell import add_connection_flags, quote_word


class DoctorCheck(StrEnum):
    """The checks of `rusd doctor`, in report order. The values are stable IDs that scripts depend
    on.
    """

    ENDPOINTS = "endpoints"
    HISTORY = "history"
    HASHES = "hashes"
    CHECKSUMS = "checksums"
    ALARMS = "alarms"
    MEMBERS = "members"
    QUORUM = "quorum"
    VOTERS = "voters"
    QUARANTINE = "quarantine"
    RESTART = "restart"
    REJOIN = "rejoin"
    BOOTSTRAP_FLAGS = "bootstrap-flags"
    PEER_URLS = "peer-urls"
    LINKS = "links"
    PEER_AUTH = "peer-auth"
    CERTIFICATES = "certificates"
    FSYNC = "fsync"
    DISK_SPACE = "disk-space"
    QUOTA = "quota"
    CLOCKS = "clocks"
    BACKUP = "backup"
    STANDBY = "standby"
    COMPACTION = "compaction"
    SETTINGS = "settings"
    UPGRADE = "upgrade"


CLUSTER_CHECKS = frozenset(
    (
        *(DoctorCheck.ENDPOINTS, DoctorCheck.HASHES, DoctorCheck.ALARMS, DoctorCheck.MEMBERS),
        *(DoctorCheck.QUORUM, DoctorCheck.VOTERS, DoctorCheck.UPGRADE),
    )
)
"""The checks that are evaluated from the status of the whole cluster. Any other check passes only
if every member reports that it has run it.
"""


class Severity(StrEnum):
    """The severity of a finding, from most to least urgent."""

    CRITICAL = "critical"
    """Data or availability is affected now."""
    WARNING = "warning"
    """The cluster works, but is at risk."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of `Problem.found`. `message` and `remedy` have no final period."""

    check: DoctorCheck
    severity: Severity
    message: str
    remedy: str
    """What to do. It has each of the `commands` as `format_arguments` writes it."""
    member: str = ""
    """The name (or hexadecimal ID) of the affected member; empty if the problem concerns the whole
    cluster. A member's own checks also leave it empty, and `to_proto` fills it in.
    """
    id: str = ""
    """The problem's stable ID. Version 0.4.0 sends none, and no `commands`."""
    subject: str = ""
    """Tells apart a member's findings with one ID, for example by a file or a peer."""
    commands: tuple[tuple[str, ...], ...] = ()
    """The arguments of each `rusd` command in the remedy."""

    @property
    def key(self) -> tuple[str, ...]:
        """Identifies the finding for as long as it lasts, although its figures change."""
        return self.id or self.message, self.member, self.subject

    def with_advice(self, text: str) -> Self:
        """Returns the finding with a remedy that has no commands, for when those would not help."""
        return replace(self, remedy=text, commands=())

    def with_flags(self, flags: Sequence[str]) -> Self:
        """Returns the finding with the user's connection `flags` in each command that takes them.
        Pasted without them, a command would act on another cluster.
        """
        commands = tuple(add_connection_flags(each, flags) for each in self.commands)
        remedy = self.remedy
        for before, after in zip(self.commands, commands, strict=True):
            remedy = remedy.replace(format_arguments(before), format_arguments(after))
        return replace(self, remedy=remedy, commands=commands)

    def to_proto(self, reporter: str = "") -> pb.Finding:
        """Encodes the finding. If it names no member, it concerns the member named `reporter`."""
        return pb.Finding(
            id=self.id,
            check=self.check.value,
            severity=self.severity.value,
            member=self.member or reporter,
            subject=self.subject,
            message=self.message,
            remedy=self.remedy,
            commands=[pb.Command(arguments=map(os.fsencode, each)) for each in self.commands],
        )

    @classmethod
    def from_proto(cls, sent: pb.Finding) -> Self:
        """Decodes a finding. A check that only a newer version knows counts as `upgrade`."""
        check = next((each for each in DoctorCheck if each == sent.check), DoctorCheck.UPGRADE)
        severity = Severity.WARNING if sent.severity == Severity.WARNING else Severity.CRITICAL
        commands = tuple(tuple(map(os.fsdecode, each.arguments)) for each in sent.commands)
        texts = sent.message, sent.remedy, sent.member, sent.id, sent.subject
        return cls(check, severity, *texts, commands)


def format_arguments(arguments: Sequence[str]) -> str:
    """Returns a `rusd` command between backticks, quoted for the shell."""
    return f"`rusd {' '.join(map(quote_word, arguments))}`"


def by_urgency(finding: Finding) -> tuple[int, int]:
    """Returns the key that sorts the most urgent findings first."""
    return list(Severity).index(finding.severity), list(DoctorCheck).index(finding.check)


def display_name(member: Member) -> str:
    """Returns the member's name for a message, or its hexadecimal ID if it has never started."""
    return format_name(member.name) or f"{member.ID:x}"
