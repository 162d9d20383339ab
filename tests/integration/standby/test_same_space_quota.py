"""What fits in etcd's quota fits in rusd's, whether it is written, restored or migrated."""

import os

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.members import Member, rusd_command
from tests.support.standby.harness import Lab, call, call_many, promote, put, restore, save_snapshot

_DATA_BYTES = 3 << 20
_PUTS_PER_TXN = 100
_KUBERNETES_PREFIX = b"/registry/apiextensions.k8s.io/customresourcedefinitions/kube-system/"
_FIRST_LEASE = 0x694D_7F00_0000_0000


def load(
    member: Member,
    value_bytes: int,
    prefix: bytes = b"k/",
    versions: int = 1,
    has_leases: bool = False,
) -> int:
    """Writes incompressible values, defragments, and returns the database size."""
    count = _DATA_BYTES // (len(prefix) + value_bytes + 100) // versions
    keys = [prefix + os.urandom(8).hex().encode() for _ in range(count)]
    leases = [_FIRST_LEASE + number if has_leases else 0 for number in range(count)]
    if has_leases:
        call_many(member, [rpc.LeaseGrantRequest(ID=lease, TTL=3600) for lease in leases])
    puts = [
        rpc.RequestOp(request_put={"key": key, "value": os.urandom(value_bytes), "lease": lease})
        for _ in range(versions)
        for key, lease in zip(keys, leases, strict=True)
    ]
    starts = range(0, len(puts), _PUTS_PER_TXN)
    call_many(member, [rpc.TxnRequest(success=puts[at : at + _PUTS_PER_TXN]) for at in starts])
    call(member, rpc.DefragmentRequest())
    return size_of(member)


def size_of(member: Member) -> int:
    return int(call(member, rpc.StatusRequest()).dbSize)


@pytest.mark.soak_except("two values fill four pages")
@pytest.mark.parametrize(
    "shape",
    [
        pytest.param((100, _KUBERNETES_PREFIX, 3, False), id="long keys, overwritten"),
        pytest.param((8122, b"k/", 1, False), id="two values fill four pages"),
        pytest.param((1978, b"k/", 1, False), id="two values fill a page", marks=pytest.mark.soak),
        pytest.param((100, b"k/", 1, False), id="small values", marks=pytest.mark.soak),
        pytest.param((850, b"k/", 1, True), id="a lease for each key", marks=pytest.mark.soak),
    ],
)
def test_data_takes_no_more_quota_than_in_defragmented_etcd(
    lab: Lab, etcd: Member, shape: tuple[int, bytes, int, bool]
) -> None:
    etcd_bytes = load(etcd, *shape)
    assert etcd_bytes / 3 < load(lab.member(rusd_command()).start(), *shape) <= etcd_bytes
    snapshot = save_snapshot(etcd, lab.directory / "snapshot.db")
    restored = restore(lab.member(rusd_command()), snapshot, "--bump-revision=0")
    assert size_of(restored.start()) <= etcd_bytes


def test_standby_with_the_same_quota_is_seeded_without_an_alarm(lab: Lab, etcd: Member) -> None:
    quota_bytes = int(load(etcd, 850) / 0.85)
    standby = lab.standby(etcd, f"--quota-backend-bytes={quota_bytes}")
    promote(standby)
    put(standby, "after the promotion")
    assert "NOSPACE" not in standby.log
