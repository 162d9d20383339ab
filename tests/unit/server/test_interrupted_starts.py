"""A first start, a join, a rejoin and a quarantine survive a kill at every step.

A step is an fsync of the starting member, or a Raft message that it sends. The retry has either the
directory that the kill has left, or an empty one.
"""

import asyncio
from itertools import count, product
from pathlib import Path

import pytest
from greenlet import GreenletExit

from rusd.pb import rpc_pb2 as rpc
from rusd.runtime import syscalls
from tests.sim.test_member_keys import call, enable_auth
from tests.sim.testbed import DiskImage, Security, initial_cluster, join_flag, peer_url
from tests.support.scripted_peers import ScriptedTestbed


def start_cluster(bed, size):
    bed.start_cluster(size)
    bed.run_with_writes(1)


def first_start(bed):
    bed.add_cluster(1, False)
    return bed.members["m1"]


def initial_member(bed):
    bed.add_cluster(3, False)
    bed.start("m1")
    bed.start("m2")
    return bed.members["m3"]


def second_voter(bed):
    start_cluster(bed, 1)
    call(bed, "m1", rpc.MemberAddRequest(peerURLs=[peer_url("m2")]))
    return bed.add_machine("m2", initial_cluster(("m1", "m2")), "--initial-cluster-state=existing")


def third_voter(bed):
    start_cluster(bed, 2)
    call(bed, "m1", rpc.MemberAddRequest(peerURLs=[peer_url("m3")]))
    names = ("m1", "m2", "m3")
    return bed.add_machine("m3", initial_cluster(names), "--initial-cluster-state=existing")


def join(bed):
    start_cluster(bed, 1)
    return bed.add_machine("m2", join_flag("m1"))


def rejoin(bed):
    start_cluster(bed, 3)
    bed.load_disk("m3", DiskImage({}))
    return bed.members["m3"]


def quarantine(bed):
    start_cluster(bed, 3)
    old_copy = bed.save_disk("m3")
    bed.run_with_writes(2)
    bed.load_disk("m3", old_copy)
    return bed.members["m3"]


def quarantine_with_only_a_key(bed):
    bed.start_cluster(3)
    enable_auth(bed)
    old_copy = bed.save_disk("m3")
    bed.run_with_writes(2)
    bed.load_disk("m3", old_copy)
    return bed.members["m3"]


def kill_and_retry(scenario, security, step, *, is_emptied):
    """Returns False if the start has fewer steps."""
    bed = ScriptedTestbed()
    bed.security = security
    bed.network.certifies_rejoins = False
    with bed.running():
        victim = scenario(bed)
        has_old_data = victim.directory.exists()
        steps = count(1)
        send = bed.network.send

        def take_step():
            if victim.is_running and next(steps) == step:
                victim.kill()

        def sync(descriptor):
            if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(victim.directory):
                take_step()
                if not victim.is_running:
                    raise asyncio.CancelledError if victim.machine.is_loop_running else GreenletExit

        def send_or_die(sender, message):
            if sender.machine is victim.machine:
                take_step()
            if sender.machine.alive:
                send(sender, message)

        def has_served():
            return victim.is_serving and bed.counts["quarantines"] >= has_old_data

        with pytest.MonkeyPatch.context() as hooks:
            hooks.setattr(syscalls, "sync", sync)
            hooks.setattr(bed.network, "send", send_or_die)
            bed.start(victim.name)
            bed.wait_for(lambda: not victim.is_running or has_served(), "the kill")
        assert victim.failure is None
        if victim.is_running:
            return False
        bed.sleep(0.05)
        if is_emptied:
            if scenario is second_voter and all(
                each.clientURLs for each in bed.members["m1"].opened.storage.membership.voters
            ):
                return False  # it has started, so this would be the loss of one of two disks
            bed.load_disk(victim.name, DiskImage({}))
        bed.start(victim.name)
        assert bed.world.run_until(bed.is_healthy, 40), f"step {step}: {bed.describe()}"
        assert bed.accepts_write("m1" if scenario is join else victim.name, 10), f"step {step}"
        assert bed.counts["quarantines"] <= 2, f"step {step}"
        bed.checker.check_settled(list(bed.members.values()))
    return True


@pytest.mark.soak_except("initial_member-open-True-13", "third_voter-password-False-13")
@pytest.mark.interpreted
@pytest.mark.parametrize(
    "stride", [pytest.param(13, marks=pytest.mark.medium), pytest.param(1, marks=pytest.mark.soak)]
)
@pytest.mark.parametrize(
    ("scenario", "security", "is_emptied"),
    [
        *product([first_start, initial_member, second_voter], [Security.OPEN], [False, True]),
        *product(
            [second_voter, third_voter, join, rejoin, quarantine],
            [Security.PASSWORD],
            [False, True],
        ),
        (quarantine_with_only_a_key, Security.OPEN, False),
    ],
)
def test_start_is_retried_after_a_kill_at_any_step(scenario, security, is_emptied, stride):
    step = 1
    while kill_and_retry(scenario, security, step, is_emptied=is_emptied):
        step += stride
    assert step > 10
