"""The jobs of `make slow` and `make soak`: `python -m tests.support.jobs slow|soak [JOB ...]`.

Jobs run one after the other, from the repository root. The output ends with one line for each job:
passed, failed, or not run and why. The Makefile sets VENV and SEED for the commands.

Each job of `make soak` also records its result in long-checks.json, and updates the summary in
docs/testing.md. A job may have parts, such as `sim/core`, which can be run on their own and
together count as the whole. `python -m tests.support.jobs results` prints what each job checks and
its recorded result. It also updates the summary, so run it after changing the list of jobs.
"""

import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Final

import click

from tests.faults.scenarios import SCENARIOS
from tests.support.long_checks import FILTERS, WHOLE_RUN_SIZES, JobResult, ResultsPage
from tests.support.requirements import COMPILED_RUN_VARIABLE, JOB_RUN_VARIABLE

_IMPLICIT_PARAMETERS: Final = {"CI", "MYPYC_OPT_LEVEL", "TLA2TOOLS", *FILTERS} - {
    "FAULTS_ARGS",
    "MUTATIONS",
}
"""The variables that change what a job checks, although its command does not name them."""


class Build(Enum):
    """The build of rusd that a job tests."""

    COMPILED = auto()
    """The job finds the mypyc build on PYTHONPATH, and so do the processes that it starts. A test
    driver that runs with `python -m` imports the checkout instead, unless it also has `-P`.
    """
    OWN = auto()
    """The job compiles rusd itself."""
    INTERPRETED = auto()
    NONE = auto()

    @property
    def label(self) -> str:
        """The build's name in a result."""
        if self is Build.OWN:
            return "interpreted" if os.environ.get("RUSD_COMPILE") == "0" else "compiled"
        return self.name.lower()


@dataclass(frozen=True, slots=True)
class Job:
    """A shell command, and what it needs from the machine."""

    command: str
    programs: tuple[str, ...] = ()
    """Names on PATH, or absolute paths."""
    needs_root: bool = False
    checks: str = ""
    """The job's description in the table of results."""
    build: Build = Build.COMPILED

    def parameters(self) -> list[str]:
        """Returns the environment variables that determine what the job checks, as NAME=value."""
        named = set(re.findall(r"\$\{?(\w+)", self.command)) - {"PATH", "PYTHONPATH", "VENV"}
        names = sorted(named | _IMPLICIT_PARAMETERS)
        return [f"{name}={value}" for name in names if (value := os.environ.get(name))]

    def missing_requirements(self) -> list[str]:
        """Returns what this machine lacks to run the job."""
        compiler = ("cc",) if self.build is Build.COMPILED else ()
        missing = [
            name
            for name in dict.fromkeys((*self.programs, *compiler))
            if not (os.path.exists(name) if os.path.isabs(name) else shutil.which(name))
        ]
        return [*missing, "root"] if self.needs_root and os.getuid() != 0 else missing


