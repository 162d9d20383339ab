"""etcd's documented procedures, run with etcdctl and etcdutl on etcd 3.7 and on rusd.

The sources are the pages "Clustering Guide", "Runtime reconfiguration" and "Disaster recovery" on
etcd.io. Each procedure returns its outcome. Where the servers differ, the table names the row in
the documentation's list of differences.
"""

import json
import shutil
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.support.compat.runbook import Outcome, Runbook
from tests.support.members import free_ports, rusd_command


def bootstrap(run: Runbook) -> Outcome:
    run.bootstrap(3)
    return run.verify()


def bootstrap_with_a_quorum(run: Runbook) -> Outcome:
    first, second, _ = run.create(3)
    first.launch()
    second.launch()
    return run.outcome_of(first, "waiting for every initial member")


def bootstrap_with_an_existing_member(run: Runbook) -> Outcome:
    *new, last = run.create(3)
    for member in new:
        member.launch()
    for member in new:
        run.outcome_of(member, "waiting for every initial member")
    last.initial_cluster_state = "existing"
    last.start()
    run.write()
    return run.verify()


def start_initial_member_late_without_a_quorum(run: Runbook) -> Outcome:
    first, second, late = run.create(3)
    for member in (first, second):
        member.flags = ["--initial-cluster-bootstrap=quorum"] if run.is_rusd else []
        member.launch()
    first.wait_ready()
    second.kill()
    late.launch()
    return run.outcome_of(late, "Start the other members")


def bootstrap_at_a_dead_members_address(run: Runbook) -> Outcome:
    *_, dead = run.bootstrap(3)
    run.wipe(dead)
    dead.initial_cluster = f"test={dead.peer_url}"
    dead.name = "test"
    dead.flags = ["--initial-cluster-token=test", "--election-timeout=5000"]
    dead.launch()
    return run.outcome_of(dead, "another name or --initial-cluster-token")


def add_member(run: Runbook, size: int = 2, host: str = "127.0.0.1") -> Outcome:
    run.bootstrap(size)
    run.add(host=host).start()
    return run.verify()


def add_learner_and_voter(run: Runbook) -> Outcome:
    run.bootstrap(1)
    learner = run.add("--learner")
    learner.launch()
    learner.wait_ready(healthy=False)
    if run.is_rusd:
        run.etcdctl("snapshot", "save", str(run.snapshot), via=learner)
    run.add().start()
    run.etcdctl("member", "promote", run.id_of(learner))
    return run.verify()


def add_member_that_the_quorum_needs(run: Runbook) -> Outcome:
    _, second = run.bootstrap(2)
    added = run.add()
    second.kill()
    added.launch()
    outcome = run.outcome_of(added, "confirms that it is new")
    second.start()
    added.wait_ready()
    run.verify()
    return outcome


def remove_leader(run: Runbook) -> Outcome:
    run.bootstrap(3)
    leader = run.cluster.leader()
    with closing(leader):
        run.remove(leader)
        leader.wait_exit()
    return run.verify()


def replace_member(run: Runbook, is_same_machine: bool) -> Outcome:
    *_, failed = run.bootstrap(3)
    failed.kill()
    run.remove(failed)
    shutil.rmtree(failed.data_dir / "member")
    run.add(member=failed if is_same_machine else None).start()
    return run.verify()


def restart_with_an_empty_disk(run: Runbook) -> Outcome:
    *_, wiped = run.bootstrap(3)
    run.wipe(wiped)
    wiped.launch()
    return run.outcome_of(wiped)


def change_urls(run: Runbook) -> Outcome:
    *_, moved = run.bootstrap(3)
    id_ = run.id_of(moved)
    moved.port, moved.peer_port = free_ports(2)
    run.etcdctl("member", "update", id_, f"--peer-urls={moved.peer_url}")
    moved.kill()
    moved.start()
    return run.verify()


def restore(
    run: Runbook, size: int, flags: Sequence[str] = (), is_native: bool = False, deleted: str = ""
) -> Outcome:
    """`deleted` is the part of the data directory that the operator deletes first."""
    for member in run.back_up_and_fail(size):
        shutil.rmtree(member.data_dir / deleted)
        run.restore(member, member.data_dir, *flags, is_native=is_native)
    run.cluster.start()
    return run.verify()


def restore_member_directory(run: Runbook, is_native: bool) -> Outcome:
    for member in run.back_up_and_fail(3):
        run.restore(member, member.directory / "restored", is_native=is_native)
        (member.data_dir / "member").rename(member.data_dir / "member.old")
        (member.directory / "restored" / "member").rename(member.data_dir / "member")
    run.cluster.start()
    # The members were restored one by one, and must agree. Only rusd skips the lost revision.
    replies = [run.etcdctl("get", "key", "-w=json", via=each) for each in run.cluster.members]
    (revision,) = {json.loads(each)["header"]["revision"] for each in replies}
    assert (revision > 10**12) is run.is_rusd
    return run.verify()


def restore_with_a_wal_directory(run: Runbook, is_native: bool) -> Outcome:
    (member,) = run.back_up_and_fail(1)
    shutil.rmtree(member.data_dir)
    member.flags = [f"--wal-dir={member.directory / 'wal'}"]
    run.restore(member, member.data_dir, *member.flags, is_native=is_native)
    member.start()
    return run.verify()


