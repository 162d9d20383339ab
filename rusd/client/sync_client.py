"""The blocking `Client`, and its watches, locks and other objects. Each is a thin wrapper around
the corresponding async class.
"""

from collections.abc import (
    AsyncGenerator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import cached_property, partial, wraps
from inspect import signature
from types import GenericAlias
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack, get_args

from rusd.client import threads
from rusd.client.admin import AsyncAuth, AsyncCluster, AsyncMaintenance
from rusd.client.async_client import AsyncClient
from rusd.client.barrier import AsyncBarrier
from rusd.client.cache import AsyncCache, AsyncObserver, CacheReader, RangeFollower
from rusd.client.claim import AsyncClaim
from rusd.client.double_barrier import AsyncDoubleBarrier
from rusd.client.election import AsyncElection, AsyncLeadership
from rusd.client.errors import ClientError
from rusd.client.hold import AsyncHold
from rusd.client.lock import (
    AsyncLock,
    AsyncReadWriteLock,
    AsyncSemaphore,
)
from rusd.client.methods import Method, Request, Response
from rusd.client.operations import Compare, Data
from rusd.client.options import ClientOptions
from rusd.client.resource import AsyncResource
from rusd.client.results import Event, KeyValue
from rusd.client.runtime import ThreadRuntime, iterate, run, run_isolated
from rusd.client.services import AsyncRegistration, AsyncService
from rusd.client.session import AsyncSession
from rusd.client.store import Key
from rusd.client.watch import AsyncWatch
from rusd.client.work_queue import AsyncQueue

P = ParamSpec("P")
T = TypeVar("T")
Function = TypeVar("Function", bound=Callable[..., object])
Core = TypeVar("Core")
ResourceCore = TypeVar("ResourceCore", bound=AsyncResource)
HoldCore = TypeVar("HoldCore", bound=AsyncHold)
LockCore = TypeVar("LockCore", bound=AsyncLock)


class _BlockingWrapper(Generic[Core]):
    def __init__(self, core: Core) -> None:
        self._core = core


def _looks_like(
    method: Callable[..., object], result: object = None
) -> Callable[[Function], Function]:
    """Like `functools.wraps`, but without `__wrapped__`, through which `inspect` and `Mock` would
    find a coroutine function. `result` replaces the return annotation.
    """
    original = signature(method)

    def decorate(call: Function) -> Function:
        attributes = vars(wraps(method)(call))
        del attributes["__wrapped__"]
        returned = result or original.return_annotation
        attributes["__signature__"] = original.replace(return_annotation=returned)
        call.__annotations__ = {**method.__annotations__, "return": returned}
        call.__qualname__ = method.__qualname__.removeprefix("Async")
        return call

    return decorate


def _wrap_method(
    method: Callable[Concatenate[Any, P], Core], convert: Callable[[Core], T], result: object = None
) -> Callable[Concatenate[Any, P], T]:
    """Builds a method for a blocking wrapper class. It calls `method` on the wrapped async object,
    and passes the result through `convert`. `result` is the return type, unless `convert` is that.
    """

    @_looks_like(method, convert if isinstance(convert, type) else result)
    def call(self: _BlockingWrapper[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return convert(method(self._core, *args, **kwargs))

    return call


def _wrap_coroutine(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Builds a blocking method that signal handlers cannot interrupt halfway."""

    @_looks_like(method)
    def call(self: _BlockingWrapper[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run_isolated(partial(method, self._core, *args, **kwargs))

    return call


def _wrap_in_caller(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Builds a blocking method that runs in the caller's thread, and isolates its own I/O. It can
    call the application's functions, and consumes no event when it is interrupted in a wait.
    """
    return _wrap_method(method, run)


def _wrap_async_generator(
    method: Callable[Concatenate[Any, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[Any, P], Generator[T, None, None]]:
    item, _ = get_args(method.__annotations__["return"])
    result = GenericAlias(Generator, (item, None, None))
    return _wrap_method(method, iterate, result)


def _next(source: AsyncWatch | AsyncObserver[Any]) -> Any:
    try:
        return run(source.__anext__())
    except StopAsyncIteration:
        raise StopIteration from None


class Observer(_BlockingWrapper[AsyncObserver[T]], Iterator[T]):
    __doc__ = AsyncObserver.__doc__

    def __next__(self) -> T:
        summary: T = _next(self._core)
        return summary

    def close(self) -> None:
        """Stops the iteration."""
        run_isolated(self._core.aclose)


class _BlockingResource(_BlockingWrapper[ResourceCore]):
    """The base class for blocking wrappers of watches, sessions, caches and registrations. It
    starts the wrapped async object when created, and closes it at the end of a `with` block.
    """

    def __init__(self, core: ResourceCore) -> None:
        super().__init__(run_isolated(core.__aenter__, undo=lambda _: run(core.close())))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        run_isolated(self._core.close)


class Watch(_BlockingResource[AsyncWatch]):
    __doc__ = AsyncWatch.__doc__

    poll = _wrap_in_caller(AsyncWatch.poll)
    close = _wrap_coroutine(AsyncWatch.close)

    @property
    def revision(self) -> int:
        """The revision up to which this watch has delivered all events. To resume, start a new
        watch at the next revision.
        """
        return self._core.revision

    @property
    def closed(self) -> bool:
        """Whether the watch or its client was closed."""
        return self._core.closed

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        event: Event = self._core._take_queued() or _next(self._core)
        return event


class Session(_BlockingResource[AsyncSession]):
    __doc__ = AsyncSession.__doc__

    wait_lost = _wrap_coroutine(AsyncSession.wait_lost)
    close = _wrap_coroutine(AsyncSession.close)

    @property
    def lease(self) -> int:
        """The ID of the lease, for `put(..., lease=session.lease)`."""
        return self._core.lease

    @property
    def ttl(self) -> int:
        """The TTL in seconds that the server granted."""
        return self._core.ttl

    @property
    def remaining(self) -> float:
        """For how many seconds the session stays valid without a renewal; 0 once it is lost."""
        return self._core.remaining

    @property
    def is_valid(self) -> bool:
        """Whether the session is open and its lease cannot have expired yet, judged by the local
        clock.
        """
        return self._core.is_valid

    def check(self) -> None:
        """Raises SessionLostError unless the session is valid."""
        self._core.check()


class _ExitMethod:
    """Notes that `__exit__` was looked up on an instance. A `with` statement does that first, and
    keeps the instance alive until its block is over. A direct call of `__enter__` does neither.
    """

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, instance: "_Hold[Any] | None", _owner: object = None) -> Callable[..., None]:
        if instance is None:
            return self._method
        instance._is_used_by_statement = True
        return partial(self._method, instance)


class _Hold(_BlockingWrapper[HoldCore]):
    _is_used_by_statement = False

    release = _wrap_coroutine(AsyncHold.release)
    wait_lost = _wrap_coroutine(AsyncHold.wait_lost)

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        return run_isolated(partial(self._core.acquire, blocking, timeout), self._undo_acquire)

    acquire.__doc__ = AsyncHold.acquire.__doc__

    def _undo_acquire(self, is_acquired: object) -> None:
        if is_acquired:
            run(self._core._release(self._core._require_acquisition()))

    @property
    def key(self) -> bytes:
        """The key that this client wrote to acquire the lock: `<name>/<lease ID in hex>`."""
        return self._core.key

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder."""
        return self._core.token

    @property
    def is_owner(self) -> Compare:
        """A `Compare` for `txn` that is true only while this client still holds the lock from its
        latest `acquire`. Use it to fence writes.
        """
        return self._core.is_owner

    @property
    def lease(self) -> int:
        """The ID of the holder's lease. Releasing revokes it, unless the session is shared."""
        return self._core.lease

    @property
    def remaining(self) -> float:
        """For how many seconds the lock stays valid without a renewal; 0 if it is not held."""
        return self._core.remaining

    @property
    def is_valid(self) -> bool:
        """Whether the lock is held and its lease cannot have expired yet. This is a local check,
        without a request to the cluster.
        """
        return self._core.is_valid

    def check(self) -> None:
        """Raises LockLostError unless the lock is valid."""
        self._core.check()

    def __enter__(self) -> Self:
        run_isolated(self._core.__aenter__, self._undo_acquire)
        return self

    @_ExitMethod
    def __exit__(self, exc_type: object, *_: object) -> None:
        run_isolated(partial(self._core.__aexit__, exc_type))

    def __del__(self) -> None:
        # Release a lock whose `with` statement was cut short. A signal handler can raise at the
        # last instruction of `__enter__` or the first of `__exit__` (CPython issue 74174), and the
        # lock would then be renewed forever.
        core = self._core
        held = self._core._acquisition
        # Safety: release only a lock that a `with` statement acquired. The application may still
        # rely on one that it acquired explicitly, even after dropping this object.
        if self._is_used_by_statement and held and held.is_block and not held.is_released:
            session = held.session
            session._transport.runtime.spawn(core._release(held), "release", session._abandon)


class _Lock(_Hold[LockCore]):
    locked = _wrap_coroutine(AsyncLock.locked)
    contenders = _wrap_coroutine(AsyncLock.contenders)
    holders = _wrap_coroutine(AsyncLock.holders)


class Lock(_Lock[AsyncLock]):
    __doc__ = AsyncLock.__doc__


class Semaphore(_Lock[AsyncSemaphore]):
    __doc__ = AsyncSemaphore.__doc__


class Leadership(_Lock[AsyncLeadership]):
    __doc__ = AsyncLeadership.__doc__

    proclaim = _wrap_coroutine(AsyncLeadership.proclaim)


class Election(_BlockingWrapper[AsyncElection]):
    __doc__ = AsyncElection.__doc__

    campaign = _wrap_method(AsyncElection.campaign, Leadership)
    leader = _wrap_coroutine(AsyncElection.leader)
    observe = _wrap_method(AsyncElection.observe, Observer)

    def run(self, value: Data, work: Callable[[Leadership], T]) -> T:
        """Campaigns with `value`, and calls `work(leadership)` whenever this process is elected.

        A thread cannot be cancelled, so `work` must stop by itself when the leadership may be lost:
        sleep with `leadership.wait_lost(seconds)`, or call `leadership.check()` between steps. This
        process then campaigns again. It also resigns and campaigns again if `work` raises an error
        of an outage: UnavailableError, OutcomeUnknownError or SessionLostError, or a group of only
        those. When `work` returns as the leader or raises anything else, it resigns and passes that
        on.

        Raises:
            SessionLostError: The election's shared `session` was lost or closed.
            ClientClosedError: The client was closed.
        """
        failures = 0
        while True:
            try:
                with self.campaign(value) as leadership:
                    return work(leadership)
            except (ClientError, ExceptionGroup) as error:
                failures += 1
                run_isolated(partial(self._core._recover, error, failures))


class ReadWriteLock(_BlockingWrapper[AsyncReadWriteLock]):
    __doc__ = AsyncReadWriteLock.__doc__

    read = _wrap_method(AsyncReadWriteLock.read, Lock)
    write = _wrap_method(AsyncReadWriteLock.write, Lock)


class Barrier(_BlockingWrapper[AsyncBarrier]):
    __doc__ = AsyncBarrier.__doc__

    hold = _wrap_coroutine(AsyncBarrier.hold)
    release = _wrap_coroutine(AsyncBarrier.release)
    wait = _wrap_coroutine(AsyncBarrier.wait)


class DoubleBarrier(_Hold[AsyncDoubleBarrier]):
    __doc__ = AsyncDoubleBarrier.__doc__

    leave = _wrap_coroutine(AsyncDoubleBarrier.leave)


class Claim(_Hold[AsyncClaim]):
    __doc__ = AsyncClaim.__doc__

    ack = _wrap_coroutine(AsyncClaim.ack)
    retry = _wrap_coroutine(AsyncClaim.retry)
    set_aside = _wrap_coroutine(AsyncClaim.set_aside)

    @property
    def id(self) -> str:
        """The item's ID, which `put` returned. It is the same in each delivery."""
        return self._core.id

    @property
    def value(self) -> bytes:
        """The item's value."""
        return self._core.value

    @property
    def deliveries(self) -> int:
        """How often the item has been claimed, including this claim."""
        return self._core.deliveries


class Queue(_BlockingWrapper[AsyncQueue]):
    __doc__ = AsyncQueue.__doc__

    put = _wrap_coroutine(AsyncQueue.put)
    prepare_put = _wrap_coroutine(AsyncQueue.prepare_put)
    claim = _wrap_method(AsyncQueue.claim, Claim)
    size = _wrap_coroutine(AsyncQueue.size)
    list_dead_letters = _wrap_coroutine(AsyncQueue.list_dead_letters)
    requeue_dead_letters = _wrap_coroutine(AsyncQueue.requeue_dead_letters)

    @property
    def dead_letters(self) -> "Queue":
        """The queue of the items that were set aside. They keep their IDs and priorities."""
        return Queue(self._core.dead_letters)


class Cache(CacheReader, _BlockingResource[AsyncCache]):
    __doc__ = AsyncCache.__doc__

    wait_for_revision = _wrap_coroutine(AsyncCache.wait_for_revision)
    wait_for_change = _wrap_coroutine(AsyncCache.wait_for_change)
    close = _wrap_coroutine(AsyncCache.close)

    def _require_follower(self) -> RangeFollower:
        return self._core._require_follower()


class Registration(_BlockingResource[AsyncRegistration]):
    __doc__ = AsyncRegistration.__doc__

    close = _wrap_coroutine(AsyncRegistration.close)

    @property
    def is_registered(self) -> bool:
        """Whether the instance is registered, and its lease cannot have expired yet."""
        return self._core.is_registered


class Service(_BlockingWrapper[AsyncService]):
    __doc__ = AsyncService.__doc__

    register = _wrap_method(AsyncService.register, Registration)
    instances = _wrap_coroutine(AsyncService.instances)
    observe = _wrap_method(AsyncService.observe, Observer)


class Auth(_BlockingWrapper[AsyncAuth]):
    __doc__ = AsyncAuth.__doc__

    enable = _wrap_coroutine(AsyncAuth.enable)
    disable = _wrap_coroutine(AsyncAuth.disable)
    status = _wrap_coroutine(AsyncAuth.status)
    authenticate = _wrap_coroutine(AsyncAuth.authenticate)
    add_user = _wrap_coroutine(AsyncAuth.add_user)
    delete_user = _wrap_coroutine(AsyncAuth.delete_user)
    change_password = _wrap_coroutine(AsyncAuth.change_password)
    users = _wrap_coroutine(AsyncAuth.users)
    user_roles = _wrap_coroutine(AsyncAuth.user_roles)
    grant_role = _wrap_coroutine(AsyncAuth.grant_role)
    revoke_role = _wrap_coroutine(AsyncAuth.revoke_role)
    add_role = _wrap_coroutine(AsyncAuth.add_role)
    delete_role = _wrap_coroutine(AsyncAuth.delete_role)
    roles = _wrap_coroutine(AsyncAuth.roles)
    role_permissions = _wrap_coroutine(AsyncAuth.role_permissions)
    grant_permission = _wrap_coroutine(AsyncAuth.grant_permission)
    revoke_permission = _wrap_coroutine(AsyncAuth.revoke_permission)


class Cluster(_BlockingWrapper[AsyncCluster]):
    __doc__ = AsyncCluster.__doc__

    members = _wrap_coroutine(AsyncCluster.members)
    add_member = _wrap_coroutine(AsyncCluster.add_member)
    remove_member = _wrap_coroutine(AsyncCluster.remove_member)
    update_member = _wrap_coroutine(AsyncCluster.update_member)
    promote_member = _wrap_coroutine(AsyncCluster.promote_member)


class Maintenance(_BlockingWrapper[AsyncMaintenance]):
    __doc__ = AsyncMaintenance.__doc__

    status = _wrap_coroutine(AsyncMaintenance.status)
    alarms = _wrap_coroutine(AsyncMaintenance.alarms)
    activate_alarm = _wrap_coroutine(AsyncMaintenance.activate_alarm)
    disarm_alarm = _wrap_coroutine(AsyncMaintenance.disarm_alarm)
    defragment = _wrap_coroutine(AsyncMaintenance.defragment)
    hash = _wrap_coroutine(AsyncMaintenance.hash)
    hash_kv = _wrap_coroutine(AsyncMaintenance.hash_kv)
    move_leader = _wrap_coroutine(AsyncMaintenance.move_leader)
    downgrade = _wrap_coroutine(AsyncMaintenance.downgrade)
    snapshot = _wrap_async_generator(AsyncMaintenance.snapshot)


class _ThreadClient(AsyncClient):
    _runtime_type = ThreadRuntime


class Client:
    """A client of an etcd or rusd cluster. Threads may share it, and a forked child reconnects.

    It connects with its first call, and fails over between the endpoints in their order. Each call
    has a `timeout` in seconds, by default the client's, which includes retries. A call raises
    UnavailableError if it was not served in time, and RejectedError if the server rejects it. A
    write can also raise OutcomeUnknownError.

    Args:
        endpoints: URLs or `host:port` pairs, as a list or separated by commas. Without them, the
            endpoints and the defaults of all options come from the `ETCDCTL_*` variables.
        namespace: A prefix that is added to all keys, and removed from results.
        options: See `ClientOptions`.

    Raises:
        ValueError: An option is invalid.
        OSError: A TLS file cannot be read.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        namespace: Data = "",
        **options: Unpack[ClientOptions],
    ) -> None:
        self._core = _ThreadClient(endpoints, namespace=namespace, **options)

    @cached_property
    def auth(self) -> Auth:
        """The calls for users, roles and permissions."""
        return Auth(self._core.auth)

    @cached_property
    def cluster(self) -> Cluster:
        """The calls for membership."""
        return Cluster(self._core.cluster)

    @cached_property
    def maintenance(self) -> Maintenance:
        """The calls for status, alarms, defragmentation and snapshots."""
        return Maintenance(self._core.maintenance)

    get = _wrap_coroutine(AsyncClient.get)
    get_prefix = _wrap_coroutine(AsyncClient.get_prefix)
    get_range = _wrap_coroutine(AsyncClient.get_range)
    put = _wrap_coroutine(AsyncClient.put)
    delete = _wrap_coroutine(AsyncClient.delete)
    txn = _wrap_coroutine(AsyncClient.txn)
    update = _wrap_in_caller(AsyncClient.update)
    compact = _wrap_coroutine(AsyncClient.compact)
    grant_lease = _wrap_coroutine(AsyncClient.grant_lease)
    renew_lease = _wrap_coroutine(AsyncClient.renew_lease)
    revoke_lease = _wrap_coroutine(AsyncClient.revoke_lease)
    lease_info = _wrap_coroutine(AsyncClient.lease_info)
    leases = _wrap_coroutine(AsyncClient.leases)
    watch = _wrap_method(AsyncClient.watch, Watch)
    session = _wrap_method(AsyncClient.session, Session)
    lock = _wrap_method(AsyncClient.lock, Lock)
    semaphore = _wrap_method(AsyncClient.semaphore, Semaphore)
    election = _wrap_method(AsyncClient.election, Election)
    read_write_lock = _wrap_method(AsyncClient.read_write_lock, ReadWriteLock)
    barrier = _wrap_method(AsyncClient.barrier, Barrier)
    double_barrier = _wrap_method(AsyncClient.double_barrier, DoubleBarrier)
    queue = _wrap_method(AsyncClient.queue, Queue)
    cache = _wrap_method(AsyncClient.cache, Cache)
    service = _wrap_method(AsyncClient.service, Service)

    def scan(
        self,
        key: Data = "",
        *,
        end: Data | None = None,
        revision: int = 0,
        keys_only: bool = False,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> Generator[KeyValue, None, None]:
        for page in iterate(
            self._core._scan_pages(key, end, revision, keys_only, page_size, timeout)
        ):
            yield from page

    def update_many(
        self,
        keys: Iterable[Key],
        function: Callable[[dict[Key, bytes | None]], Mapping[Key, Data | None]],
        *,
        timeout: float | None = None,
    ) -> dict[Key, bytes | None]:
        return run(self._core.update_many(keys, function, timeout=timeout))

    def close(self) -> None:
        run_isolated(self._core.close)
        threads.stop_idle_workers()

    scan.__doc__ = AsyncClient.scan.__doc__
    update_many.__doc__ = AsyncClient.update_many.__doc__
    close.__doc__ = AsyncClient.close.__doc__

    def call(
        self, method: Method[Request, Response], request: Request, *, timeout: float | None = None
    ) -> Response:
        """Sends a raw protobuf `request` to a unary `method` from `rusd.client.methods`, and
        returns the protobuf response.

        The client's usual failover and retries apply, but its namespace is not added to keys.
        """
        return run(self._core.call(method, request, timeout=timeout))

    def namespace(self, prefix: Data) -> Self:
        """Returns a view of this client that adds `prefix` to all keys, and removes it from
        results. The view shares this client's connections, and closing it does nothing.
        """
        view = type(self).__new__(type(self))
        vars(view).update(vars(self), _core=self._core.namespace(prefix))
        return view

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
