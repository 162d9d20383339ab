"""The clients of the chaos test."""

import sys
import time
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any

import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import MemberChannel
from tests.support.cluster.clients import ClientThreads, FailoverClient
from tests.support.members import Member
from tests.support.methods import KEEP_ALIVE_METHOD, UNARY_METHODS

WRITERS = 16
LEASE_HOLDERS = 3
KEYS_PER_WRITER = 12


class ChaosLoad(ClientThreads):
    """Threads that write objects and renew leases."""

    clients_may_block = True  # a lock holder may be left with a fenced cluster
    max_write_pause_s = 0.4
    lease_ttl_s = 10
    timeout_s = 1.0
    """After this timeout, a client switches to the next member."""

    def __init__(self, members: Sequence[Member], seed: int) -> None:
        super().__init__()
        self.seconds_with_writes: set[int] = set()
        """Seconds of the monotonic clock in which a write was acknowledged."""
        self.acknowledged = self.errors = 0
        self._members = members
        self._seed = seed

    def start(self) -> None:
        """Starts the clients."""
        self._threads += [
            self._spawn(run, number)
            for run, count in ((self._write, WRITERS), (self._keep_lease_alive, LEASE_HOLDERS))
            for number in range(count)
        ]

    def _call(self, client: FailoverClient, request: Any, timeout_s: float) -> Any:
        """Reads or writes keys. Raises grpc.RpcError."""
        return client.connection.call(request, UNARY_METHODS[type(request)].response, timeout_s)

    def _write(self, writer: int) -> None:
        """Updates objects with compare-and-swap on the mod revision, as Kubernetes does."""
        random = Random(f"{self._seed}/{writer}")
        client = FailoverClient(self._members, writer)
        last_acknowledged = Counter[bytes]()  # the number in the last acknowledged value, by key
        for count in range(1, sys.maxsize):
            if self._stopped.wait(random.uniform(0, self.max_write_pause_s)):
                break
            key = b"/registry/%d/%d" % (writer, random.randrange(KEYS_PER_WRITER))
            value = b"%d %d " % (count, writer) + random.randbytes(random.randrange(4096))
            try:
                read = self._call(client, rpc.RangeRequest(key=key), self.timeout_s)
                found = int(read.kvs[0].value.split(b" ")[0]) if read.kvs else 0
                if found < last_acknowledged[key]:
                    self.violations.append(
                        f"{key.decode()}: write {last_acknowledged[key]}, there is {found}"
                    )
                modified = read.kvs[0].mod_revision if read.kvs else 0
                compare = rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=modified)
                put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value))
                update = rpc.TxnRequest(compare=[compare], success=[put])
                response = self._call(client, update, self.timeout_s)
            except grpc.RpcError:
                self.errors += 1
                client.fail_over()
                continue
            if response.succeeded:
                last_acknowledged[key] = count
                self.acknowledged += 1
                self.seconds_with_writes.add(int(time.monotonic()))
        client.close()

    def _keep_lease_alive(self, holder: int) -> None:
        """Renews a lease each second."""
        client = FailoverClient(self._members, holder)
        lease = 0
        while not self._stopped.wait(1.0):
            try:
                if not lease:
                    request = rpc.LeaseGrantRequest(TTL=self.lease_ttl_s)
                    response = client.connection.call(
                        request, rpc.LeaseGrantResponse, self.timeout_s
                    )
                    lease, renewed = response.ID, time.monotonic()
                    continue
                if not self._renew(client.connection, lease):
                    age = time.monotonic() - renewed
                    self.violations.append(f"lease {lease:x}, {age:.1f} s after its last renewal")
                    lease = 0
                renewed = time.monotonic()
            except grpc.RpcError:
                self.errors += 1
                client.fail_over()
        client.close()

    def _renew(self, connection: MemberChannel, lease: int) -> int:
        """Renews a lease and returns its TTL in seconds, or 0 if it does not exist."""
        request = rpc.LeaseKeepAliveRequest(ID=lease)
        call = KEEP_ALIVE_METHOD.bind(connection.channel)(iter([request]), timeout=self.timeout_s)
        return int(next(call).TTL)
