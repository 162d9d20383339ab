"""Test selection, and the options and fixtures of the tests that run whole servers.

A plain `pytest` runs the tests of `make test`. Paths on the command line select all their
tests, and `-m` overrides both. Directories run in parallel, and single files in this process.
"""

import faulthandler
import fcntl
import gc
import os
import subprocess
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, chdir, contextmanager
from functools import cache
from pathlib import Path
from typing import Final

import pytest
import pytest_timeout
from hypothesis import HealthCheck, Phase, settings

# Turn off grpcio's fork handlers in this process, but not in the programs that it starts. They can
# deadlock if a channel has just closed, and abort the child if one is open. Tests fork for
# `preexec_fn`, terminals and process pools, and never use gRPC in those children.
with pytest.MonkeyPatch.context() as _patch:
    _patch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    import grpc  # noqa: F401  # it reads the variable during the import

from rusd import is_compiled
from rusd.client.contexts import current_context_name
from rusd.extensions import EXTENSIONS
from rusd.runtime.fd_limit import raise_limit
from tests.support.members import Member, running_member, rusd_command
from tests.support.requirements import (
    JOB_RUN_VARIABLE,
    QUICK_RUN_VARIABLE,
    forbid_in_quick_run,
    skip_or_fail,
)

_TESTS: Final = Path(__file__).parent
_QUICK_DIRECTORIES: Final = (_TESTS / "unit", _TESTS / "sim")
_MEDIUM_DIRECTORIES: Final = (_TESTS / "sim", _TESTS / "unit/extensions/archive")
_QUICK_MARKERS: Final = "not (medium or slow or soak)"
"""The default of `-m`, from pyproject.toml."""
_FETCHING_FIXTURES: Final = {"etcd_programs", "etcd37_command", "helm"}
_NO_EXTENSIONS: Final = "the extensions have been deleted"
_LOOPBACK: Final = "localhost,127.0.0.1,127.0.0.0/8,::1"
_IS_JOB: Final = bool(os.environ.pop(JOB_RUN_VARIABLE, None))  # not for workers or nested runs
_MAX_WORKERS: Final = 12
"""Each worker reserves one of the 16 port ranges of `free_ports`."""
_UNCAPTURED_STDERR: Final = pytest.StashKey[int]()

# HYPOTHESIS_PROFILE=long tries a hundred times as many examples.
_PHASES = (Phase.explicit, Phase.reuse, Phase.generate, Phase.target, Phase.shrink)
settings.register_profile(
    "short",
    deadline=None,
    max_examples=60,
    print_blob=True,
    phases=_PHASES,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("long", settings.get_profile("short"), max_examples=6000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "short"))


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the options of the randomized tests. Each test prints the values it used."""
    group = parser.getgroup("rusd")
    group.addoption(
        "--subject",
        choices=("rusd", "etcd"),
        default="rusd",
        help="the server to compare with etcd; choose etcd to validate the tests themselves",
    )
    group.addoption(
        "--seed",
        type=int,
        action="append",
        help="seed for randomized tests; repeat the option for more runs",
    )
    group.addoption("--kills", type=int, default=8, help="number of SIGKILLs per crash test")
    group.addoption("--busy", type=float, default=10, help="seconds that the Go load test runs")


def pytest_configure(config: pytest.Config) -> None:
    """Prepares this process, and selects the markers unless the command line does."""
    raise_limit()  # the usual 1024 are too few for the members that run in this process
    config.stash[_UNCAPTURED_STDERR] = os.dup(2)
    if config.option.markexpr == _QUICK_MARKERS and config.option.file_or_dir:
        config.option.markexpr = ""
    if _needs_only_pypi(config):
        os.environ[QUICK_RUN_VARIABLE] = "1"


def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> None:
    """Prints all stacks and ends the process if a test runs for twice its time limit.

    pytest-timeout needs the interpreter, so it cannot stop a test that is stuck in native code.
    A failure cancels both timers, so the teardown of a failed test has no time limit.
    """
    if not pytest_timeout.is_debugging():
        stderr = item.config.stash[_UNCAPTURED_STDERR]
        faulthandler.dump_traceback_later(2 * settings.timeout, exit=True, file=stderr)


def pytest_timeout_cancel_timer() -> None:
    """Reverts `pytest_timeout_set_timer`."""
    faulthandler.cancel_dump_traceback_later()


def _needs_only_pypi(config: pytest.Config) -> bool:
    """Returns whether no slow test is selected."""
    return bool(config.option.markexpr.endswith((_QUICK_MARKERS, "not (slow or soak)", "not slow")))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keeps `make test` from importing modules without quick tests, whose packages it lacks."""
    if not EXTENSIONS and collection_path.name in ("extensions", "standby", "console"):
        return True
    if not _needs_only_pypi(config) or _is_in(collection_path, _QUICK_DIRECTORIES):
        return None
    files = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
    return None if any(b"mark.quick" in file.read_bytes() for file in files) else True


