"""Notices the deletion of the key that stands for a lock or a service registration."""

from rusd.client.errors import ClientError, CompactedError, RolledBackError
from rusd.client.operations import Get
from rusd.client.results import KeyValue
from rusd.client.session import AsyncSession
from rusd.client.store import Store
from rusd.client.watch_stream import Subscription
from rusd.pb.rpc_pb2 import WatchCreateRequest


class KeyGuard:
    """Marks a session as lost when `item`, a key of its lease, is deleted or cannot be watched.
    The watch stream calls it back, so it needs no thread or task of its own.
    """

    def __init__(self, store: Store, session: AsyncSession, item: KeyValue) -> None:
        self._store = store
        self._session = session
        self._item = item
        self._watches = store._watches
        self._transport = store._transport

    def watch_after(self, revision: int) -> None:
        """Watches from `revision`, at which the key existed, until the session is lost."""
        request = WatchCreateRequest(
            key=self._store._codec.key(self._item.key),
            start_revision=revision + 1,
            filters=["NOPUT"],
        )
        subscription = Subscription(request, self._transport.condition(), reports_progress=False)
        subscription.detect_rollbacks(revision, self._key_exists)

        def on_change() -> None:
            if subscription.buffer:
                self._session._mark_lost("its key was deleted")
            elif isinstance(subscription.error, CompactedError | RolledBackError):
                subscription.on_change = None
                unregister()
                self._transport.runtime.spawn(self._watch_again(), "key guard", self._session._fail)
            elif subscription.error is not None:
                self._session._fail(subscription.error)

        unregister = self._session._on_loss(lambda: self._watches.unsubscribe(subscription))
        subscription.on_change = on_change
        self._watches.add(subscription)

    async def _read(self, timeout: float) -> int:
        """Returns the current revision if the key still exists, and otherwise 0."""
        found = await self._store._read(Get(self._item.key, keys_only=True), timeout)
        is_same = [each.create_revision for each in found] == [self._item.create_revision]
        return found.revision if is_same else 0

    async def _key_exists(self, timeout: float) -> bool:
        return bool(await self._read(timeout))

    async def _watch_again(self) -> None:
        failures = 0
        while self._session.is_valid:
            try:
                if revision := await self._read(self._session.ttl):
                    self.watch_after(revision)
                    return
                self._session._mark_lost("its key was deleted")
            except ClientError as error:
                if not self._transport.is_temporary(error):
                    self._session._fail(error)
                failures += 1
                await self._transport.back_off(failures)
