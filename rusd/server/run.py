"""The server's main loop: opens a member, serves until a signal or a failure, and shuts it down."""

import asyncio
import faulthandler
import gc
import os
import traceback
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import uvloop

import rusd
from rusd.api.errors import status_of
from rusd.auth.errors import TokenOptionsError
from rusd.auth.token_provider import parse_auth_token_flag
from rusd.config import Config, ConfigError
from rusd.config.machine import LOCK_FILE
from rusd.maintenance.corruption_check import HashMismatchWithPeersError
from rusd.membership.local import RestartRequest, restart_request_for
from rusd.membership.rules.actions import Wait
from rusd.membership.startup import StartupHooks
from rusd.node.environment import REAL_ENVIRONMENT, Environment, configure_grpc
from rusd.node.error_reporter import advice_fields, is_corruption
from rusd.node.errors import BootstrapError, CorruptDataDirError, DivergedError, RetiredError
from rusd.runtime.cycle_collector import COLLECTION_INTERVAL_S, CycleCollector
from rusd.runtime.fd_limit import raise_limit
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import log_loop_exceptions, log_warnings
from rusd.runtime.memory_plan import limit_memory, plan_memory
from rusd.runtime.process_lock import hold_process_lock
from rusd.runtime.sd_notify import READY, STOPPING, sd_notify
from rusd.runtime.signals import ignore_sighup, stop_on_signals
from rusd.runtime.syscalls import private_files
from rusd.runtime.tasks import PeriodicTask
from rusd.server.extension import Extension
from rusd.server.listeners import Listeners
from rusd.server.member import Member, ShutdownCallbacks
from rusd.server.ports import listen_for_peers, reserve_ports
from rusd.server.process_tuning import tune_process
from rusd.server.startup_listeners import StartupListeners
from rusd.server.tracer_factory import create_tracer
from rusd.storage.datadir import current_database
from rusd.storage.engine import SMALL_DATABASE_BYTES
from rusd.storage.errors import CorruptWalError, DataDirectoryLostError
from rusd.storage.etcd_data import is_etcd_data_dir, reject_overlooked_etcd_data
from rusd.storage.page_cache import warm_page_cache
from rusd.storage.path_claim import claim_path
from rusd.storage.restore_staging import adopt_pending_restore
from rusd.tls.errors import TlsError
from rusd.tls.listeners import setup_tls

_SLOW_STARTUP_S: Final = 1.0
"""If opening the member takes longer than this many seconds, the metrics listeners open early so
that health checks can report that it is starting.
"""


def run(
    config: Config,
    extension_types: Sequence[type[Extension]] = (),
    on_ready: Callable[[], None] = lambda: None,
    environment: Environment = REAL_ENVIRONMENT,
) -> int:
    """Runs a member until SIGTERM, SIGINT or a fatal error, and returns the exit code.

    After a signal, that is the negated signal number, as in `subprocess`. `on_ready` is called once
    the member serves clients. `extension_types` are those that `config` names.
    """
    # faulthandler prints the Python stack if native code crashes.
    faulthandler.enable()
    ignore_sighup()
    log = _open_log(config)
    log_warnings(log)
    try:
        limit_memory(config.memory_limit)
        _log_start(config, log)
        _import_optional_modules(config)
        # `private_files` sets the umask to 077. The log was opened earlier on purpose, so that
        # monitoring can read it as another user.
        with private_files():
            _claim_directories(config, log)
            outcome: int | RestartRequest = RestartRequest()
            while isinstance(outcome, RestartRequest):
                with ExitStack() as ports:
                    reserve_ports(config, ports)
                    _adopt_etcd_data(config, log)
                    outcome = _run_once(
                        config, log, extension_types, on_ready, outcome, environment
                    )
                # The member is about to be opened again without the process exiting, but RocksDB
                # closes only when the last reference to it is freed. So collect the previous run's
                # objects first, including those that `gc.freeze` has exempted.
                if isinstance(outcome, RestartRequest):
                    gc.unfreeze()
                    gc.collect()
            return outcome
    except RetiredError as error:
        log.error("the member does not start", error=error)
        # systemd restarts a service that fails, or that exits before it has reported readiness.
        _notify_systemd(READY, log)
        return 0 if os.environ.get("NOTIFY_SOCKET") else 1
    except (
        CorruptWalError,
        CorruptDataDirError,
        BootstrapError,
        HashMismatchWithPeersError,
        TlsError,
        TokenOptionsError,
        OSError,
    ) as error:
        log.fatal("exiting because of a fatal error", error=error, **advice_fields(error))
        return 1
    finally:
        log.close()


