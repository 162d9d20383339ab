"""The `rusd.Overview` gRPC service, through which a client gets the status of all members from any
one member, or finalizes an upgrade.
"""

import asyncio
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import rusd
from rusd.api.batch import each_request
from rusd.api.maintenance import MaintenanceService
from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc
from rusd.api.snapshot import SnapshotService
from rusd.diagnosis.cluster_checks import add_diagnosis
from rusd.diagnosis.findings import CLUSTER_CHECKS, DoctorCheck, display_name
from rusd.diagnosis.views import responder_state, sees_quorum
from rusd.maintenance.diagnostics import CheckRunner, FindingSource
from rusd.membership.upgrade_finalizer import FinalizationError, UpgradeFinalizer
from rusd.membership.upgrade_status import newest_version, upgrade_steps
from rusd.node.election_log import ElectionLog
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.node.remediation_log import RemediationLog
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.pb import overview_pb2 as pb
from rusd.pb.rpc_pb2 import Member, StatusResponse
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.runtime.memory_plan import plan_memory
from rusd.runtime.syscalls import resident_bytes
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.membership import Membership
from rusd.wire.grpc import Code, Status
from rusd.wire.service import UnaryCall, UnaryClient

_PEER_TIMEOUT_S: Final = 1.0
"""How long to wait for a peer's status."""
_READ_TIMEOUT_S: Final = 2.0
"""How long to wait for the read that would refute a lost quorum."""


