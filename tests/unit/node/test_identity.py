"""Tests of the identity and the membership with which a new member starts."""

from rusd.config import load
from rusd.node.identity import MemberIdentity, bootstrap_identity, initial_membership
from rusd.pb.rpc_pb2 import Member
from rusd.raft.message import ConfState
from rusd.statemachine.ids import cluster_id, member_id


def test_initial_members_are_all_voters_but_a_joining_member_knows_no_configuration() -> None:
    urls = {name: f"http://{name}:2380" for name in "ab"}
    cluster = ",".join(f"{name}={url}" for name, url in urls.items())
    flags = ["--name=b", f"--initial-cluster={cluster}", "--initial-cluster-token=t"]
    other, local = (
        Member(ID=member_id([url], "t"), name=name, peerURLs=[url]) for name, url in urls.items()
    )
    identity = bootstrap_identity(load(flags, {}))
    assert identity == MemberIdentity(cluster_id([other.ID, local.ID]), local, (other,))
    assert initial_membership(identity).conf_state == ConfState(tuple(sorted((other.ID, local.ID))))
    assert initial_membership(identity._replace(is_joining=True)).conf_state == ConfState()
