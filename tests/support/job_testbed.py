"""Simulated members, for tests of when their background jobs run and what they report."""

from collections.abc import Callable
from pathlib import Path

from google.protobuf.message import Message

from rusd.diagnosis.findings import DoctorCheck
from rusd.maintenance.diagnostics import run_checks
from rusd.pb.rpc_pb2 import CompactionRequest, PutRequest
from rusd.server.member import Member
from rusd.wire.grpc import Status
from tests.sim.archive import START_UNIX_TIME
from tests.sim.members import MemberSettings, SimulatedEngine, SimulatedMember
from tests.sim.testbed import ClusterTestbed
from tests.support.methods import UNARY_METHODS


class ScriptedEngine(SimulatedEngine):
    """A real database whose size, and the duration of whose long operations, the test sets."""

    sleep: Callable[[float], None]
    size_bytes = 0
    reclaimable_bytes = 0
    operation_s = 1.0
    compaction_error: OSError | None = None

    def size(self) -> int:
        return self.size_bytes

    def disk_size(self) -> int:
        return self.size_bytes

    def compact(self) -> None:
        self.sleep(self.operation_s)
        if self.compaction_error is not None:
            raise self.compaction_error
        self.size_bytes -= self.reclaimable_bytes
        self.reclaimable_bytes = 0

    def checkpoint(self, target: Path) -> None:
        self.sleep(self.operation_s)
        super().checkpoint(target)


class JobTestbed(ClusterTestbed):
    """A cluster on virtual time. `leader` is its first leader, which gets the requests."""

    start_unix_time = START_UNIX_TIME
    leader: SimulatedMember
    followers: list[SimulatedMember]

    def __init__(self) -> None:
        super().__init__(0, print)
        self._lines: list[str] = []

    @property
    def member(self) -> Member:
        return self.leader.opened

    @property
    def engine(self) -> ScriptedEngine:
        assert isinstance(self.member.storage.engine, ScriptedEngine)
        return self.member.storage.engine

    def member_settings(self) -> MemberSettings:
        return MemberSettings(engine=ScriptedEngine)

    def on_member_open(self, simulated: SimulatedMember) -> None:
        assert isinstance(simulated.opened.storage.engine, ScriptedEngine)
        simulated.opened.storage.engine.sleep = simulated.machine.sleep

    def check_log_line(self, member: SimulatedMember, level: str, text: str) -> None:
        self._lines.append(text)
        if not text.startswith("the members' data differs"):
            super().check_log_line(member, level, text)

    def logged(self, fragment: str) -> list[str]:
        """Returns the log lines of all members that contain `fragment`."""
        return [line for line in self._lines if fragment in line]

    def findings(self, check: DoctorCheck, member: SimulatedMember | None = None) -> list[str]:
        found, _ = run_checks((member or self.leader).opened.diagnostics)
        return [f"{each.severity}: {each.message}" for each in found if each.check is check]

    def send(self, request: Message) -> list[bytes | Status]:
        """Sends a request, and lets 20 ms pass. Returns the list that gets its response."""
        responses: list[bytes | Status] = []
        path = UNARY_METHODS[type(request)].path
        self.leader.call(path, request.SerializeToString(), responses.append)
        self.sleep(0.02)
        return responses

    def put(self, count: int = 1, size: int = 1) -> None:
        for _ in range(count):
            self.send(PutRequest(key=b"k", value=bytes(size)))

    def compact(self) -> list[bytes | Status]:
        revision = self.member.storage.keyspace.revision
        return self.send(CompactionRequest(revision=revision, physical=True))