@cache
def _is_in(path: Path, directories: tuple[Path, ...]) -> bool:
    return any(map(path.is_relative_to, directories))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pauses the garbage collector, which would walk all collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Lets one worker compile a module and its imports, so that the others find the bytecode.

    In a fresh clone, compiling takes several times as long as the rest of the collection.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    with _one_process_at_a_time(collector.path):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems() -> Generator[None, None, None]:
    """Lets one worker fill Hypothesis's cache of constants, for which it parses all of rusd."""
    with _one_process_at_a_time(Path(__file__)):
        return (yield)


@contextmanager
def _one_process_at_a_time(path: Path) -> Iterator[None]:
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Uses two workers for each core, because tests of whole servers often wait."""
    paths = config.option.file_or_dir
    if paths and not any(map(os.path.isdir, paths)):
        return 0
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return min(2 * (cores or 1), _MAX_WORKERS)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Marks tests of real processes as slow unless they are marked `quick`, and all tests that
    need etcd or helm. A test that gets those with `getfixturevalue` must carry the marker itself.
    """
    is_marked_quick = item.get_closest_marker("quick")
    is_quick = is_marked_quick or _is_in(item.path, _QUICK_DIRECTORIES)
    if not is_quick or _FETCHING_FIXTURES.intersection(getattr(item, "fixturenames", ())):
        item.add_marker("slow")
    elif _is_in(item.path, _MEDIUM_DIRECTORIES) and not is_marked_quick:
        item.add_marker("medium")
    if not EXTENSIONS and item.get_closest_marker("extensions"):
        item.add_marker(pytest.mark.skip(_NO_EXTENSIONS))
    if item.get_closest_marker("interpreted") and is_compiled():
        item.add_marker(pytest.mark.skip("compiled code cannot be patched"))


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Implements the marker `soak_except`. Fails the collection if it names an unknown case."""
    cases = yield
    if isinstance(cases, list) and cases and (mark := cases[0].get_closest_marker("soak_except")):
        by_id = {each.callspec.id: each for each in cases}
        # Some cases do not exist without the extensions.
        if EXTENSIONS and (unknown := set(mark.args) - by_id.keys()):
            pytest.fail(f"{cases[0].originalname} has no case {unknown}", pytrace=False)
        for name in by_id.keys() - set(mark.args):
            by_id[name].add_marker("soak")
    return cases


def require_extensions() -> None:
    """Like the marker `extensions`, for a fixture or a helper."""
    if not EXTENSIONS:
        pytest.skip(_NO_EXTENSIONS)


class _CoreOnlyModule(pytest.Module):
    """A test module that is skipped if it imports a deleted extension."""

    def collect(self) -> Iterable[pytest.Item | pytest.Collector]:
        try:
            return super().collect()
        except self.CollectError as error:
            if str(getattr(error.__cause__, "name", "")).startswith("rusd.extensions."):
                pytest.skip(_NO_EXTENSIONS)
            raise


def pytest_pycollect_makemodule(
    module_path: Path, parent: pytest.Collector
) -> pytest.Module | None:
    """Selects the core's tests if the list of extensions is empty (tests/support/test-core)."""
    return None if EXTENSIONS else _CoreOnlyModule.from_parent(parent, path=module_path)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fails a job in which no test has passed."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if _IS_JOB and reporter and not (session.exitstatus or reporter.stats.get("passed")):
        reporter.write_line("\nFAILED: every test was skipped")
        session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED


