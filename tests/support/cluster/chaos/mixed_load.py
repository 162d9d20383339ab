"""The clients of the run with all features: an API server's, lock holders and an abusive tenant."""

import itertools
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from random import Random
from typing import Any, Final

import grpc

from rusd.client import Client, OutcomeUnknownError, Put, SessionLostError, UnavailableError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import KeyValue
from tests.support.certificates import Certificates
from tests.support.cluster.calls import MemberChannel, prefix_range
from tests.support.cluster.chaos.history import REGISTRY_PREFIX, ChaosHistory, LockHold
from tests.support.cluster.chaos.load import WRITERS, ChaosLoad
from tests.support.cluster.clients import FailoverClient
from tests.support.members import Member, wait_for
from tests.support.methods import UNARY_METHODS, WATCH_METHOD

SECRETS_PREFIX: Final = REGISTRY_PREFIX + b"secrets/"
"""The bulk of the data. The tenant may read it."""
FORBIDDEN_KEY: Final = REGISTRY_PREFIX + b"forbidden"
LOCKER = "locker"
COUNTER_KEY = REGISTRY_PREFIX + b"counter"
TENANT = "tenant"
TENANT_PREFIX = b"/tenant/"
TENANT_MAX_KEYS = 100
PASSWORD: Final = "not-a-secret"
_LOCK_HOLDERS = 3
_LOCK_TTL_S = 5
_EVENT_TTL_S = 15
_MEAN_SECRET_BYTES = 8000
_SECRETS_PER_TXN = 100
_WATCH_DURATION_S: Final = 4.0
_CATCH_UP_TIMEOUT_S: Final = 120.0
_BURST_CALLS = 200
_BURST_INTERVAL_S = 5.0
_BURST_TIMEOUT_S = 2.0
_PAGE_KEYS: Final = 500
_SWITCH_RATE: Final = 0.02
"""The share of calls after which a client changes members, so that they stay spread over all."""


def read_all_keys(member: Member, revision: int) -> Iterator[KeyValue]:
    """Yields a member's keys at a revision. Raises grpc.RpcError."""
    request = rpc.RangeRequest(key=b"\0", range_end=b"\0", limit=_PAGE_KEYS, revision=revision)
    with closing(MemberChannel(member)) as connection:
        while page := connection.call(request, rpc.RangeResponse).kvs:
            yield from page
            request.key = page[-1].key + b"\0"


