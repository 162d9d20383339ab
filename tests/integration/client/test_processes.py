"""The client across forks, signals, interpreter shutdown, gevent and frozen time."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from textwrap import dedent
from typing import Final

import pytest

from rusd.client import Client
from tests.integration.client.conftest import LONG_TTL, WAIT_S
from tests.support.members import Member

RunProgram = Callable[..., None]

_GEVENT: Final = "import gevent.monkey; gevent.monkey.patch_all()"
_PRELUDE: Final = f"""
import asyncio, atexit, contextlib, faulthandler, os, random, signal, sys, threading, time
from rusd.client import *
faulthandler.register(signal.SIGUSR2)
TTL, WAIT = {LONG_TTL}, {WAIT_S}
options = dict(endpoints=sys.argv[1], namespace=sys.argv[2], timeout=WAIT)
db = Client(**options)

@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"no {{kind}}")
"""


@pytest.fixture
def run(member: Member, namespace: str, tmp_path: Path) -> RunProgram:
    """Runs a program that has a client `db`, and checks its exit status."""

    def run_program(code: str, first: str = "", status: int = 0) -> None:
        (path := tmp_path / "program.py").write_text(first + _PRELUDE + dedent(code))
        command = [sys.executable, str(path), member.endpoint, namespace]
        with subprocess.Popen(command, start_new_session=True) as process:
            try:
                assert process.wait(WAIT_S) == status
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGUSR2)  # prints the stacks
                process.wait(1)
                raise
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    return run_program


@pytest.mark.soak_except("rusd-threads")
@pytest.mark.parametrize("first", ["", _GEVENT], ids=["threads", "gevent"])
def test_child_reconnects_and_leaves_the_objects_of_its_parent_alone(
    run: RunProgram, first: str
) -> None:
    program = """
        unused = db.lock("other", TTL)
        with (
            db, db.session(TTL) as session, db.lock("q", TTL) as lock, db.cache("c/") as cache,
            db.lock("s", session=session) as shared, db.watch("c/k") as watch,
            db.service("web").register("a", ttl=TTL) as registration,
        ):
            if not (pid := os.fork()):
                assert not (lock.is_valid or shared.is_valid or registration.is_registered)
                for use in (
                    lambda: cache.get("c/k"), lambda: next(watch), lambda: lock.is_owner,
                    lambda: session.lease, lock.acquire, db.lock("t", session=session).acquire,
                ):
                    with raises(ForkedError):
                        use()
                lock.release()
                with unused:
                    db.put("c/k", "child")
                assert db.cluster.members()
                sys.exit(0)
            assert os.waitpid(pid, 0)[1] == 0
            assert db.txn([lock.is_owner, shared.is_owner, Compare.exists("web/a")])
            assert cache.wait_for_revision(next(watch).revision, WAIT)
            assert cache["c/k"].value == b"child"
    """
    run(program, first)


def test_grpcio_runs_its_fork_handlers_although_a_stream_is_open(
    run: RunProgram, capfd: pytest.CaptureFixture[str]
) -> None:
    run("""
        watch = db.watch("k")
        for _ in range(6):
            if not (pid := os.fork()):
                db.put("k", "v")
                os._exit(0)
            assert os.waitpid(pid, 0)[1] == 0
            next(watch)
    """)
    assert capfd.readouterr().err.count("skipping fork() handlers") < 3  # a probe may be starting


def test_fork_waits_for_a_get_that_blocks_in_grpcio(run: RunProgram) -> None:
    run("""
        from rusd.client import fork, runtime
        runtime._BLOCKING_MARGIN, runtime._MAX_BLOCKING_S, fork._PAUSE_TIMEOUT_S = 1, WAIT, WAIT
        db.get("k")
        db._core._transport.pool.current.channel._last_read_s = 0
        call, entered, finished = runtime._ThreadChannel.call, threading.Event(), []
        async def call_during_fork(*arguments):
            entered.set()
            while not fork._forking:
                time.sleep(0.001)
            finished.append(await call(*arguments))
            return finished[-1]
        runtime._ThreadChannel.call = call_during_fork
        pause, seen = fork._pause, []
        def pause_after_get(*arguments):
            seen.append(len(finished))
            db.get("k")  # must not block in grpcio
            seen.append(len(finished))
            pause(*arguments)
        fork._pause = pause_after_get
        threading.Thread(target=db.get, args=["k"]).start()
        assert entered.wait(WAIT)
        if not os.fork():
            os._exit(0)
        assert seen == [1, 1]
    """)


def test_fork_waits_for_grpcio_to_shut_down_after_the_last_client_has_closed(
    run: RunProgram,
) -> None:
    """The deadlock is rare, so the test checks instead that gRPC's threads have already exited."""
    first = """
        import os, pathlib
        def thread_names():
            return {path.read_text() for path in pathlib.Path("/proc/self/task").glob("*/comm")}
        python_names, names_at_fork = thread_names(), []
        # Handlers run in reverse order, so this one runs after the client's.
        os.register_at_fork(before=lambda: names_at_fork.append(thread_names()))
    """
    program = """
        from rusd.client import fork
        fork._SHUTDOWN_S = 0.5  # the machine may be overloaded
        for _ in range(10):
            with Client(**options) as client:
                client.put("k", "v")
            if not (pid := os.fork()):
                os._exit(0)
            assert os.waitpid(pid, 0)[1] == 0
        assert names_at_fork == [python_names] * 10, names_at_fork
    """
    run(program, dedent(first))


