"""With authentication on, an impostor changes nothing, and members keep healing and returning."""

from collections.abc import Iterator

import pytest
from google.protobuf.message import Message

from rusd.auth.cpace import CpaceParty
from rusd.membership.credentials import admin_hash, salt_of
from rusd.pb import membership_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.peers.errors import HandshakeRejectedError, PeerCallError
from rusd.peers.handshake import RejectReason, encode_position
from rusd.peers.protocol import PeerMethod
from rusd.raft.history import Relation
from rusd.statemachine.ids import LearnerOrigin, generate_learner_id
from rusd.wire.grpc import Status
from tests.sim.safety import serves
from tests.sim.testbed import (
    DiskImage,
    Security,
    SnapshotImage,
    initial_cluster,
    join_flag,
    peer_url,
)
from tests.support.methods import UNARY_METHODS
from tests.support.scripted_peers import ScriptedTestbed


@pytest.fixture
def bed() -> Iterator[ScriptedTestbed]:
    bed = ScriptedTestbed()
    bed.network.certifies_rejoins = False
    with bed.running():
        yield bed


def call(bed: ScriptedTestbed, name: str, request: Message) -> None:
    responses: list[bytes | Status] = []
    path = UNARY_METHODS[type(request)].path
    bed.members[name].call(path, request.SerializeToString(), responses.append)
    assert isinstance(bed.wait_for(lambda: responses, path)[0], bytes), responses


