"""The rows and the usage that requests for prefix quotas leave."""

from typing import Any

import pytest

from rusd.mvcc.execution.prefix_quota_requests import (
    count_keys,
    delete_quota,
    preview_quota,
    set_quota,
)
from rusd.mvcc.store.errors import InvalidPrefixQuotaError, PrefixQuotaNotFoundError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest
from rusd.runtime import replicated_rules as rules
from rusd.runtime.steps import run_to_completion
from tests.support.limits import limits_with_rules
from tests.support.mvcc.numbered_keys import put_numbered


def test_quota_is_stored_counted_in_parts_and_deleted(keyspace: Keyspace) -> None:
    def state() -> tuple[dict[Any, Any], list[int]]:
        keyspace.write()
        rows = {name: keyspace.backend.state.get(name + b"/k") for name in (b"quota", b"uncounted")}
        counts = [each.key_counts[b"k"] for each in keyspace.quotas.accounts.values()]
        return {name: row for name, row in rows.items() if row is not None}, counts

    keyspace.limits = limits_with_rules(quota_keys_per_count=2)
    put_numbered(keyspace, 3)
    row = PrefixQuota(prefix=b"k", max_keys=9).SerializeToString()
    with_unknown_field = row + b"\x78\x01"
    preview = run_to_completion(preview_quota(keyspace, PrefixQuota.FromString(row)))
    assert (preview.key_counts, state()) == ({b"k": 3}, ({}, []))
    for is_counted in False, True:
        assert set_quota(keyspace, PrefixQuota.FromString(with_unknown_field)) == (2, b"")
        assert state() == ({b"quota": row, b"uncounted": b"k0002"}, [2])
        for _ in range(2 * is_counted):
            assert count_keys(keyspace, b"") == (2, b"")
            assert state() == ({b"quota": row}, [3])
        assert delete_quota(keyspace, QuotaDeleteRequest(prefix=b"k")) == (2, b"")
        assert state() == ({}, [])
    with pytest.raises(PrefixQuotaNotFoundError):
        delete_quota(keyspace, QuotaDeleteRequest(prefix=b"k"))


def test_quota_needs_a_limit_a_short_prefix_and_a_free_slot(keyspace: Keyspace) -> None:
    longest = b"k" * rules.MAX_QUOTA_PREFIX_BYTES
    for invalid in PrefixQuota(prefix=b"k"), PrefixQuota(prefix=longest + b"k", max_keys=1):
        with pytest.raises(InvalidPrefixQuotaError):
            set_quota(keyspace, invalid)
    for number in range(rules.MAX_QUOTAS - 1):
        set_quota(keyspace, PrefixQuota(prefix=b"%d" % number, max_keys=0))
    for max_bytes in 0, 1:
        set_quota(keyspace, PrefixQuota(prefix=longest, max_bytes=max_bytes))
    with pytest.raises(InvalidPrefixQuotaError):
        set_quota(keyspace, PrefixQuota(prefix=b"k", max_keys=1))
