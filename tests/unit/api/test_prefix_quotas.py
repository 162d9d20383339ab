"""The Quota service. `tests/unit/mvcc/store/test_prefix_quotas.py` tests the limits."""

import asyncio

import pytest

from rusd.pb.quota_pb2 import PrefixQuota, QuotaListRequest, QuotaStatus
from tests.support.inprocess_cluster import InProcessCluster


@pytest.mark.medium
async def test_quota_list_is_linearizable_unless_serializable(cluster: InProcessCluster) -> None:
    quota = PrefixQuota(prefix=b"unused/", max_keys=1)
    cluster[2].stall_apply()
    await cluster[1].request(quota)
    waiting = asyncio.create_task(cluster[2].request(QuotaListRequest()))
    await asyncio.sleep(0)
    assert not (await cluster[2].request(QuotaListRequest(serializable=True))).quotas
    cluster[2].resume_apply()
    assert (await waiting).quotas == [QuotaStatus(quota=quota, usage=[{"prefix": b"unused/"}])]