def enable_auth(bed: ScriptedTestbed) -> None:
    call(bed, "m1", rpc.AuthUserAddRequest(name="root", options={"no_password": True}))
    call(bed, "m1", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    call(bed, "m1", rpc.AuthEnableRequest())
    bed.run_with_writes(4)


def start_protected(bed: ScriptedTestbed, size: int = 3) -> None:
    bed.start_cluster(size)
    enable_auth(bed)


def member_id(bed: ScriptedTestbed, name: str) -> int:
    return bed.members[name].opened.consensus.replica.id


def heal(bed: ScriptedTestbed) -> None:
    for name in bed.members:
        bed.start(name)
    bed.wait_for(bed.is_healthy, "all members serve", 60)


def without(image: DiskImage, prefix: str) -> DiskImage:
    files = {path: data for path, data in image.files.items() if not path.startswith(prefix)}
    assert files != image.files
    return DiskImage(files, image.committed)


def test_empty_process_without_credentials_waits_and_names_the_commands(
    bed: ScriptedTestbed,
) -> None:
    start_protected(bed)
    lost = member_id(bed, "m3")
    bed.load_disk("m3", DiskImage({}))
    bed.start("m3")
    bed.run_with_writes(10)
    advice = str(bed.members["m3"].startup_wait)
    assert f"`rusd ctl member remove {lost:x}`" in advice
    assert f"`rusd ctl member add --peer-urls={peer_url('m3')} m3`" in advice
    assert lost in bed.members["m1"].opened.storage.membership.members

    bed.crash("m3")
    call(bed, "m1", rpc.MemberRemoveRequest(ID=lost))
    call(bed, "m1", rpc.MemberAddRequest(peerURLs=[peer_url("m3")]))
    heal(bed)


def test_empty_process_with_a_certificate_rejoins(bed: ScriptedTestbed) -> None:
    start_protected(bed)
    bed.network.certifies_rejoins = True
    bed.load_disk("m3", DiskImage({}))
    heal(bed)


def test_member_that_has_lost_its_wal_rejoins_with_its_key(bed: ScriptedTestbed) -> None:
    start_protected(bed)
    lost = member_id(bed, "m3")
    bed.load_disk("m3", without(bed.save_disk("m3"), "member/wal/"))
    heal(bed)
    assert lost not in bed.members["m1"].opened.storage.membership.keys


@pytest.mark.parametrize("is_protected", [True, False])
def test_copy_of_the_data_without_the_key_is_a_member_only_without_auth(
    bed: ScriptedTestbed, is_protected: bool
) -> None:
    bed.start_cluster(3)
    if is_protected:
        enable_auth(bed)
    bed.load_disk("m3", without(bed.save_disk("m3"), "member/KEY"))
    bed.sleep(1)
    bed.start("m3")
    assert bed.run_with_writes(8, bed.is_healthy) != is_protected
    if not is_protected:
        enable_auth(bed)
        assert bed.accepts_write("m3"), "its new key was recorded"


def test_sole_member_that_has_lost_its_key_can_be_joined(bed: ScriptedTestbed) -> None:
    start_protected(bed)
    for name in ("m2", "m3"):
        bed.crash(name)
        bed.retired.append(bed.members.pop(name))
    bed.load_disk("m1", without(bed.save_disk("m1"), "member/KEY"))
    bed.members["m1"].flags.append("--force-new-cluster")
    heal(bed)
    bed.join("m4")


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("has_credentials", [True, False])
def test_member_that_has_lost_only_its_key_rejoins_with_credentials(
    bed: ScriptedTestbed, has_credentials: bool
) -> None:
    start_protected(bed)
    bed.network.certifies_rejoins = has_credentials
    bed.load_disk("m3", without(bed.save_disk("m3"), "member/KEY"))
    bed.start("m3")
    assert bed.run_with_writes(30, bed.is_healthy) == has_credentials
    assert bed.counts["quarantines"] == has_credentials
    if not has_credentials:
        assert "has lost its key" in str(bed.members["m3"].startup_wait)


def test_learner_of_a_sole_voter_rejoins_after_losing_its_disk_before_its_first_snapshot(
    bed: ScriptedTestbed,
) -> None:
    start_protected(bed, 1)
    bed.network.certifies_rejoins = True
    leader = bed.members["m1"].opened
    leader.consensus.snapshot_vetoes.append(lambda: True)
    call(bed, "m1", rpc.MemberAddRequest(peerURLs=[peer_url("m2")], isLearner=True))
    flags = initial_cluster(["m1", "m2"]), "--initial-cluster-state=existing"
    learner = bed.add_machine("m2", *flags)
    bed.start("m2")
    bed.wait_for(lambda: leader.consensus.keys.proven, "m2 has proved its key")
    bed.sleep(1)
    assert len(leader.storage.membership.keys) < 2, "a retry would have another key"
    bed.load_disk("m2", DiskImage({}))
    leader.consensus.snapshot_vetoes.pop()
    bed.start("m2")
    bed.wait_for(lambda: learner.is_serving, "m2 serves", 60)


def test_key_of_a_learner_is_recorded_once_it_has_started(bed: ScriptedTestbed) -> None:
    start_protected(bed, 1)
    membership = bed.members["m1"].opened.storage.membership
    call(bed, "m1", rpc.MemberAddRequest(peerURLs=[peer_url("m2")], isLearner=True))
    bed.add_machine("m2", initial_cluster(["m1", "m2"]), "--initial-cluster-state=existing")
    bed.start("m2")
    bed.wait_for(lambda: len(membership.keys) == 2, "the learner's key is recorded")


def test_member_that_was_down_during_auth_enable_returns(bed: ScriptedTestbed) -> None:
    bed.start_cluster(3)
    bed.crash("m3")
    bed.sleep(4)
    enable_auth(bed)
    heal(bed)


def test_member_returns_after_all_that_it_knows_were_replaced(bed: ScriptedTestbed) -> None:
    start_protected(bed)
    bed.crash("m3")
    bed.sleep(4)
    for old, new, via in (("m1", "m4", "m2"), ("m2", "m5", "m4"), ("m4", "m6", "m5")):
        call(bed, via, rpc.MemberAddRequest(peerURLs=[peer_url(new)], isLearner=True))
        flags = initial_cluster([via, new]), "--initial-cluster-state=existing"
        added = bed.add_machine(new, *flags, "--strict-reconfig-check=false")
        bed.start(new)
        bed.wait_for(lambda: added.is_serving, f"{new} has joined")  # noqa: B023
        bed.sleep(1)
        call(bed, via, rpc.MemberPromoteRequest(ID=member_id(bed, new)))
        call(bed, via, rpc.MemberRemoveRequest(ID=member_id(bed, old)))
        bed.sleep(1)
        bed.crash(old)
        bed.retired.append(bed.members.pop(old))
        bed.sleep(4)
    heal(bed)


@pytest.mark.parametrize("flags", [(), ("--read-replica",)])
def test_joining_member_is_reserved_for_its_key(
    bed: ScriptedTestbed, flags: tuple[str, ...]
) -> None:
    start_protected(bed, 1)
    bed.network.undialable_urls.add(peer_url("m2"))
    joining = bed.add_machine("m2", join_flag("m1"), *flags)
    bed.start("m2")
    member = bed.wait_for(lambda: joining.member, "m2 opens")
    assert member.consensus.keys.is_required, "it takes its first snapshot only from a member"
    bed.wait_for(lambda: joining.is_serving, "m2 serves")


def test_restored_members_start_without_keys(bed: ScriptedTestbed) -> None:
    start_protected(bed)
    snapshot = bed.snapshot("m1")
    for name in bed.members:
        bed.load_disk(name, bed.restored_disk(name, snapshot))
    heal(bed)
    bed.sleep(1)
    assert bed.members["m1"].opened.consensus.keys.is_required
    assert len(bed.members["m1"].opened.storage.membership.keys) == 3


@pytest.mark.parametrize("winner", ["m1", "m3"])
def test_conflict_with_a_forced_cluster_is_resolved_with_keys(
    bed: ScriptedTestbed, winner: str
) -> None:
    start_protected(bed)
    bed.crash("m3")
    bed.run_with_writes(4)
    bed.members["m3"].flags.append("--force-new-cluster")
    bed.start("m3")
    bed.wait_for(lambda: bed.logged("has stopped serving because its history"), "m3 yields")
    assert bed.resolve(winner) == ""
    heal(bed)


def restore_alone(bed: ScriptedTestbed, snapshot: SnapshotImage) -> None:
    """During an outage of all members, restores m1 as a cluster of one. Then the others return."""
    for name in bed.members:
        bed.crash(name)
    bed.load_disk("m1", bed.restored_disk("m1", snapshot, is_alone=True))
    bed.members["m1"].flags.append(initial_cluster(["m1"]))
    bed.start("m1")
    assert bed.run_with_writes(10, lambda: serves(bed.members["m1"]))
    bed.start("m2")
    bed.start("m3")


def change_root_password(bed: ScriptedTestbed, password: str) -> None:
    call(bed, "m1", rpc.AuthUserChangePasswordRequest(name="root", password=password))
    bed.sleep(1)


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("is_changed", [False, True])
def test_restored_member_yields_to_the_quorum_with_a_password_alone(
    bed: ScriptedTestbed, is_changed: bool
) -> None:
    bed.security = Security.PASSWORD
    bed.start_cluster(3)
    snapshot = bed.snapshot("m1")
    if is_changed:
        change_root_password(bed, "second")
        for member in bed.members.values():
            member.flags.append(bed.password_flag("second"))
    restore_alone(bed, snapshot)
    bed.run_with_writes(8)
    assert [serves(each) for each in bed.members.values()] == [False, True, True]
    assert bed.resolve("m2") == ""
    heal(bed)


def test_restored_member_yields_to_the_quorum_whose_keys_its_snapshot_has(
    bed: ScriptedTestbed,
) -> None:
    start_protected(bed)
    snapshot = bed.snapshot("m1")
    former = {member_id(bed, name) for name in ("m2", "m3")}
    restore_alone(bed, snapshot)
    bed.run_with_writes(8)
    assert [serves(each) for each in bed.members.values()] == [False, True, True]
    assert former <= set(bed.members["m1"].opened.consensus.keys.trusted.removed)


def test_restored_member_without_credentials_stops_and_then_waits_for_them(
    bed: ScriptedTestbed,
) -> None:
    for member in bed.start_cluster(3):
        member.enables_auth = True
        bed.crash(member.name)
    heal(bed)
    restore_alone(bed, bed.snapshot("m1"))
    bed.run_with_writes(8)
    assert [serves(each) for each in bed.members.values()] == [False, True, True]
    assert bed.resolve("m2") == ""
    bed.run_with_writes(8)
    assert "--root-password-file" in str(bed.members["m1"].startup_wait)
    assert not bed.counts["quarantines"]


@pytest.mark.parametrize("is_current", [True, False])
def test_only_the_current_root_password_lets_another_cluster_stop_a_member(
    bed: ScriptedTestbed, is_current: bool
) -> None:
    bed.security = Security.PASSWORD
    bed.start_cluster(3)
    for name in bed.members:
        bed.crash(name)
    bed.load_disk("m1", DiskImage({}))
    bed.members["m1"].flags.append(initial_cluster(["m1"]))
    bed.start("m1")
    bed.wait_for(lambda: serves(bed.members["m1"]), "m1 bootstraps another cluster")
    if not is_current:
        change_root_password(bed, "second")
    bed.start("m2")
    bed.start("m3")
    bed.run_with_writes(10)
    assert serves(bed.members["m1"]) != is_current
    assert bed.logged("m1 error "), "it reports the conflict in both cases"


def test_password_proof_cannot_be_relayed_and_guesses_take_turns(bed: ScriptedTestbed) -> None:
    bed.security = Security.PASSWORD
    (process,) = bed.start_cluster(1)
    stored = admin_hash(process.opened.storage.auth_store)
    own_key = process.opened.consensus.keys.own_key.public_key
    started = bed.world.now
    for key in (own_key, bytes(32), own_key):
        party = CpaceParty(stored, key, b"session", bytes(range(32)))
        challenge = pb.PasswordChallenge(
            salt=salt_of(stored), session=b"session", share=party.share
        )
        body = bed.call(peer_url("m1"), PeerMethod.PASSWORD, challenge.SerializeToString())
        assert any(map(party.verify, pb.PasswordProofs.FromString(body).proofs)) == (key == own_key)
    assert bed.world.now - started >= 1
    for invalid in (b"\xff", pb.PasswordChallenge(salt=salt_of(stored)).SerializeToString()):
        with pytest.raises(PeerCallError, match="not a valid"):
            bed.call(peer_url("m1"), PeerMethod.PASSWORD, invalid)


@pytest.mark.parametrize("has_password", [True, False])
def test_certificate_that_clients_can_have_does_not_replace_a_key(
    bed: ScriptedTestbed, has_password: bool
) -> None:
    bed.security = Security.PASSWORD
    bed.add_cluster(3, False, "--peer-trusted-ca-file=shared.crt")
    bed.network.certifies_rejoins = True
    for member in bed.members.values():
        member.uses_peer_tls = True
        member.flags.remove("--peer-cert-allowed-cn=member")
    heal(bed)
    bed.sleep(1)
    bed.load_disk("m3", DiskImage({}))
    if not has_password:
        bed.members["m3"].flags.remove(bed.password_flag("root-secret"))
    bed.start("m3")
    assert bed.run_with_writes(10, bed.is_healthy) == has_password
    assert (bed.members["m3"].member is not None) == has_password


def claims(bed: ScriptedTestbed, name: str) -> Iterator[pb.ProcessState]:
    """Yields the states that make m1 stop or give up its data, if a member reports them."""
    member = bed.members["m1"].opened
    rows = list(member.storage.membership.members.values())
    own = pb.Superseded(
        peer_urls=[peer_url("m1")],
        member_id=member_id(bed, "m1"),
        position=encode_position(member.consensus.raw_node.commit_position()),
    )
    successor = rpc.Member(
        ID=generate_learner_id(own.peer_urls, LearnerOrigin.REPLACES, 1), peerURLs=own.peer_urls
    )
    for fields in (
        {"relation": Relation.CONFLICTS, "members": rows},
        {"superseded": [own], "members": rows},
        {"members": [successor]},
    ):
        bed.script_peer(name, has_leader=True, **fields)
        state = bed.network.responses[peer_url(name), PeerMethod.PROBE]
        assert isinstance(state, pb.ProcessState)
        yield state


@pytest.mark.soak_except("False-2")
@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize("is_protected", [True, False])
def test_false_probe_responses_stop_a_member_only_without_auth(
    bed: ScriptedTestbed, number: int, is_protected: bool
) -> None:
    bed.start_cluster(3)
    if is_protected:
        enable_auth(bed)
    member = bed.members["m1"].opened
    for name in ("m2", "m3"):
        bed.crash(name)
        state = list(claims(bed, name))[number]
        bed.network.responses[peer_url(name), PeerMethod.PROBE] = state
    bed.sleep(15)
    is_running = bed.members["m1"].member is member and not member.consensus.replica.divergence
    assert is_running == is_protected
    if is_protected:
        bed.network.responses.clear()
        heal(bed)


def test_unverified_rival_is_reported_but_does_not_choose_the_revision(
    bed: ScriptedTestbed,
) -> None:
    start_protected(bed)
    bed.crash("m3")
    bed.script_peer("m3", relation=Relation.CONFLICTS, revision=1 << 62, last_write_time=1 << 62)
    bed.run_with_writes(5)
    member = bed.members["m1"].opened
    (finding,) = member.jobs.history_monitor.findings()
    assert "CONFLICTS, unverified" in finding.message
    assert bed.resolve("m1") == ""
    bed.sleep(2)
    assert 1 << 30 < member.storage.keyspace.revision < 1 << 53


@pytest.mark.soak_except("False")
@pytest.mark.parametrize("is_rejection", [True, False])
def test_impostor_neither_takes_nor_ends_a_corrupt_member(
    bed: ScriptedTestbed, is_rejection: bool
) -> None:
    start_protected(bed)
    slot = rpc.Member(ID=7, peerURLs=[peer_url("m1")])
    granted = pb.RejoinResponse(code=pb.GRANTED, members=rpc.MemberListResponse(members=[slot]))
    for name in ("m2", "m3"):
        bed.script_peer(name, has_leader=True, is_verified=True)
        bed.network.responses[peer_url(name), PeerMethod.REJOIN] = granted
        if is_rejection:
            rejection = HandshakeRejectedError(RejectReason.PROTOCOL, "a later rusd is needed")
            bed.network.responses[peer_url(name), PeerMethod.PROBE] = rejection
    bed.load_disk("m1", without(bed.save_disk("m1"), "member/wal/"))
    bed.start("m1")
    bed.sleep(10)
    assert bed.members["m1"].is_running
    assert not bed.counts["quarantines"]

    for name in ("m2", "m3"):
        del bed.network.responses[peer_url(name), PeerMethod.PROBE]
    bed.sleep(10)
    assert not bed.counts["quarantines"], "the grant is not signed"
    bed.network.responses.clear()
    heal(bed)