def _claim_directories(config: Config, log: Logger) -> None:
    """Adopts a restore that was made while the previous process ran. Then it tells later restores
    that this process writes to the data and WAL directories. Raises OSError.
    """
    if adopt_pending_restore(Path(config.data_dir)):
        log.info("adopted the snapshot that was restored while the previous process was running")
    for directory in filter(None, (config.data_dir, config.wal_dir)):
        claim_path(Path(directory))
    # Without this lock, `rusd move` and `rusd reset` ask the operator to stop the member.
    if config.pki_dir:
        with suppress(OSError):
            hold_process_lock(Path(config.pki_dir, LOCK_FILE))


def _adopt_etcd_data(config: Config, log: Logger) -> None:
    """Converts the data directory if `etcdutl snapshot restore` has created it. Raises OSError or
    BootstrapError for any other data of etcd.
    """
    data_dir = Path(config.data_dir)
    if is_etcd_data_dir(data_dir):
        if config.standby_of:
            raise BootstrapError(
                f"--standby-of: {data_dir} holds etcd's data, which was left unchanged; a"
                " standby needs an empty data directory of its own"
            )
        # Imported here because few starts have to convert etcd's data.
        from rusd.backup.etcd_import import convert_etcd_data_dir

        convert_etcd_data_dir(data_dir, config.wal_dir, log)
    reject_overlooked_etcd_data(data_dir, data_dir)


def _run_once(
    config: Config,
    log: Logger,
    extension_types: Sequence[type[Extension]],
    on_ready: Callable[[], None],
    restart: RestartRequest,
    environment: Environment = REAL_ENVIRONMENT,
) -> int | RestartRequest:
    """Runs the member in a new event loop until it stops. Returns the exit code, or a
    `RestartRequest` if the member must be opened again, for example because its data turned out to
    be corrupt.
    """
    try:
        return uvloop.run(_serve(config, log, extension_types, on_ready, restart, environment))
    except Exception as error:
        next_restart = restart_request_for(error, None)
        if next_restart is None or (
            next_restart.data_state is not None and next_restart.data_state is restart.data_state
        ):
            raise
        return next_restart


def _open_log(config: Config) -> Logger:
    """Opens the log that the `--log-*` flags configure. Raises ConfigError."""
    rotation = config.log_rotation_config_json if config.enable_log_rotation else None
    try:
        return Logger(config.log_level, config.log_format, config.log_outputs, rotation)
    except OSError as error:
        raise ConfigError(f"--log-outputs: open {error.filename}: {error.strerror}") from None


def _import_optional_modules(config: Config) -> None:
    """Imports the modules that this configuration would otherwise load on first use.

    By that time, an upgrade may have replaced their files with those of another version.
    """
    # --join and --discovery-token use rusd's client. They can run again long after startup, if the
    # member loses its data, so load the client now.
    if config.join or config.uses_discovery:
        configure_grpc()
        import_module("rusd.client.api")
        import_module("rusd.client.connection")
    # Checking a peer's certificate can need a reverse DNS lookup of the peer's address.
    if config.peer_trusted_ca_file or config.peer_client_cert_auth:
        import_module("dns.resolver")
    if config.auth_token.startswith("jwt") or config.pki_dir:
        # cryptography imports this module lazily, when it makes its first ECDSA signature.
        with suppress(ImportError):
            import_module("cryptography.hazmat.backends.openssl.backend")