@pytest.fixture(scope="session", autouse=True)
def _isolated_session(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Hides the caller's working directory and etcd variables from all fixtures and tests, and
    exempts loopback from the caller's proxy, which downloads still need.
    """
    directory = tmp_path_factory.mktemp("cwd")
    with pytest.MonkeyPatch.context() as patch:
        if paths := os.environ.get("PYTHONPATH"):  # child processes must still find these
            absolute = map(os.path.abspath, paths.split(os.pathsep))
            patch.setenv("PYTHONPATH", os.pathsep.join(absolute))
        for name in [name for name in os.environ if name.startswith(("ETCD_", "ETCDCTL_"))]:
            patch.delenv(name)
        # A command without --endpoints must not reach the developer's own cluster.
        patch.delenv("RUSD_CONTEXT", raising=False)
        if current_context_name():
            patch.setenv("XDG_CONFIG_HOME", str(directory / "config"))
        exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        if exempt == "*":  # a wildcard only works alone, and gRPC knows none
            patch.setenv("no_grpc_proxy", _LOOPBACK)
        else:
            for name in ("no_proxy", "NO_PROXY"):
                patch.setenv(name, f"{exempt},{_LOOPBACK}" if exempt else _LOOPBACK)
        patch.chdir(directory)
        yield directory


@pytest.fixture(scope="module", autouse=True)
def _frozen_heap() -> None:
    """Keeps each garbage collection from walking what earlier tests have imported or cached."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _empty_working_directory(_isolated_session: Path) -> Iterator[None]:
    """Runs each test in an empty directory, so that defaults such as ./default.etcd find nothing.

    It is not `tmp_path`, which is removed after the test: a shared process may have started in it.
    """
    with chdir(tempfile.mkdtemp(dir=_isolated_session)):
        yield


@pytest.fixture(autouse=True)
def _default_grpc_fork_support() -> None:
    """Undoes `configure_grpc` of an earlier in-process member, which would crash the children of
    a client application that inherits it.
    """
    os.environ.pop("GRPC_ENABLE_FORK_SUPPORT", None)


@pytest.fixture(scope="session")
def etcd_programs() -> Path:
    """The directory of etcd, etcdctl and etcdutl. If unavailable: fails in CI, else skips."""
    return _fetch_programs("fetch-etcd")


@pytest.fixture(scope="session")
def helm() -> Path:
    """The helm program. If unavailable: fails in CI, else skips."""
    return _fetch_programs("support/fetch-helm") / "helm"


def _fetch_programs(script_name: str, *arguments: str) -> Path:
    script = _TESTS / script_name
    forbid_in_quick_run(script.name)
    result = subprocess.run([script, *arguments], capture_output=True, text=True, check=False)
    if result.returncode != 0:
        skip_or_fail(f"{script.name}: {result.stderr.strip()[-500:]}")
    return Path(result.stdout.strip())


@pytest.fixture(scope="session")
def etcd_command(etcd_programs: Path) -> tuple[str, ...]:
    return (str(etcd_programs / "etcd"),)


@pytest.fixture(scope="session")
def etcd37_command() -> tuple[str, ...]:
    """The command that starts etcd 3.7. If unavailable: fails in CI, else skips."""
    return (str(_fetch_programs("fetch-etcd", "3.7") / "etcd"),)


@pytest.fixture(scope="session")
def subject_command(request: pytest.FixtureRequest) -> tuple[str, ...]:
    if request.config.getoption("--subject") == "etcd":
        command: tuple[str, ...] = request.getfixturevalue("etcd_command")
        return command
    return rusd_command()


StartMember = Callable[..., Member]


@pytest.fixture
def start_member(tmp_path: Path) -> Iterator[StartMember]:
    """A function `start_member(command, *flags)`. Its members stop when the test ends."""
    with ExitStack() as members:
        count = 0

        def start(command: Sequence[str], *flags: str) -> Member:
            nonlocal count
            count += 1
            return members.enter_context(
                running_member(command, tmp_path / f"member{count}", flags)
            )

        yield start


@pytest.fixture(scope="module")
def reference(
    etcd_command: Sequence[str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Member]:
    """An etcd member shared by all tests of a module."""
    with running_member(etcd_command, tmp_path_factory.mktemp("etcd")) as member:
        yield member


@pytest.fixture(scope="module")
def subject(
    subject_command: Sequence[str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Member]:
    """The member under test (see --subject), shared by all tests of a module."""
    with running_member(subject_command, tmp_path_factory.mktemp("subject")) as member:
        yield member


@pytest.fixture(
    params=[pytest.param("reference", marks=pytest.mark.slow), "subject"], name="server"
)
def each_server(request: pytest.FixtureRequest) -> Member:
    """Runs a test against etcd, to validate the test, then against the member under test."""
    member: Member = request.getfixturevalue(request.param)
    return member
