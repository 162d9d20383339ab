"""A three-member cluster under load keeps its guarantees through process, disk and network faults.

The simulator covers most faults in thousands of orderings. Here, one of each kind is injected into
real processes, disks and networks. `python -m tests.cluster.chaos` injects such faults at random,
for any duration.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.cluster.calls import turn_auth_on
from tests.cluster.checked_run import Run
from tests.cluster.child import ChildError
from tests.cluster.faults import SERVED_SECONDS, WRITES, Faults
from tests.cluster.machines import Machines
from tests.members import Member
from tests.methods import UNARY, WATCH

pytestmark = pytest.mark.timeout(300)

StartMachines = Callable[..., Machines]


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """The seed of the test's random choices. It is printed so that a failure can be reproduced."""
    given: list[int] | None = request.config.getoption("--seed")
    seed = given[0] if given else random.SystemRandom().randrange(10**6)
    print(f"--seed {seed}")
    return seed


@pytest.fixture
def start_machines(
    subject_command: Sequence[str], tmp_path: Path, seed: int
) -> Iterator[StartMachines]:
    """Starts three members on simulated machines that are removed after the test."""
    with ExitStack() as ending:

        def start(network: bool = False, disks: bool = False, tls: bool = False) -> Machines:
            try:
                machines = Machines(subject_command, tmp_path, seed, network, disks, True, tls)
            except ChildError as error:
                pytest.skip(str(error))
            ending.callback(machines.close)
            machines.cluster.start()
            return machines

        yield start


def test_members_that_are_killed_or_stand_still_or_lose_their_disk_lose_nothing(
    start_machines: StartMachines, seed: int
) -> None:
    """All connections use mutual TLS, and client certificates identify users.

    A member that rejoins without data receives the users and roles in a snapshot.
    """
    machines = start_machines(tls=True)
    cluster = machines.cluster
    turn_auth_on(cluster.members[0])
    with closing(Run(cluster, seed)) as run:
        faults = Faults(run, machines)
        faults.kill_all()
        faults.pause_the_leader()
        faults.wipe_a_member()
        run.settle()
    assert any("installed a snapshot" in member.log for member in cluster.members)
    for member in cluster.members:
        assert _refused(member, "client") == "etcdserver: user name is empty"
        assert _refused(member, "peer") == "etcdserver: permission denied"


def _refused(member: Member, certificate: str) -> str:
    """Returns the error message for a read with a valid certificate other than root's."""
    assert member.certificates is not None
    credentials = member.certificates.credentials(certificate)
    request = rpc.RangeRequest(key=b"k", serializable=True)
    with (
        grpc.secure_channel(member.endpoint, credentials) as channel,
        pytest.raises(grpc.RpcError) as refused,
    ):
        UNARY[rpc.RangeRequest].on(channel)(request, timeout=10)
    return str(refused.value.details())


def test_power_losses_full_disks_and_failed_syncs_lose_nothing(
    start_machines: StartMachines, seed: int
) -> None:
    """Synced writes survive; unsynced ones may be lost or torn."""
    machines = start_machines(disks=True)
    with closing(Run(machines.cluster, seed)) as run:
        faults = Faults(run, machines)
        faults.power_fails_everywhere()
        faults.fill_the_leaders_disk()
        faults.fail_a_sync()
        run.settle()


def test_a_leader_that_is_cut_off_loses_nothing_and_says_that_it_leads_nobody(
    start_machines: StartMachines, seed: int
) -> None:
    """Streams that require a leader fail, while a new leader serves the load."""
    machines = start_machines(network=True)
    cluster, network = machines.cluster, machines.network
    assert network is not None
    leader = cluster.leader()
    with closing(Run(cluster, seed)) as run, leader.channel() as channel:
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k"))
        watch = WATCH.on(channel)(iter([create]), metadata=[("hasleader", "true")])
        assert next(watch).created
        network.cut_off(machines.hosts[leader], machines.others(leader))
        with pytest.raises(grpc.RpcError, match="etcdserver: no leader"):
            list(watch)
        run.workload.await_writes(WRITES, SERVED_SECONDS)
        network.heal()
        run.settle()