class MixedLoad(ChaosLoad):
    """Adds lists, a watch, leased events, locks and abuse to the load, and records the history."""

    max_write_pause_s = 1.6  # 20 updates a second, so that the whole test needs less than a core
    timeout_s = 3.0  # on a busy machine, a shorter one adds a storm of TLS handshakes
    lease_ttl_s = 40  # that of a kubelet, which outlasts a gray failure

    def __init__(self, members: Sequence[Member], seed: int, certificates: Certificates) -> None:
        """Starts the watch. The last of `members` is the standby."""
        super().__init__(members, seed)
        self.history = ChaosHistory()
        self.lock_holds: list[LockHold] = []
        self.tenant_outcomes = Counter[str]()
        """The number of the tenant's calls, by status code."""
        self._certificates = certificates
        self._secret_count = 0
        self._random = Random(seed)
        self._is_watching = True
        self._watcher = self._spawn(self._watch)

    def preload(self, size_bytes: int) -> None:
        """Writes incompressible objects."""
        with closing(FailoverClient(self._members, 0)) as client:
            while self._secret_count * _MEAN_SECRET_BYTES < size_bytes:
                wait_for(lambda: self._add_secrets(client), _CATCH_UP_TIMEOUT_S, "a write")

    def _add_secrets(self, client: FailoverClient) -> bool:
        numbers = range(self._secret_count, self._secret_count + _SECRETS_PER_TXN)
        request = rpc.TxnRequest(
            success=[rpc.RequestOp(request_put=self._new_secret(number)) for number in numbers]
        )
        try:
            response = self._call(client, request, 30)
        except grpc.RpcError:
            client.fail_over()
            return False
        self._secret_count = numbers.stop
        self.await_revision(response.header.revision - 10)  # or a compaction could overtake it
        return True

    def _new_secret(self, number: int) -> rpc.PutRequest:
        size = self._random.randint(_MEAN_SECRET_BYTES // 8, _MEAN_SECRET_BYTES * 15 // 8)
        return rpc.PutRequest(key=_secret_key(number), value=self._random.randbytes(size))

    def start(self) -> None:
        super().start()
        self._threads += [
            self._spawn(self._serve_controllers),
            self._spawn(self._abuse),
            *(self._spawn(self._increment_under_lock, n) for n in range(_LOCK_HOLDERS)),
        ]

    def stop_watch(self) -> None:
        """Stops the watch, which outlives the other clients."""
        self._is_watching = False
        self._watcher.join()

    def await_revision(self, revision: int) -> None:
        """Waits until the history has a revision. Raises TimeoutError."""
        keyspace = self.history.keyspace
        wait_for(lambda: keyspace.revision >= revision, _CATCH_UP_TIMEOUT_S, "the watch")

    def _call(self, client: FailoverClient, request: Any, timeout_s: float) -> Any:
        started_at = time.monotonic()
        response = super()._call(client, request, timeout_s)
        self.history.record_call(request, response, started_at)
        if self._random.random() < _SWITCH_RATE:
            client.fail_over()
        return response

    def _watch(self) -> None:
        """Watches all keys, and resumes on the next member every few seconds."""
        with closing(FailoverClient(self._members, 0)) as client:
            while self._is_watching:
                start = self.history.keyspace.revision + 1
                create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=start)
                watch = WATCH_METHOD.bind(client.connection.channel)
                requests = iter([rpc.WatchRequest(create_request=create)])
                with suppress(grpc.RpcError):
                    for response in watch(requests, timeout=_WATCH_DURATION_S):
                        self.history.record_events(response.events)
                client.fail_over()
                time.sleep(0.1)  # limits the rate of reconnections

    def _serve_controllers(self) -> None:
        """Reads and rewrites cold objects, lists hot ones, and creates events that expire."""
        random = self._random
        lease = 0
        with closing(FailoverClient(self._members, 0)) as client:
            for count in itertools.count():
                if self._stopped.wait(0.5):
                    return
                secret = self._new_secret(random.randrange(self._secret_count))
                try:
                    self._call(client, rpc.RangeRequest(key=secret.key), self.timeout_s)
                    self._call(client, secret, self.timeout_s)
                    if not lease or count % 10 == 0:
                        prefix = REGISTRY_PREFIX + b"%d/" % random.randrange(WRITERS)
                        self._call(client, rpc.RangeRequest(**prefix_range(prefix)), self.timeout_s)
                        grant = rpc.LeaseGrantRequest(TTL=_EVENT_TTL_S)
                        lease = client.connection.call(
                            grant, rpc.LeaseGrantResponse, self.timeout_s
                        ).ID
                    key = REGISTRY_PREFIX + b"events/%d" % count
                    value = random.randbytes(500)
                    self._call(
                        client, rpc.PutRequest(key=key, value=value, lease=lease), self.timeout_s
                    )
                except grpc.RpcError:
                    lease = 0
                    client.fail_over()

    def _increment_under_lock(self, number: int) -> None:
        """Counts with fenced writes. A lost increment repeats a value, which the history shows."""
        urls = [member.client_url for member in self._members[:-1]]
        files = self._certificates
        with Client(
            urls[number + 1 :] + urls[: number + 1],
            user=LOCKER,
            password=PASSWORD,
            cacert=files["ca.crt"],
            cert=files["client.crt"],
            key=files["client.key"],
        ) as db:
            while not self._stopped.wait(self._random.uniform(0, 2)):
                with suppress(SessionLostError, UnavailableError, OutcomeUnknownError):
                    self._increment(db)

    def _increment(self, db: Client) -> None:
        with db.lock(LOCKER, _LOCK_TTL_S) as lock:
            begin = time.monotonic()
            valid_until = begin + lock.remaining
            try:
                item = db.get(COUNTER_KEY)
                time.sleep(self._random.uniform(0, 1.5))  # so that the other clients have to wait
                value = b"%d" % (int(item.value if item else 0) + 1)
                started_at = time.monotonic()
                if result := db.txn([lock.is_owner], [Put(COUNTER_KEY, value)]):
                    response = rpc.PutResponse(header={"revision": result.revision})
                    request = rpc.PutRequest(key=COUNTER_KEY, value=value)
                    self.history.record_call(request, response, started_at)
            finally:
                now = time.monotonic()
                if (end := now if lock.is_valid else min(now, valid_until)) > begin:
                    self.lock_holds.append(LockHold(begin, end, lock.token))

    def _abuse(self) -> None:
        """Sends bursts of calls to random members, beside watches that it never reads."""
        create = rpc.WatchCreateRequest(**prefix_range(SECRETS_PREFIX), prev_kv=True)
        watches = [rpc.WatchRequest(create_request=create)] * _BURST_CALLS
        for burst in self._bursts():
            if self._stopped.wait(_BURST_INTERVAL_S):
                return
            with self._random.choice(self._members).channel(f"user-{TENANT}") as channel:
                unread = WATCH_METHOD.bind(channel)(iter(watches))
                method = UNARY_METHODS[type(burst[0])].bind(channel)
                calls = [method.future(request, timeout=_BURST_TIMEOUT_S) for request in burst]
                self.tenant_outcomes.update(call.code().name for call in calls)
                self._stopped.wait(_BURST_TIMEOUT_S)
                unread.cancel()

    def _bursts(self) -> Iterator[Sequence[Any]]:
        """Yields puts beyond the tenant's quota, denied puts, large lists and a delete, in turn."""
        random = self._random
        end = prefix_range(SECRETS_PREFIX)["range_end"]
        while True:
            keys = [TENANT_PREFIX + b"%x" % random.getrandbits(64) for _ in range(_BURST_CALLS)]
            yield [rpc.PutRequest(key=key, value=random.randbytes(4000)) for key in keys]
            yield [rpc.PutRequest(key=FORBIDDEN_KEY)] * _BURST_CALLS
            starts = [_secret_key(random.randrange(self._secret_count)) for _ in range(10)]
            yield [rpc.RangeRequest(key=key, range_end=end, limit=_PAGE_KEYS) for key in starts]
            yield [rpc.DeleteRangeRequest(**prefix_range(TENANT_PREFIX))]


def _secret_key(number: int) -> bytes:
    return SECRETS_PREFIX + b"%08d" % number
