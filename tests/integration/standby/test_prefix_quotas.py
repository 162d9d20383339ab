"""A standby's prefix quotas, copied or its own, apply only after its promotion."""

from rusd.pb import standby_pb2 as pb
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest, QuotaListRequest
from rusd.pb.rpc_pb2 import PutRequest
from tests.support.members import Member, rusd_command, wait_for
from tests.support.standby.harness import FORWARD, Lab, call, promote, put, refusal, wait_phase


def test_standby_copies_writes_beyond_its_own_quota(lab: Lab) -> None:
    source = lab.member(rusd_command()).start()
    call(source, PrefixQuota(prefix=b"a/", max_keys=3))
    put(source, "a/seeded")
    standby = lab.standby(source, FORWARD)
    wait_phase(standby, pb.FOLLOWING)
    call(standby, PrefixQuota(prefix=b"a/", max_keys=1))
    put(source, "a/copied")
    put(standby, "a/forwarded")
    assert "limited to 3 keys" in refusal(standby, PutRequest(key=b"a/4"))
    promote(standby)
    (usage,) = call(standby, QuotaListRequest()).quotas[0].usage
    assert (usage.keys, usage.size) == (3, 30)
    assert "limited to 1 keys" in refusal(standby, PutRequest(key=b"a/4"))


def _limits(member: Member) -> dict[bytes, int]:
    quotas = call(member, QuotaListRequest(serializable=True)).quotas
    return {each.quota.prefix: each.quota.max_keys for each in quotas}


def test_quotas_follow_the_primary_through_planned_and_forced_promotions(lab: Lab) -> None:
    first = lab.member(rusd_command()).start()
    for prefix in (b"a/", b"b/", b"c/"):
        call(first, PrefixQuota(prefix=prefix, max_keys=1))
    put(first, "a/1")
    second = lab.standby(first)
    assert _limits(second) == {b"a/": 1, b"b/": 1, b"c/": 1}
    call(second, PrefixQuota(prefix=b"c/", max_keys=7))
    call(first, PrefixQuota(prefix=b"b/", max_keys=2))
    call(first, QuotaDeleteRequest(prefix=b"c/"))
    promote(second)
    assert _limits(second) == {b"a/": 1, b"b/": 2, b"c/": 7}
    assert "limited to 1 keys" in refusal(second, PutRequest(key=b"a/2"))

    call(second, QuotaDeleteRequest(prefix=b"b/"))
    wait_for(lambda: _limits(first) == {b"a/": 1, b"c/": 7}, 60, "the former source's copy")
    second.kill()
    call(first, pb.PromoteRequest(force=True))
    assert "limited to 1 keys" in refusal(first, PutRequest(key=b"a/2"))