def _find_python(version: str) -> str:
    """Returns the interpreter that .ci/run has installed, or else the name to find on PATH."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    installed = cache / f"rusd-tests/python-{version}/bin/python"
    return str(installed) if installed.exists() else f"python{version}"


_MACOS: Final = "PYTHONPATH=tests/support/macos${PYTHONPATH:+:$PYTHONPATH}"
_WITH_ETCD: Final = 'PATH="$(tests/fetch-etcd):$PATH"'
_CHAOS: Final = "GRPC_VERBOSITY=ERROR python -m tests.support.cluster.chaos"
"""Without the variable, grpcio logs each rejected certificate."""
_KILL_TESTS: Final = "tests/integration/cluster/test_kill.py"
_SOAK_TEST_DIRECTORIES: Final = (
    "tests/compat", "tests/integration/cluster", "tests/integration/standby",
)  # fmt: skip
_TEST_COMPILED: Final = "tests/support/test-compiled $VENV/tested"
_ROLLING_TESTS: Final = "tests/integration/upgrade/test_rolling.py"
_GUARD_TESTS: Final = (
    "tests/unit", "tests/integration/client", "tests/integration/helm", "tests/integration/standby",
    *(f"tests/integration/cluster/test_{name}.py"
      for name in ("conflicts", "object_store", "read_replica", "startup_guards")),
    *(f"tests/sim/test_{name}.py"
      for name in ("leadership", "read_replicas", "removed_members", "resolutions", "scripts",
                   "statefulset")),
)  # fmt: skip
"""Where the safety guards are tested. Tracing all slow tests would take hours."""
_KUBERNETES_NODE: Final = (
    "kubeadm", "kubelet", "kubectl", "coredns", "containerd", "/usr/lib/cni", "conntrack",
    "iptables", "debootstrap", "go",
)  # fmt: skip

SLOW: Final = {
    "lint": Job("make lint", build=Build.NONE),
    "medium": Job(
        "${MEDIUM_VENV:-$VENV}/bin/pytest -m 'medium and not (slow or soak)'",
        build=Build.INTERPRETED,
    ),
    "tests": Job("python -m pytest -m 'slow and not soak'"),
    # Only the compiled build can differ from the interpreted one, or check types at run time.
    "compiled": Job(
        f"{_TEST_COMPILED} -n2 tests/sim/test_builds.py"
        " tests/fuzz/test_fuzz.py::test_random_calls_cause_no_failure_or_divergence",
        ("cc",),
        build=Build.OWN,
    ),
}

SOAK: Final = {
    "sim/members": Job(
        "python -m tests.sim --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="simulated clusters of whole members under faults",
    ),
    "sim/core": Job(
        "python -m tests.sim.core --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="simulated Raft cores under faults",
    ),
    "sim/resolutions": Job(
        "python -m tests.sim.resolutions --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="`rusd conflict resolve` under crashes and partitions",
    ),
    "sim/disasters": Job(
        "python -m tests.sim.disasters --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="the safety invariants, with faults beyond Raft's model",
    ),
    "sim/restores": Job(
        "python -m tests.sim.restores --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="simulated point-in-time restores",
    ),
    "sim/statefulset": Job(
        "python -m tests.sim.statefulset --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="a simulated StatefulSet under faults",
    ),
    "sim/standby": Job(
        "python -m tests.sim.standby --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="simulated standbys, with faults during promotion",
    ),
    "sim/year": Job(
        "python -m tests.year --compiled --minutes $MINUTES",
        ("cc",),
        build=Build.OWN,
        checks="an operator's commands on a simulated cluster from `rusd init`, under faults",
    ),
    "core": Job(
        "tests/support/test-core",
        build=Build.INTERPRETED,
        checks="the quick tests, with all extensions deleted",
    ),
    "macos": Job(
        f"{_MACOS} pytest tests/unit",
        build=Build.INTERPRETED,
        checks="the unit tests, with macOS's system calls emulated",
    ),
    "sim/matrix": Job(
        "python -m tests.sim.matrix --compiled",
        ("cc",),
        build=Build.OWN,
        checks="the safety invariants, for each combination of disk states and start order",
    ),
    "spec": Job(
        "python -m tests.spec",
        ("java",),
        build=Build.INTERPRETED,
        checks="the TLA+ specification of Raft, and traces of the code against it",
    ),
    "fuzz/api": Job(
        "python -P -m tests.fuzz --calls $CALLS --seed $SEED",
        checks="the whole API with arbitrary input",
    ),
    "fuzz/bytes": Job(
        "python -m tests.fuzz.targets --minutes $MINUTES --seed $SEED",
        build=Build.INTERPRETED,  # atheris instruments bytecode
        checks="the parsers of network input and of files, guided by coverage",
    ),
    "fuzz/memory": Job(
        "python -m pytest -n0 tests/fuzz/test_memory_bound.py --seed $SEED"
        " --seed 1799099617",  # fragments the heap, and fills the budget with unreserved writes
        checks="a member's memory limit, under random floods of requests",
    ),
    **{
        f"disk-faults/{scenario}": Job(
            f"python -m tests.faults {scenario} --seed $SEED --sample $FAULT_POINTS $FAULTS_ARGS",
            checks="failures of file system calls, and a crash after each",
        )
        for scenario in SCENARIOS
    },
    "environments": Job(
        "python -m tests.environments",
        ("ip",),
        checks="DNS faults, address families and certificates, against etcd",
    ),
    "all-features/plain": Job(
        f"{_CHAOS} --minutes $MINUTES --seed $SEED",
        ("ip",),
        needs_root=True,
        checks="the unattended fault test, on real processes",
    ),
    "all-features/all": Job(
        f"{_CHAOS} --all-features --minutes $CHAOS_MINUTES --data-mb $CHAOS_MB --seed $SEED",
        ("ip", "cc", "curl"),
        needs_root=True,
        build=Build.OWN,
        checks="the unattended fault test, with all features at once",
    ),
    "client-faults": Job(
        "python -m tests.support.client.faults --minutes $MINUTES --seed $SEED",
        ("ip",),
        needs_root=True,
        checks="`rusd.client` while members fail",
    ),
    "tests/interpreted": Job(
        "pytest -m 'not slow'",
        build=Build.INTERPRETED,
        checks="all tests that need only PyPI",
    ),
    # The ignored packages use no compiled module. The simulator's other tests would repeat their
    # interpreted runs, as test_builds.py shows.
    "tests/compiled": Job(
        f"{_TEST_COMPILED} tests/fuzz/test_fuzz.py tests/sim/core tests/sim/test_builds.py"
        " tests/sim/test_scripts.py tests/unit --ignore=tests/unit/cli --ignore=tests/unit/config"
        " --ignore=tests/unit/kubernetes --ignore=tests/unit/runtime/log",
        ("cc",),
        build=Build.OWN,
        checks="the unit tests on the compiled build",
    ),
    **{
        f"tests/{part}": Job(
            f"{_WITH_ETCD} python -m pytest -n0 -m 'slow and soak' {paths}",
            checks="the slow tests marked `soak`, including the commands in the documentation",
        )
        for part, paths in (
            *((Path(each).name, each) for each in _SOAK_TEST_DIRECTORIES),
            ("others", " ".join(f"--ignore={each}" for each in _SOAK_TEST_DIRECTORIES)),
        )
    },
    # Tracing can make a test time out, so the mutation runner's own control run decides.
    "mutations/guards": Job(
        f"make coverage PYTEST_ARGS='{' '.join(_GUARD_TESTS)}';"
        " python -m tests.mutation guards $VENV/coverage/data $MUTATIONS",
        build=Build.INTERPRETED,
        checks="that a test fails when a safety guard is disabled",
    ),
    "mutations/sample": Job(
        "make coverage PYTEST_ARGS=\"-m 'not slow' --ignore=tests/sim\";"
        " python -m tests.mutation sample $VENV/coverage/data --seed $SEED --record",
        build=Build.INTERPRETED,
        checks="branch coverage, and the share of random mutants that the tests kill",
    ),
    "kills/linux": Job(
        f"python -m pytest {_KILL_TESTS} --kills $KILLS",
        checks="acknowledged writes after `kill -9`",
    ),
    "kills/macos": Job(
        f"{_MACOS} python -m pytest {_KILL_TESTS}",
        checks="the same, with macOS's system calls emulated",
    ),
    "load/busy-client": Job(
        "python -m pytest tests/compat/test_busy_client.py --busy 300",
        ("go",),
        checks="five minutes of load from etcd's Go client",
    ),
    "load/random": Job(
        "python -m tests.load --seed $SEED --seeds $SOAK_RUNS --memory 512 2048"
        " && python -m tests.load --seed 1798811985 --memory 2048 --all-healthy",  # failed once
        ("cc", "go", "strace"),
        checks="that rusd serves the random workloads that etcd 3.7 serves, also if clients fail",
    ),
    # Only this job enforces the limits on elapsed or CPU time (tests/support/timing.py).
    "timing": Job(
        "RUSD_TEST_TIMING=1 python -m pytest -n0 tests/compat/test_tracing.py"
        " tests/fuzz/test_loop_latency.py tests/unit/auth/test_token_fuzz.py"
        f" {_ROLLING_TESTS}::test_rolling_upgrade_does_not_affect_clients"
        f" {_ROLLING_TESTS}::test_rollback_does_not_affect_clients",
        checks="the tests' limits on elapsed and CPU time",
    ),
    "benchmarks/server": Job(
        "python -m benchmarks --short",
        ("cc", "go", "h2load"),
        checks="a short run of the benchmarks",
    ),
    "benchmarks/client": Job(
        "python -m benchmarks.client", checks="the benchmark of `rusd.client`"
    ),
    "client-versions": Job(
        "tests/integration/client/versions $VENV/bin/python",
        checks="the oldest and newest grpcio and protobuf",
    ),
    **{
        f"compat/{kind}": Job(
            f"python -m tests.compat --kind {kind} --seed $SEED --runs {runs}", checks=requests
        )
        for kind, runs, requests in (
            (
                "kv",
                "$COMPAT_RUNS",
                "random requests for keys, leases and watches, against etcd 3.7",
            ),
            ("auth", "$COMPAT_RUNS", "the same with users and roles"),
            ("jwt", "$COMPAT_RUNS", "the same with JWTs"),
            ("any", "$COMPAT_RUNS", "the same with arbitrary field values"),
            ("3.5", "1", "a short run against etcd 3.5"),
        )
    },
    "programs/patroni": Job(
        "python -m tests.e2e.patroni",
        ("/usr/lib/postgresql",),
        needs_root=True,
        checks="PostgreSQL failover with Patroni",
    ),
    "programs/others": Job(
        "tests/e2e/programs",
        ("jq", "curl", "traefik", "coredns", "vault", "weed"),
        needs_root=True,
        checks="Traefik, CoreDNS, Vault and SeaweedFS",
    ),
    "robustness": Job(
        "python -m tests.e2e.robustness --minutes $MINUTES",
        ("go",),
        checks="etcd's robustness tests, which check linearizability",
    ),
    "suites": Job("make suites", ("go", "cc"), checks="etcd's command-line and common tests"),
    "kubernetes": Job(
        "make kubernetes",
        ("go", "cc"),
        checks="Kubernetes' control plane, with a restore, a migration and a runaway controller",
    ),
    "conformance": Job(
        "python -m tests.e2e.kubernetes.conformance",
        ("go",),
        checks="Kubernetes' conformance tests, also while members are restarted and replaced",
    ),
    **{
        f"wheel/{version}": Job(
            f"python -m tests.e2e.wheel {_find_python(version)}",
            (_find_python(version), "cc", "git", "ip"),
            build=Build.OWN,
            checks=f"the tutorial, on the wheel from `make dist` with Python {version}",
        )
        for version in ("3.11", "3.14")
    },
    "debian": Job(
        "make debian ONLY=",
        ("debootstrap",),
        needs_root=True,
        build=Build.INTERPRETED,
        checks="`make run` and `make test` in a minimal Debian 12 and 13",
    ),
    "systemd": Job(
        "python -m tests.e2e.containers.unit",
        ("debootstrap", "systemd-nspawn"),
        needs_root=True,
        checks="the systemd unit, through `init`, `move`, `leave`, a reboot, `reset` and `join`",
    ),
    "image": Job(
        "python -m tests.e2e.containers.image",
        ("debootstrap", "dockerd"),
        needs_root=True,
        build=Build.OWN,
        checks="the image, and the Compose guide: membership changes, upgrade and restore",
    ),
    "kubeadm/init": Job(
        "python -m tests.e2e.containers.image --no-checks $VENV/kubeadm.tar"
        " && tests/e2e/containers/kubeadm $VENV/kubeadm.tar",
        (*_KUBERNETES_NODE, "dockerd"),
        needs_root=True,
        checks="kubeadm with rusd as its external and as its stacked etcd",
    ),
    "kubeadm/migration": Job(
        "tests/e2e/containers/migrate",
        _KUBERNETES_NODE,
        needs_root=True,
        checks="migrating kubeadm's stacked etcd without downtime",
    ),
    "helm-lab": Job(
        "make helm-lab",
        (*_KUBERNETES_NODE, "dockerd"),
        needs_root=True,
        build=Build.OWN,
        checks="the Helm chart's day-two operations on a Kubernetes node",
    ),
}
SOAK_RESULTS: Final = ResultsPage(
    Path(__file__).parents[2], {name: job.checks for name, job in SOAK.items()}
)


def _run_job(job: Job, build: str, page: ResultsPage | None) -> JobResult:
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment[JOB_RUN_VARIABLE] = "1"
    command = job.command
    if job.build is Build.COMPILED:
        command = f"python -m tests.support.native {build} && python -m compileall -q {build}"
        command += f" && export PYTHONPATH={build} {COMPILED_RUN_VARIABLE}=1 && {job.command}"
    commit = page.current_commit() if page else ""
    modified = page.files_modified_since(commit) if page else set()
    started_at = time.monotonic()
    status = subprocess.call(command, shell=True, env=environment)
    return JobResult(
        passed=status == 0,
        elapsed_s=round(time.monotonic() - started_at),
        date=time.strftime("%Y-%m-%d", time.gmtime()),
        commit=commit,
        modified_files=sorted(modified | page.files_modified_since(commit)) if page else [],
        build=job.build.label,
        parameters=job.parameters(),
        machine=f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, "
        f"Python {platform.python_version()}",
    )


def select_jobs(jobs: Mapping[str, Job], names: Iterable[str]) -> dict[str, Job]:
    """Returns the named jobs or parts, each with all its parts. Raises click.UsageError."""
    selected = {}
    for name in names:
        parts = {part: job for part, job in jobs.items() if f"{part}/".startswith(f"{name}/")}
        if not parts:
            raise click.UsageError(f"there is no job {name}; choose from {', '.join(jobs)}")
        selected.update(parts)
    return selected


def run_jobs(
    jobs: Mapping[str, Job], *, require_all: bool, page: ResultsPage | None = None
) -> bool:
    """Runs every job that can run, prints the summary, and returns whether none failed.

    With `require_all`, a job that cannot run counts as a failure. Each job that runs records its
    result in `page`.
    """
    outcomes = []
    succeeded = True
    for name, job in jobs.items():
        if missing := job.missing_requirements():
            outcomes.append(f"NOT RUN  {name}: needs {', '.join(missing)}")
            succeeded &= not require_all
            continue
        print(f"\n{name}: {os.path.expandvars(job.command)}", flush=True)
        # Not a shared directory, which another runner could replace meanwhile.
        with tempfile.TemporaryDirectory(prefix="rusd-build-") as build:
            result = _run_job(job, shlex.quote(build), page)
        if page:
            page.update({name: result})
        outcomes.append(f"{'passed' if result.passed else 'FAILED'}   {name}: {result.elapsed_s} s")
        succeeded &= result.passed
    print("", *outcomes, sep="\n")
    return succeeded


@click.command(help=__doc__)
@click.argument("target", type=click.Choice(["slow", "soak", "results"]))
@click.argument("names", nargs=-1)
def main(target: str, names: tuple[str, ...]) -> None:
    if target == "results":
        SOAK_RESULTS.update({})
        print(SOAK_RESULTS.table())
        return
    for name, size in WHOLE_RUN_SIZES.items():
        os.environ.setdefault(name, str(size))
    jobs, page = (SLOW, None) if target == "slow" else (SOAK, SOAK_RESULTS)
    require_all = bool(names) or (target == "slow" and os.environ.get("CI") == "true")
    selected = select_jobs(jobs, names) if names else jobs
    sys.exit(not run_jobs(selected, require_all=require_all, page=page))


if __name__ == "__main__":
    main()
