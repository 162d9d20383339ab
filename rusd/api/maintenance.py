"""The Maintenance service: status, alarms, hashes, defragmentation and leader transfer."""

import asyncio
from functools import partial
from typing import Final

import rusd
from rusd.api import errors
from rusd.api.batch import each_request
from rusd.api.method_permissions import Access
from rusd.api.pipeline import MAX_RUNNING_SCANS, Call, Pipeline, Read, RejectedError
from rusd.api.rpc import Audit, Rpc
from rusd.maintenance.compactor import Compactor
from rusd.maintenance.conditions import AlarmEffect, Conditions
from rusd.maintenance.defrag import Defragmenter
from rusd.maintenance.space_quota import configured_space_quota
from rusd.mvcc.store.hashing import hash_history, hash_keys
from rusd.node.errors import LeaderTransferError
from rusd.node.leader_transfer import LeaderTransfer
from rusd.node.proposer import Proposer
from rusd.node.read_barrier import ReadScope
from rusd.node.replica import Replica
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.fair_semaphore import FairSemaphore
from rusd.runtime.histogram import Histogram, exponential_buckets
from rusd.runtime.steps import Steps
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.alarms import AlarmStore
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.membership import Membership
from rusd.storage.engine import Engine
from rusd.wire.grpc import Code, Status
from rusd.wire.service import Responder, UnaryCall

_SERVICE: Final = "/etcdserverpb.Maintenance/"
_HASH_DURATION_BUCKETS_S: Final = exponential_buckets(0.01, 2, 15)