async def _serve(
    config: Config,
    log: Logger,
    extension_types: Sequence[type[Extension]] = (),
    on_ready: Callable[[], None] = lambda: None,
    restart: RestartRequest | None = None,
    environment: Environment = REAL_ENVIRONMENT,
) -> int | RestartRequest:
    """Opens the member, serves, and shuts it down. Returns the exit code or a restart request."""
    loop = asyncio.get_running_loop()
    log_loop_exceptions(loop, log)
    raise_limit()
    stopped: asyncio.Future[int | RestartRequest | Exception] = loop.create_future()
    signalled: asyncio.Future[int] = loop.create_future()

    def stop(reason: int | RestartRequest | Exception) -> None:
        if isinstance(reason, int) and reason < 0 and not signalled.done():
            signalled.set_result(reason)
        if not stopped.done():
            stopped.set_result(reason)

    def fail(error: Exception) -> None:
        _log_failure(error, log)
        stop(error)

    stop_on_signals(loop, log, stop)
    # Check the tracing, TLS and token flags before `Member.open`, so that an invalid flag is
    # rejected before a new member's database and WAL are created.
    tracing = create_tracer(config, log)
    token_factory = parse_auth_token_flag(config.auth_token, config.auth_token_ttl)
    for notice in token_factory.warnings:
        log.warn(notice)
    shutdown_callbacks = ShutdownCallbacks(fail, lambda: stop(0), stop)
    with ExitStack() as opened:
        extensions = [opened.enter_context(closing(each(config, log))) for each in extension_types]
        # The certificates are loaded after the extensions, one of which repairs them.
        tls = setup_tls(config, log)
        for extension in extensions:
            extension.observe_tls(tls)
        startup_listeners = opened.enter_context(closing(StartupListeners(config, tls, log)))
        # Warming the page cache is optional. If the database cannot be located, `Member.open` runs
        # into the same problem and deals with it.
        with suppress(OSError, ValueError):
            database = current_database(Path(config.data_dir) / "member")
            _start_warm_up(database, opened, log)
        hooks = StartupHooks(partial(listen_for_peers, config, tls), startup_listeners.on_wait)
        opening = loop.create_task(
            Member.open(
                config,
                log,
                shutdown_callbacks,
                status_of,
                dial=tls.dialer,
                environment=environment,
                hooks=hooks,
                restart=restart,
                extensions=extensions,
            )
        )
        # A signal must cancel `Member.open`, which can wait indefinitely for other members.
        stopped.add_done_callback(lambda _: opening.cancel())
        try:
            await asyncio.wait((opening,), timeout=_SLOW_STARTUP_S)
            if not opening.done():
                await startup_listeners.serve_metrics()
                await asyncio.wait((opening,), timeout=startup_listeners.ordinary_remaining_s)
            if not opening.done():
                await startup_listeners.serve_clients({})
            member = await opening
        except asyncio.CancelledError:
            return signalled.result() if signalled.done() else 1
        finally:
            await startup_listeners.stop_serving()
        listeners = Listeners(member, config, tls, token_factory, tracing, log)
        failed = True
        try:
            member.start()
            await listeners.listen_for_peers_and_metrics()
            tune_process()
            collector = CycleCollector(member.storage.keyspace.hide_keys_from_collector)
            collections = PeriodicTask(COLLECTION_INTERVAL_S, collector.collect_if_due)
            collections.start()
            opened.callback(collections.stop)
            starting = _serve_clients(member, listeners, startup_listeners, on_ready, log)
            await _run_until(stopped, starting)
            reason = await stopped
            # Whatever has failed first, lost files are the cause. An exit or a restart would let
            # the member start empty in the middle of a restore.
            loss = None if isinstance(reason, int) else _find_directory_loss(member, reason)
            failed = isinstance(reason, Exception) or loss is not None
            if isinstance(reason, Exception):
                reason = restart_request_for(reason, member.jobs.prober.data_summary()) or 1
            log.info("closing etcd server")
            if not isinstance(reason, RestartRequest) and loss is None:
                _notify_systemd(STOPPING, log)
        finally:
            await listeners.stop(failed=failed)
    log.info("closed etcd server")
    if loss is not None:
        await _report_until(signalled, str(loss), StartupListeners(config, tls, log), log)
    return signalled.result() if signalled.done() else reason


def _log_failure(error: Exception, log: Logger) -> None:
    """Logs the error that stops a running member."""
    if isinstance(error, DataDirectoryLostError):
        return  # `_report_until` logs it
    cause = "failed to write to disk, or to replicate or apply an entry"
    if is_corruption(error):
        cause = "the data is corrupt"
    elif isinstance(error, BootstrapError):
        cause = "the flags no longer fit the cluster"
    log.error(
        f"{cause}; stopping the member",
        error=error,
        stacktrace="".join(traceback.format_exception(error)),
        **advice_fields(error),
    )


def _find_directory_loss(member: Member, reason: object) -> DataDirectoryLostError | None:
    """Returns the error that says that the files of a member that stops for `reason` are gone, or
    None if that is not known to be so.
    """
    if isinstance(reason, DataDirectoryLostError):
        return reason
    try:
        member.jobs.directory_guard.check()
    except OSError as error:
        if isinstance(error, DataDirectoryLostError):
            return error
    return None


