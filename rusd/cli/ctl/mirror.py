"""The `make-mirror` command, which copies keys to another cluster and then replicates every
change.
"""

import os
import threading
from collections.abc import Iterator
from itertools import groupby
from typing import Final

import click

from rusd.cli.ctl.adapter import Client
from rusd.cli.ctl.base import command
from rusd.cli.ctl.errors import Exit, bad_arguments
from rusd.cli.ctl.flags import INT, TEXT, UINT, flag, switch
from rusd.cli.ctl.session import Session, connected
from rusd.cli.ctl.watch import Watcher, canceled_by
from rusd.client.methods import RANGE, TXN
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

_PAGE: Final = 1000
_OPERATIONS: Final = 128
"""etcd's default for --max-txn-ops."""
_TELL_SECONDS: Final = 30.0


@command(
    "make-mirror",
    "[options] <destination>",
    flag("dest-cacert", TEXT, "", "CA bundle that verifies the destination's certificates."),
    flag("dest-cert", TEXT, "", "Client certificate for the destination."),
    flag("dest-key", TEXT, "", "Private key of --dest-cert."),
    flag("dest-user", TEXT, "", "NAME[:PASSWORD] to authenticate as at the destination."),
    flag("dest-password", TEXT, "", "Password, if --dest-user has none."),
    flag("dest-prefix", TEXT, "", "Prefix that replaces --prefix at the destination."),
    switch("dest-insecure-transport", "Connect to the destination without TLS.", True),
    switch("no-dest-prefix", "Strip --prefix from the keys at the destination."),
    flag("max-txn-ops", UINT, _OPERATIONS, "Maximum number of writes in a transaction."),
    flag("rev", INT, 0, "Skip the initial copy, and mirror changes from this revision on."),
    flag("prefix", TEXT, "", "Mirror only the keys with this prefix."),
)
def make_mirror(
    session: Session,
    args: tuple[str, ...],
    dest_cacert: str,
    dest_cert: str,
    dest_key: str,
    dest_user: str,
    dest_password: str,
    dest_prefix: str,
    dest_insecure_transport: bool,
    no_dest_prefix: bool,
    max_txn_ops: int,
    rev: int,
    prefix: str,
) -> None:
    """Copy keys to another cluster, then mirror every change. Leases are not copied."""
    if len(args) != 1:
        raise bad_arguments("make-mirror takes one destination argument")
    if dest_prefix and no_dest_prefix:
        raise bad_arguments("`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time")
    destination = connected(
        session.settings._replace(
            endpoints=(args[0],),
            cacert=dest_cacert,
            cert=dest_cert,
            key=dest_key,
            user=dest_user,
            password=dest_password,
            insecure_transport=dest_insecure_transport,
            auth_jwt_token="",
        )
    )
    below = os.fsencode(prefix)
    instead = b"" if no_dest_prefix else os.fsencode(dest_prefix) or below
    mirror = _Mirror(session.client, destination, below, instead, max(max_txn_ops, 1))
    try:
        mirror.run(rev)
    finally:
        destination.close()


class _Mirror:
    """Replicates the keys under one prefix of a cluster to a prefix of another cluster."""

    def __init__(
        self, source: Client, destination: Client, below: bytes, instead: bytes, most: int
    ) -> None:
        self._source = source
        self._destination = destination
        self._below = below
        self._instead = instead
        self._most = most
        self._copied = 0

    def run(self, start: int) -> None:
        """Copies all keys unless `start` is above revision 1, then mirrors changes. Raises
        `CommandError`.
        """
        stop = threading.Event()

        def tell() -> None:
            while not stop.wait(_TELL_SECONDS):
                click.echo(self._copied)

        threading.Thread(target=tell, daemon=True).start()
        try:
            # Like etcdctl, copy all keys if `start` is revision 1 or lower.
            self._follow(start if start > 1 else self._copy() + 1)
        finally:
            stop.set()

    def _copy(self) -> int:
        """Copies all keys at a single revision, and returns that revision."""
        key = self._below or b"\0"
        end = prefix_end(self._below)
        revision = 0
        while True:
            answer = self._source.call(
                RANGE, rpc.RangeRequest(key=key, range_end=end, limit=_PAGE, revision=revision)
            )
            revision = revision or answer.header.revision
            self._write(self._put(each) for each in answer.kvs)
            if not answer.more:
                return revision
            key = answer.kvs[-1].key + b"\0"

    def _follow(self, start: int) -> None:
        create = rpc.WatchCreateRequest(
            key=self._below or b"\0",
            range_end=prefix_end(self._below),
            start_revision=start,
        )
        for answer in Watcher(self._source, create):
            if answer.canceled:
                raise Exit(canceled_by(answer))
            # One transaction per revision, so that its changes stay atomic at the destination.
            for _, events in groupby(answer.events, lambda event: event.kv.mod_revision):
                self._write(map(self._operation, events))

    def _write(self, operations: Iterator[rpc.RequestOp]) -> None:
        waiting = list(operations)
        for start in range(0, len(waiting), self._most):
            some = waiting[start : start + self._most]
            self._destination.call(TXN, rpc.TxnRequest(success=some))
            self._copied += len(some)

    def _operation(self, event: kv.Event) -> rpc.RequestOp:
        if event.type == kv.Event.PUT:
            return self._put(event.kv)
        deletion = rpc.DeleteRangeRequest(key=self._renamed(event.kv.key))
        return rpc.RequestOp(request_delete_range=deletion)

    def _put(self, each: kv.KeyValue) -> rpc.RequestOp:
        return rpc.RequestOp(
            request_put=rpc.PutRequest(key=self._renamed(each.key), value=each.value)
        )

    def _renamed(self, key: bytes) -> bytes:
        return self._instead + key.removeprefix(self._below)