class MaintenanceService:
    """Implements `etcdserverpb.Maintenance`, except for Snapshot (see `rusd.api.snapshot`)."""

    def __init__(
        self,
        *,
        pipeline: Pipeline,
        proposer: Proposer,
        replica: Replica,
        membership: Membership,
        alarms: AlarmStore,
        conditions: Conditions,
        engine: Engine,
        compactor: Compactor,
        defragmentation: Defragmenter,
        transfer: LeaderTransfer,
        quota: int,
    ) -> None:
        """`quota` is the backend size limit in bytes (--quota-backend-bytes), which Status reports.
        0 selects the default.
        """
        self._proposer = proposer
        self._replica = replica
        self._conditions = conditions
        self._keyspace = pipeline.keyspace
        self._membership = membership
        self._alarms = alarms
        self._engine = engine
        self._compactor = compactor
        self._defragmenter = defragmentation
        self.quota_bytes = configured_space_quota(quota)
        self._leader_transfer = transfer
        self._transfer_tasks = BackgroundTasks()
        self._pipeline = pipeline
        self._alarm_list = Read(
            parse=rpc.AlarmRequest.FromString,
            scope=self._alarm_list_scope,
            execute=self._list_alarms,
            is_small=lambda _: True,
        )
        self.hash_durations = Histogram(_HASH_DURATION_BUCKETS_S)
        """Duration of Hash calls in seconds, including the wait for physical compaction."""
        self.hash_kv_durations = Histogram(_HASH_DURATION_BUCKETS_S)
        """Duration of HashKV calls in seconds."""

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        hash_read = Read(
            parse=rpc.HashRequest.FromString,
            execute=self._hash,
            scan_slots=FairSemaphore(MAX_RUNNING_SCANS),
        )
        hash_kv_read = Read(
            parse=rpc.HashKVRequest.FromString,
            execute=self._hash_kv,
            scan_slots=FairSemaphore(MAX_RUNNING_SCANS),
        )
        alarm = each_request(rpc.AlarmRequest.FromString, self._alarm)
        return [
            Rpc(
                _SERVICE + "Status",
                self.status,
                Access.ANY_USER,
                Audit.DENIALS,
                "maintenance/status",
            ),
            # Raising or clearing an alarm requires root, which is checked when it is applied.
            Rpc(_SERVICE + "Alarm", alarm, Access.ANY_USER, Audit.ALL, "maintenance/alarm"),
            Rpc(_SERVICE + "Hash", hash_read, Access.ROOT, Audit.DENIALS, "maintenance/hash"),
            Rpc(
                _SERVICE + "HashKV", hash_kv_read, Access.ROOT, Audit.DENIALS, "maintenance/hashkv"
            ),
            Rpc(
                _SERVICE + "Defragment",
                each_request(rpc.DefragmentRequest.FromString, self._defragment),
                Access.ROOT,
                Audit.ALL,
                "maintenance/defragment",
            ),
            Rpc(
                _SERVICE + "MoveLeader",
                each_request(rpc.MoveLeaderRequest.FromString, self._move_leader),
                Access.ROOT,
                Audit.ALL,
                "maintenance/transfer-leadership",
            ),
            Rpc(
                _SERVICE + "Downgrade",
                each_request(rpc.DowngradeRequest.FromString, self._downgrade),
                Access.ROOT,
                Audit.ALL,
                "maintenance/downgrade",
            ),
        ]

    @property
    def revision(self) -> int:
        return self._keyspace.revision

    def status_response(self) -> rpc.StatusResponse:
        """Returns this member's StatusResponse, without a header."""
        raw = self._replica.raw
        alarms = self._alarms.status_errors(self._conditions.local_alarms())
        return rpc.StatusResponse(
            version=rusd.ETCD_VERSION,
            dbSize=self._engine.size(),
            leader=raw.leader,
            raftIndex=raw.commit,
            raftTerm=raw.term,
            raftAppliedIndex=self._keyspace.consistent_index.log_index,
            errors=[*self._conditions.status_errors(), *alarms],
            dbSizeInUse=self._engine.size_in_use(),
            isLearner=self._membership.is_learner,
            storageVersion=rusd.CLUSTER_VERSION,
            dbSizeQuota=self.quota_bytes,
            downgradeInfo=rpc.DowngradeInfo(),
        )

    def status(self, calls: list[UnaryCall]) -> None:
        """Serves Status calls from local state."""
        response = self._pipeline.header() + self.status_response().SerializeToString()

        def reply(call: UnaryCall, _request: rpc.StatusRequest) -> None:
            client, tag, _, _ = call
            client.reply(tag, response)

        each_request(rpc.StatusRequest.FromString, reply)(calls)

    def alarms_that_stop_writes(self) -> list[rpc.AlarmMember]:
        """Returns the cluster's alarms, and this member's own if it rejects writes."""
        active = self._alarms.active(self._conditions.local_alarms(only_if_unwritable=True))
        return [rpc.AlarmMember(memberID=member, alarm=kind) for member, kind in active]

    def _alarm(self, call: UnaryCall, request: rpc.AlarmRequest) -> None:
        """Lists the alarms, or proposes an activation or deactivation."""
        if request.action == rpc.AlarmRequest.GET:
            self._pipeline.read(self._alarm_list, call, request)
        else:
            client, tag, _, message = call
            self._proposer.propose(RequestKind.ALARM, message, request, client, tag)

    def _alarm_list_scope(self, call: Call[rpc.AlarmRequest]) -> ReadScope | None:
        """Makes the list linearizable, as in etcd, unless it reports an alarm that only this member
        knows of. Its full disk or diverged log may keep the member from catching up.
        """
        wanted = call.request.alarm
        has_own = any(wanted in (rpc.NONE, kind) for _, kind in self._conditions.local_alarms())
        return None if has_own else ReadScope.CLUSTER

    def _list_alarms(self, call: Call[rpc.AlarmRequest]) -> bytes:
        alarms = self._alarms.encode_response(call.request.alarm, self._conditions.local_alarms())
        if not alarms and AlarmEffect.TIMEOUT_IF_EMPTY in self._conditions.alarm_effects():
            raise RejectedError(errors.TIMEOUT)
        return self._pipeline.header() + alarms

    def _downgrade(self, call: UnaryCall, request: rpc.DowngradeRequest) -> None:
        """Rejects etcd's Downgrade RPC, which rusd does not support. To roll back a rusd upgrade,
        see `rusd.membership.upgrade_finalizer`.
        """
        client, tag, _, _ = call
        if request.action in (rpc.DowngradeRequest.VALIDATE, rpc.DowngradeRequest.ENABLE):
            client.fail(tag, errors.NOTHING_TO_DOWNGRADE)
        elif request.action == rpc.DowngradeRequest.CANCEL:
            client.fail(tag, errors.NO_INFLIGHT_DOWNGRADE)
        else:
            client.fail(tag, errors.UNKNOWN_METHOD)

    def _hash(self, call: Call[rpc.HashRequest]) -> Steps[rpc.HashResponse]:
        """Hashes all stored revisions, once physical compaction has finished. etcd hashes its
        backend file instead.
        """
        while self._compactor.is_pending and not self._compactor.is_postponed:
            yield from self._pipeline.wait(
                call, lambda done: self._compactor.call_when_finished(done, done)
            )
        result = yield from hash_history(self._keyspace, 0)
        self.hash_durations.observe(self._keyspace.now() - call.started_at)
        return rpc.HashResponse(hash=result.hash)

    def _hash_kv(self, call: Call[rpc.HashKVRequest]) -> Steps[rpc.HashKVResponse]:
        """Hashes all keys at a revision. Compaction does not change the result."""
        result = yield from hash_keys(self._keyspace, call.request.revision)
        self.hash_kv_durations.observe(self._keyspace.now() - call.started_at)
        return rpc.HashKVResponse(
            hash=result.hash,
            compact_revision=result.compacted_revision,
            hash_revision=result.revision,
        )

    def _defragment(self, call: UnaryCall, _request: rpc.DefragmentRequest) -> None:
        """Runs an online RocksDB compaction, which concurrent calls share."""
        client, tag, _, _ = call
        self._defragmenter.start().add_done_callback(partial(_on_defragment_done, client, tag))

    def _move_leader(self, call: UnaryCall, request: rpc.MoveLeaderRequest) -> None:
        client, tag, _, _ = call
        self._transfer_tasks.start(self._transfer(client, tag, request.targetID))

    async def _transfer(self, caller: Responder, tag: int, target: int) -> None:
        try:
            await self._leader_transfer.transfer_to(target)
        except LeaderTransferError as error:
            caller.fail(tag, errors.status_of(error))
        else:
            # As in etcd, a MoveLeader response has no response header.
            caller.reply(tag, rpc.MoveLeaderResponse().SerializeToString())


def _on_defragment_done(caller: Responder, tag: int, future: "asyncio.Future[None]") -> None:
    error = future.exception()
    if error is None:
        # As in etcd, a Defragment response has no response header.
        caller.reply(tag, rpc.DefragmentResponse().SerializeToString())
    else:
        caller.fail(tag, Status(Code.UNKNOWN, str(error)))