async def _report_until(
    signalled: "asyncio.Future[int]", reason: str, listeners: StartupListeners, log: Logger
) -> None:
    """Keeps the process of a closed member alive until a signal, so that no supervisor restarts it.
    Meanwhile it passes liveness checks, and tells all other callers the `reason`.
    """
    log.error("waiting for the operator", error=reason)
    with closing(listeners):
        try:
            await listeners.on_wait(Wait(reason, needs_attention=True))
            await listeners.serve_metrics()
            await signalled
        finally:
            await listeners.stop_serving()


def _start_warm_up(database: Path, opened: ExitStack, log: Logger) -> None:
    """Warms the page cache in the background until `opened` is closed, and logs a failure."""
    warn = partial(log.warn, "failed to warm the page cache; the first reads may be slow")

    def on_exit(failure: "asyncio.Future[str]") -> None:
        if not failure.cancelled() and failure.result():
            warn(error=failure.result())

    try:
        worker = warm_page_cache(database, SMALL_DATABASE_BYTES, plan_memory().total_bytes)
    except OSError as error:
        warn(error=error)
        return
    if worker is not None:
        opened.callback(worker.close)
        failure = asyncio.wrap_future(worker.failure)
        failure.add_done_callback(on_exit)
        # Callbacks run in reverse order, so this one runs before `worker.close`. It keeps the
        # termination of the worker from being logged as a failure.
        opened.callback(failure.cancel)


async def _run_until(stopped: "asyncio.Future[Any]", work: Coroutine[Any, Any, None]) -> None:
    """Runs `work`, unless the member stops first. Its errors then no longer count."""
    task = asyncio.create_task(work)
    await asyncio.wait((task, stopped), return_when=asyncio.FIRST_COMPLETED)
    if stopped.done():
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    else:
        task.result()


async def _serve_clients(
    member: Member,
    listeners: Listeners,
    startup_listeners: StartupListeners,
    on_ready: Callable[[], None],
    log: Logger,
) -> None:
    """Serves clients once the member has caught up, and announces when it is ready.

    A member that needs an operator serves earlier, so that clients and `rusd doctor` get the
    reason. So does one whose log has diverged, which never becomes ready.
    """
    member.is_starting = True
    caught_up = asyncio.create_task(listeners.wait_until_ready())
    blocked = asyncio.create_task(member.jobs.history_monitor.needs_operator.wait())
    either = partial(asyncio.wait, (caught_up, blocked), return_when=asyncio.FIRST_COMPLETED)
    try:
        done, _ = await either(timeout=startup_listeners.ordinary_remaining_s)
        if not done:
            await startup_listeners.serve_member(listeners.monitoring_routes)
            await either()
        if caught_up.done():
            # If the initial corruption check has failed, raise its error before any call is served.
            with suppress(DivergedError):
                caught_up.result()
        startup_listeners.stop_listening()
        await listeners.listen_for_clients(startup_listeners.sockets)
        startup_listeners.close()
        with suppress(DivergedError):
            await caught_up
        member.is_starting = False
        await member.conditions.wait_until_ready()
        if member.consensus.replica.divergence is None:
            # Both log lines keep etcd's wording. Testcontainers waits for the first, and most
            # scripts wait for the second.
            log.info("grpc service status changed", service="", status="SERVING")
            log.info("ready to serve client requests")
            on_ready()
        _notify_systemd(READY, log)
    finally:
        blocked.cancel()
        caught_up.cancel()
        await startup_listeners.stop_serving()
        await asyncio.gather(caught_up, return_exceptions=True)


def _notify_systemd(state: str, log: Logger) -> None:
    try:
        sd_notify(state)
    except OSError as error:
        log.warn("failed to notify systemd", state=state, error=error)


def _log_start(config: Config, log: Logger) -> None:
    log.info(
        "starting an etcd server",
        **{
            "rusd-version": rusd.__version__,
            "etcd-version": rusd.ETCD_VERSION,
            "compiled": rusd.is_compiled(),
            "memory-bytes": plan_memory().total_bytes,
            **config.values_to_log(),
        },
    )
    if not rusd.is_compiled():
        log.warn("running interpreted: writes take about twice the CPU", remedy=rusd.COMPILE_REMEDY)
    for notice in config.notices:
        log.warn(notice)
    for name in config.ignored:
        log.warn("ignoring a flag that has no effect in rusd", flag=f"--{name}")