def test_fork_does_not_wait_for_a_shutdown_while_another_client_is_open(run: RunProgram) -> None:
    run("""
        from rusd.client import fork
        fork._SHUTDOWN_S = 10 * WAIT
        db.get("k")
        with Client(**options) as client:
            client.get("k")
        if not (pid := os.fork()):
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0
    """)


def test_get_from_a_frozen_member_times_out_while_time_is_frozen_in_the_future(
    run: RunProgram,
) -> None:
    program = """
        from tests.support.proxy import FaultProxy
        host, port = sys.argv[1].rsplit(":", 1)
        proxy = FaultProxy(host, int(port))
        db = Client(proxy.endpoint, timeout=WAIT)
        for _ in range(3):
            db.get("k")
        proxy.freeze()
        with freezegun.freeze_time("2100-01-01"), raises(UnavailableError):
            db.get("k", timeout=1)
    """
    run(
        program, first=f"import freezegun, sys; sys.path.append({str(Path(__file__).parents[3])!r})"
    )


def test_asyncio_client_reports_a_fork_that_it_cannot_survive(run: RunProgram) -> None:
    run("""
        async def use():
            async with AsyncClient(**options) as client:
                await client.get("k")
        asyncio.run(use())
        if not (pid := os.fork()):
            with raises(ForkedError):
                asyncio.run(use())
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0
    """)


def test_process_exits_with_open_objects_after_its_atexit_handlers(
    run: RunProgram, member: Member, namespace: str
) -> None:
    program = """
        def generator():
            with db, db.lock("q", TTL), db.cache("c/"), db.watch("k"):
                yield from db.election("e").observe()
        suspended, download = generator(), db.maintenance.snapshot()
        next(suspended), next(download)
        lock = db.lock("released", TTL)
        lock.acquire()
        atexit.register(lock.release)
        sys.exit(7)
    """
    run(program, status=7)
    with Client(member.endpoint, namespace=namespace, timeout=WAIT_S) as db:
        assert not db.lock("released").locked()


def test_greenlets_wait_for_a_lock_without_blocking_each_other(run: RunProgram) -> None:
    program = """
        def increment():
            with db.lock("q", TTL) as lock:
                db.renew_lease(lock.lease)
                db.put("c/n", str(int(db.get("c/n").value) + 1))
        db.put("c/n", "0")
        cache = db.cache("c/")
        with db.lock("q", TTL) as held:
            with raises(gevent.Timeout), gevent.Timeout(0.2):
                increment()
            with raises(RuntimeError):
                gevent.spawn(held.release).get()
        gevent.joinall([gevent.spawn(increment) for _ in range(15)], raise_error=True)
        assert cache.wait_for_revision(db.get("c/n").mod_revision, WAIT)
        assert cache["c/n"].value == b"15"
    """
    run(program, first=_GEVENT)


def test_calls_succeed_and_time_out_while_time_is_frozen(run: RunProgram) -> None:
    program = """
        with db.lock("q", TTL) as lock:
            frozen.tick(10 * TTL)
            db.renew_lease(lock.lease)
            assert not db.lock("q", TTL).acquire(timeout=0.1)
        with raises(UnavailableError):
            Client("127.0.0.1:1").get("k", timeout=0.1)
        async def use():
            async with AsyncClient(**options) as client, client.lock("q", TTL):
                pass
        asyncio.run(use())
    """
    run(program, first="import freezegun; frozen = freezegun.freeze_time('2020-01-01').start()")