def restore_one_member_and_grow(run: Runbook) -> Outcome:
    restore(run, 1)
    run.add().start()
    return run.verify()


def restore_from_the_database_file(run: Runbook) -> Outcome:
    (member,) = run.bootstrap(1)
    member.stop()
    if not (database := member.data_dir / "member" / "snap" / "db").exists():
        return Outcome.IMPOSSIBLE
    database.rename(run.snapshot)
    shutil.rmtree(member.data_dir)
    run.restore(member, member.data_dir, "--skip-hash-check")
    member.start()
    return run.verify()


def force_new_cluster(run: Runbook) -> Outcome:
    survivor, second, _ = run.bootstrap(3)
    run.write()  # etcd keeps only the entries that its WAL marks as committed
    run.cluster.close()
    run.cluster.members[:] = [survivor]
    survivor.flags = ["--force-new-cluster"]
    survivor.start()
    shutil.rmtree(second.data_dir)
    run.add(member=second).start()
    return run.verify()


@dataclass(frozen=True, slots=True)
class Procedure:
    steps: Callable[[Runbook], Outcome]
    etcd: Outcome = Outcome.SERVES
    rusd: Outcome = Outcome.SERVES
    difference: str = ""
    """The topic in the list of differences."""


_BUMP: Final = ("--bump-revision=1000", "--mark-compacted", "--initial-cluster-token=restored")
_RESTORES: Final[dict[str, Callable[..., Outcome]]] = {
    "restore with a revision bump and a new token": partial(restore, size=3, flags=_BUMP),
    "restore after deleting only the member directory": partial(restore, size=1, deleted="member"),
    "restore elsewhere and move the member directory": restore_member_directory,
    "restore with a WAL directory": restore_with_a_wal_directory,
}
PROCEDURES: Final = {
    "bootstrap": Procedure(bootstrap),
    "bootstrap, one member is existing": Procedure(bootstrap_with_an_existing_member),
    "bootstrap, one member is missing": Procedure(
        bootstrap_with_a_quorum,
        rusd=Outcome.WAITS,
        difference="bootstrap of a new or restored cluster",
    ),
    "bootstrap, late member without a quorum": Procedure(
        start_initial_member_late_without_a_quorum,
        rusd=Outcome.WAITS,
        difference="first start of a voter after the others have lost their quorum",
    ),
    "bootstrap at a reused address": Procedure(
        bootstrap_at_a_dead_members_address,
        rusd=Outcome.WAITS,
        difference="a new single-member cluster at a peer URL that a running cluster lists",
    ),
    "add a second member": Procedure(partial(add_member, size=1)),
    # Neither server resolves "localhost" in lower case.
    "add a member by host name": Procedure(partial(add_member, host="LOCALHOST")),
    "add a learner and a voter, and promote": Procedure(add_learner_and_voter),
    "add a member that the quorum needs": Procedure(
        add_member_that_the_quorum_needs,
        rusd=Outcome.WAITS,
        difference="first start of a voter after the others have lost their quorum",
    ),
    "remove the leader": Procedure(remove_leader),
    "replace a machine": Procedure(partial(replace_member, is_same_machine=False)),
    "replace a member at its address": Procedure(partial(replace_member, is_same_machine=True)),
    "restart with an empty disk": Procedure(
        restart_with_an_empty_disk,
        etcd=Outcome.EXITS,
        difference="a member with an empty or outdated disk",
    ),
    "change peer and client URLs": Procedure(change_urls),
    **{
        f"{name}, {'own tool' if is_native else 'etcdutl'}": Procedure(
            partial(steps, is_native=is_native)
        )
        for name, steps in _RESTORES.items()
        for is_native in (False, True)
    },
    "restore one member and grow": Procedure(restore_one_member_and_grow),
    "restore from the database file": Procedure(
        restore_from_the_database_file,
        rusd=Outcome.IMPOSSIBLE,
        difference="restore from a copy of `member/snap/db`",
    ),
    "force a new cluster and grow": Procedure(force_new_cluster),
}


@pytest.mark.soak_except(
    "bootstrap-rusd",
    "add a second member-rusd",
    "add a learner and a voter, and promote-rusd",
    "remove the leader-rusd",
    "replace a machine-rusd",
    "restart with an empty disk-rusd",
    "restore elsewhere and move the member directory, etcdutl-rusd",
)
@pytest.mark.parametrize(
    ("name", "program"),
    [
        (name, program)
        for name in PROCEDURES
        for program in ("etcd", "rusd")
        if program == "rusd" or not name.endswith("own tool")
    ],
)
def test_procedure_has_its_documented_outcome(
    name: str, program: str, etcd37_command: Sequence[str], tmp_path: Path
) -> None:
    command = rusd_command() if program == "rusd" else etcd37_command
    run = Runbook(command, Path(etcd37_command[0]).parent, tmp_path)
    procedure = PROCEDURES[name]
    with closing(run.cluster):
        assert procedure.steps(run) is (procedure.rusd if run.is_rusd else procedure.etcd)


@pytest.mark.quick
def test_every_difference_is_documented() -> None:
    page = (Path(__file__).parents[2] / "docs/migration/etcd-differences.md").read_text()
    for name, procedure in PROCEDURES.items():
        assert (procedure.etcd is not procedure.rusd) == (f"| {procedure.difference} |" in page), (
            name
        )
