"""Applies changed CAs and revocation lists to open connections, and finds TLS lockouts early.

The problem. A certificate is verified at the handshake, and a connection may last for years. So a
revoked member would keep receiving data, and a mistake in the files would show only at the next
restart, on all members at once.

The model. The files are polled. A revoked connection is closed at once, and one whose CA was
removed within a few polls. Only the links to a voter are kept then, because a mistake must not
split the cluster. Each member is also probed with a new connection, which tells what its current
certificate is worth. The links themselves are not opened again after a renewal, because closing
one would lose the requests on it.

For example, m2 has connected with a certificate from the old CA, which is now removed. If m2 has a
certificate from the new CA by now, the probe succeeds, and nothing is reported. If not, the finding
is critical. If m2's new certificate is revoked later, the probe shows that, and its links close.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from rusd.config import Config
from rusd.config.url import parse_url
from rusd.diagnosis.findings import Finding, Severity, display_name
from rusd.diagnosis.problems import Problem
from rusd.maintenance.diagnostics import FindingSource
from rusd.maintenance.job import Job
from rusd.pb.rpc_pb2 import Member
from rusd.peers.bootstrap_client import try_handshake
from rusd.peers.connection import PeerConnection
from rusd.peers.transport import PeerTransport
from rusd.runtime.log import Logger
from rusd.statemachine.membership import Membership
from rusd.tls.chain import RemoteChain
from rusd.tls.errors import TlsError
from rusd.tls.handshake_errors import CertificateRevokedError, TlsHandshakeError
from rusd.tls.listeners import TlsEndpoints
from rusd.tls.own_certificates import peer_certificate_problems
from rusd.tls.reload import file_version

_POLL_INTERVAL_S: Final = 1.0
_PROBE_INTERVAL_S: Final = 60.0
"""How often a member is probed in any case, because its files may have changed."""
_FAILED_PROBE_INTERVAL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class _Probe:
    """The result of opening a new connection to a member."""

    error: str
    """Empty if it has succeeded."""
    error_type: type[OSError] | None
    finished_at: float

    def failed_with(self, kind: type[OSError]) -> bool:
        return self.error_type is not None and issubclass(self.error_type, kind)


class TrustMonitor(Job):
    """Keeps verifying a member's TLS connections and files, and reports their problems."""

    def __init__(
        self,
        config: Config,
        tls: TlsEndpoints,
        peers: PeerTransport,
        membership: Membership,
        log: Logger,
    ) -> None:
        super().__init__()
        assert tls.dialer is not None
        self._source_address = config.peer_source_address
        self._tls = tls
        self._dialer = tls.dialer
        self._settings = tls.dialer.verifier.settings
        self._links = tls.dialer.verifier.connections
        self._peers = peers
        self._membership = membership
        self._log = log
        self._file_versions = self._stat_files()
        self._probes: dict[int, _Probe] = {}
        """The latest result for each member, if it is newer than this member's files."""
        self._probing: dict[int, asyncio.Task[None]] = {}
        self._removed_cas: dict[int, str] = {}
        """For each member with a link whose CA was removed, that CA's name."""
        self._every(_POLL_INTERVAL_S, self.poll)
        peers.tls_failure = self._inbound_failure

    def poll(self) -> None:
        """Verifies the open connections if a file has changed, and starts the due probes."""
        if self._tls.clients is not None:
            self._tls.clients.verifier.connections.verify_again()
            self._tls.clients.verifier.connections.close_distrusted()
        versions = self._stat_files()
        self._links.verify_again()
        if versions != self._file_versions:
            # The probes wait for the next poll, because a key and its certificate change in turn.
            self._file_versions = versions
            self._probes.clear()
            self._cancel_probes()
        else:
            self._start_probes()
        self._close_distrusted_links()

    def stop(self) -> None:
        """Stops polling and probing."""
        super().stop()
        self._cancel_probes()
        self._peers.tls_failure = lambda: ""

    def _stat_files(self) -> list[object]:
        return [file_version(each) for each in (*self._settings.files, self._settings.crl_file)]

    def _close_distrusted_links(self) -> None:
        self._removed_cas = {}
        kept: set[RemoteChain] = set()
        for connection, chain in list(self._links.distrusted()):
            if not isinstance(connection, PeerConnection):
                continue
            member = self._membership.members.get(connection.member)
            if member is None:
                continue
            probe = self._probes.get(member.ID)
            ca = chain.verified[-1].subject.rfc4514_string()
            may_be_renewed = not probe.error if probe else bool(_secure_urls(member))
            if member.isLearner and not may_be_renewed:
                self._peers.disconnect(member.ID, f"the CA {ca} is no longer trusted")
            else:
                kept.add(chain)
                self._removed_cas[member.ID] = ca
        self._links.close_distrusted(kept)

    def _start_probes(self) -> None:
        members = self._membership.members
        self._probes = {id_: each for id_, each in self._probes.items() if id_ in members}
        for id_, member in members.items():
            if id_ == self._membership.local_id or id_ in self._probing:
                continue
            if (probe := self._probes.get(id_)) is not None:
                is_fine = not probe.error and self._peers.active_since(id_) is not None
                interval_s = _PROBE_INTERVAL_S if is_fine else _FAILED_PROBE_INTERVAL_S
                if self._loop.time() < probe.finished_at + interval_s:
                    continue
            if urls := _secure_urls(member):
                self._probing[id_] = self._loop.create_task(self._probe(member, urls))

    def _cancel_probes(self) -> None:
        for task in self._probing.values():
            task.cancel()
        self._probing.clear()

    async def _probe(self, member: Member, urls: Sequence[str]) -> None:
        failures: list[_Probe] = []
        for url in urls:
            try:
                await try_handshake(url, self._dialer, self._source_address)
            except OSError as error:
                failures.append(_Probe(str(error) or "timed out", type(error), self._loop.time()))
            else:
                failures.clear()
                break
        failures.sort(key=lambda each: not each.failed_with(TlsHandshakeError))
        probe = failures[0] if failures else _Probe("", None, self._loop.time())
        previous = self._probes.get(member.ID)
        self._probes[member.ID] = probe
        del self._probing[member.ID]
        if previous is not None and previous.error_type is probe.error_type:
            return
        # Safety: the links may be older than the member's renewal, and so have another certificate
        # than the one that the operator has revoked.
        if probe.failed_with(CertificateRevokedError):
            self._peers.disconnect(member.ID, probe.error)
        elif probe.error and member.ID in self._removed_cas and not member.isLearner:
            finding = self._removed_ca_finding(member)
            self._log.error(finding.message, remedy=finding.remedy)

    def finding_sources(self) -> Sequence[FindingSource]:
        """Returns the checks of this member's files, and that of its peers."""
        return [self._check_files, self._check_peers]

    def _check_files(self) -> Iterator[Finding]:
        for problem in self._own_problems():
            yield Problem.PEER_CERTIFICATE_UNFIT.found(problem, subject=problem)

    def _own_problems(self) -> list[str]:
        own = self._membership.members.get(self._membership.local_id)
        # An unusable file has a finding of its own.
        with suppress(TlsError, ValueError):
            urls = [parse_url(url) for url in own.peerURLs] if own else []
            return peer_certificate_problems(self._settings, urls)
        return []

    def _inbound_failure(self) -> str:
        rejection = "" if self._tls.peers is None else self._tls.peers.recent_failure()
        return next(iter(self._own_problems()), rejection)

    def _check_peers(self) -> Iterator[Finding]:
        for id_, member in self._membership.members.items():
            if (probe := self._probes.get(id_)) is None or not probe.error:
                continue
            name = display_name(member)
            message = f"it cannot open a new connection to {name}: {probe.error}"
            severity = Severity.WARNING if member.isLearner else Severity.CRITICAL
            if probe.failed_with(CertificateRevokedError):
                yield Problem.PEER_CERTIFICATE_REVOKED.found(
                    message, subject=name, severity=severity
                )
            elif id_ in self._removed_cas and not member.isLearner:
                yield self._removed_ca_finding(member)
            elif probe.failed_with(TlsHandshakeError):
                message += " (a TLS or certificate problem)"
                yield Problem.PEER_HANDSHAKE_FAILS.found(
                    message, subject=name, severity=severity, name=name
                )

    def _removed_ca_finding(self, member: Member) -> Finding:
        return Problem.PEER_CA_REMOVED.found(
            f"the certificate of {display_name(member)} depends on the CA "
            f"{self._removed_cas[member.ID]}, which is no longer in "
            f"{self._settings.trusted_ca_file}: its links are kept, but a restart or a network "
            "interruption would cut that voter off",
            subject=display_name(member),
        )


def _secure_urls(member: Member) -> list[str]:
    return [url for url in member.peerURLs if url.startswith(("https:", "unixs:"))]