def test_signal_handlers_may_use_the_client_and_raise(run: RunProgram) -> None:
    run("""
        class SoftLimit(Exception):
            pass
        def handler(*_):
            cache.get("c/k"), session.is_valid, db.watch("k").close(), db.get("k")
            global is_interrupted
            is_interrupted = True  # Python drops an exception that is raised in a finalizer
            raise SoftLimit
        signal.signal(signal.SIGALRM, handler)
        cache, session = db.cache("c/"), db.session(TTL)
        for number in range(60):
            is_interrupted = False
            with contextlib.suppress(SoftLimit):
                signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.02))
                while not is_interrupted:
                    with db.lock("q", TTL, session=session if number % 2 else None):
                        cache.wait_for_revision(db.put("c/k", "v").revision)
            session.check()
        with db.lock("q", TTL, timeout=WAIT / 2):
            assert cache.wait_for_revision(db.put("c/k", "v").revision, WAIT)
    """)


def test_interrupted_waits_can_be_repeated(run: RunProgram) -> None:
    run("""
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        watch, observer, lock = db.watch("k"), db.election("q").observe(), db.lock("q", TTL)
        with db.lock("q", TTL):
            next(observer)
            for wait in watch.__next__, observer.__next__, lock.acquire:
                with raises(KeyboardInterrupt):
                    signal.setitimer(signal.ITIMER_REAL, 0.1)
                    wait()
        assert db.put("k", "v").revision == next(watch).revision
        while next(observer) is not None:
            pass
        assert lock.acquire()
    """)


def test_async_client_reconnects_on_the_next_event_loop(run: RunProgram) -> None:
    program = """
        client = AsyncClient(**options)

        async def use():
            watch = await client.watch("k")  # left open
            async with client.lock("q", TTL):
                await client.put("k", "v")
            assert (await anext(watch)).value == b"v"
            return await client.session(TTL)

        assert not any(asyncio.run(use()).is_valid for _ in range(3))
        asyncio.run(client.close())
        with raises(ClientClosedError):
            asyncio.run(client.get("k"))
    """
    run(program)


def test_only_an_interrupted_release_does_not_wait_for_the_cluster(run: RunProgram) -> None:
    program = """
        from rusd.client import session
        session.CLEANUP_TIMEOUT_S = 0
        is_available = threading.Event()
        revoke = session.AsyncSession._revoke

        async def revoke_after_outage(self):
            await self._transport.runtime.run_blocking(is_available.wait)
            await revoke(self)

        async def cancel():
            async with AsyncClient(**options) as client:
                with raises(asyncio.CancelledError):
                    async with client.lock("a", TTL):
                        raise asyncio.CancelledError
                is_available.set()
                await client.lock("a", TTL).acquire()

        session.AsyncSession._revoke = revoke_after_outage
        with raises(KeyboardInterrupt), db.session(TTL), db.lock("q", TTL):
            signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
            signal.raise_signal(signal.SIGINT)
        asyncio.run(cancel())

        del session.AsyncSession._revoke_in_background
        with raises(ValueError), db.lock("q", TTL):  # the interrupted release has continued
            raise ValueError
        assert not db.lock("q").locked()
    """
    run(program)


def test_nothing_looks_alive_if_the_interpreter_starts_no_more_threads(run: RunProgram) -> None:
    """Python 3.12 refuses them in `atexit` handlers."""
    program = """
        from rusd.client import threads, transport

        db.put("k", "v")
        threads.can_start_threads = transport.can_start_threads = lambda: False
        threads.submit = lambda _: False
        assert db.get("k").value == b"v"
        for start in (db.session, db.lock("q").__enter__):
            with raises(ClientError):
                start()
        for start in (db.cache, db.watch):
            with raises(ClientError):
                start("k")
    """
    run(program)


def test_cache_raises_after_its_event_loop_was_closed_with_pending_tasks(run: RunProgram) -> None:
    program = """
        loop = asyncio.new_event_loop()
        cache = loop.run_until_complete(AsyncClient(**options).cache("").__aenter__())
        loop.close()
        with raises(ClientClosedError):
            cache.get("k")
        os._exit(0)
    """
    run(program)