class ClusterStatusService:
    """Collects the status of all members for clients, and reports this member's status to peers."""

    def __init__(
        self,
        *,
        maintenance: MaintenanceService,
        membership: Membership,
        peers: PeerTransport,
        headers: ResponseHeaderEncoder,
        finalizer: UpgradeFinalizer,
        feature_level: FeatureLevel,
        remediations: RemediationLog,
        elections: ElectionLog,
        diagnostics: Sequence[FindingSource],
        snapshot_service: SnapshotService,
        report_extensions: Callable[[pb.Report], None],
        confirm_read: Callable[[], Awaitable[None]],
    ) -> None:
        """Registers the handler through which peers request this member's status.

        `feature_level` is the cluster's feature level, which rises when an upgrade is finalized.
        `diagnostics` are functions that return the problems found on this member, and
        `report_extensions` adds the status of the extensions to its report. `confirm_read` waits
        until a quorum has confirmed the leader.
        """
        self._confirm_read = confirm_read
        self._report_extensions = report_extensions
        self._remediations = remediations
        self._elections = elections
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._started_at_cpu_s = time.thread_time()
        self._instance_id = secrets.randbits(64)
        self.checks = CheckRunner(diagnostics)
        """Runs the checks of this member's report."""
        self.certificate_expiry: Callable[[], int] = lambda: 0
        """Returns `Report.certificate_expiry`. The listeners set it."""
        self._snapshot_service = snapshot_service
        self._finalizer = finalizer
        self._feature_level = feature_level
        self._maintenance = maintenance
        self._membership = membership
        self._peers = peers
        self._headers = headers
        self._tasks = BackgroundTasks()
        peers.register_rpc_handler(PeerMethod.STATUS, self._serve_status)

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        return [
            Rpc(
                "/rusd.Overview/Members",
                self.members,
                Access.ANY_USER,
                Audit.DENIALS,
                "overview/members",
            ),
            Rpc(
                "/rusd.Overview/Finalize",
                each_request(pb.FinalizeRequest.FromString, self._start_finalizing),
                Access.ROOT,
                Audit.ALL,
                "overview/finalize",
            ),
        ]

    def members(self, calls: list[UnaryCall]) -> None:
        """Handles Overview.Members, which returns the status of every member. Calls that arrive
        together share one round of requests to the peers.
        """
        callers: list[tuple[UnaryClient, int]] = []
        each_request(pb.MembersRequest.FromString, lambda call, _: callers.append(call[:2]))(calls)
        if callers:
            self._tasks.start(self._respond_with_members(callers))

    def _start_finalizing(self, call: UnaryCall, _request: pb.FinalizeRequest) -> None:
        """Handles Overview.Finalize, which finalizes an upgrade and so rules out a rollback."""
        client, tag, _, _ = call
        self._tasks.start(self._finalize(client, tag))

    async def _finalize(self, client: UnaryClient, tag: int) -> None:
        try:
            level = await self._finalizer.finalize()
        except FinalizationError as error:
            client.fail(tag, Status(Code.FAILED_PRECONDITION, f"rusd: {error}"))
        else:
            header = self._headers.encode(self._maintenance.revision)
            client.reply(tag, header + pb.FinalizeResponse(level=level).SerializeToString())

    async def _respond_with_members(self, callers: list[tuple[UnaryClient, int]]) -> None:
        payload = (await self.fetch_members()).SerializeToString()
        for client, tag in callers:
            client.reply(tag, payload)

    async def fetch_members(self) -> pb.MembersResponse:
        """Returns the response of Overview.Members."""
        view = pb.MembersResponse.FromString(await self._encode_members())
        add_diagnosis(view)
        if not sees_quorum(view) and responder_state(view).status.leader:
            with suppress(TimeoutError, *UNCONFIRMED_READ_ERRORS):
                await asyncio.wait_for(self._confirm_read(), _READ_TIMEOUT_S)
                add_diagnosis(view, has_read=True)
        return view

    async def _encode_members(self) -> bytes:
        members = sorted(self._membership.members.values(), key=lambda member: member.ID)
        # The level is read first, so that no countdown to finalization is older than the level.
        level = self._feature_level.number
        states = await asyncio.gather(*map(self._fetch_member_state, members))
        alarms = self._maintenance.alarms_that_stop_writes()
        release = newest_version([rusd.__version__, *[state.rusd_version for state in states]])
        # Starting a member that does not respond is a step only if other steps follow it.
        responding = [state for state in states if state.HasField("status")]
        is_upgrading = any(upgrade_steps(responding, level, release))
        step = next(upgrade_steps(states, level, release)) if is_upgrading else ""
        response = pb.MembersResponse(members=states, alarms=alarms, level=level, next_step=step)
        header = self._headers.encode(self._maintenance.revision)
        return header + response.SerializeToString()

    async def _fetch_member_state(self, member: Member) -> pb.MemberState:
        """Returns a member's status, or a state with `error` set if the member is unreachable."""
        try:
            if self._membership.local_id == member.ID:
                body = await self._encode_local_status()
            else:
                body = await self._peers.call(member.ID, PeerMethod.STATUS, b"", _PEER_TIMEOUT_S)
        except TimeoutError:
            return pb.MemberState(member=member, error=f"no response within {_PEER_TIMEOUT_S:g} s")
        except (PeerCallError, PeerUnreachableError) as error:
            return pb.MemberState(member=member, error=str(error))
        status = StatusResponse.FromString(body)
        report = pb.Report.FromString(body)
        version = report.rusd_version
        return pb.MemberState(member=member, status=status, rusd_version=version, report=report)

    async def _serve_status(self, _member: int, _body: bytes) -> bytes:
        return await self._encode_local_status()

    async def _encode_local_status(self) -> bytes:
        """Returns this member's status as two concatenated protobuf messages: etcd's
        StatusResponse, and rusd's Report with its version, diagnostics, backup and standby
        state.
        """
        local_id = self._membership.local_id
        name = display_name(self._membership.members.get(local_id) or Member(ID=local_id))
        findings, incomplete = await self.checks.run()
        now = self._loop.time()
        report = pb.Report(
            rusd_version=rusd.__version__,
            level=self._finalizer.supported_level,
            finalizes_in=math.ceil(self._finalizer.remaining_s or 0),
            remediations=[
                pb.RemediationEvent(time=each.time, text=each.text)
                for each in self._remediations.recent
            ],
            findings=[each.to_proto(name) for each in findings],
            incomplete_checks=incomplete,
            instance_id=self._instance_id,
            checks=[each.value for each in DoctorCheck if each not in CLUSTER_CHECKS],
            time=int(1000 * time.time()),
            last_backup=self._snapshot_service.last_backup_time,
            is_backup_outdated=self._snapshot_service.is_backup_outdated,
            certificate_expiry=self.certificate_expiry(),
            interpreted=not rusd.is_compiled(),
            elections=self._elections.recent,
            disconnected_seconds={
                member: now - stats.disconnected_at
                for member, stats in self._peers.stats.items()
                if stats.disconnected_at is not None and self._peers.active_since(member) is None
            },
            uptime_seconds=now - self._started_at,
            loop_cpu_seconds=time.thread_time() - self._started_at_cpu_s,
            memory_bytes=resident_bytes(),
            memory_limit_bytes=plan_memory().total_bytes,
        )
        self._report_extensions(report)
        return self._maintenance.status_response().SerializeToString() + report.SerializeToString()
