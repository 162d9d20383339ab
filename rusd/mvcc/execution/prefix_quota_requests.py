"""Applies the log requests that set, delete and count prefix quotas."""

from rusd.mvcc.execution.txn import WriteResult
from rusd.mvcc.store.errors import InvalidPrefixQuotaError, PrefixQuotaNotFoundError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX, UNCOUNTED_ROW_PREFIX, PrefixQuotaAccount
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest
from rusd.runtime import replicated_rules as rules
from rusd.runtime.steps import Steps


def set_quota(keyspace: Keyspace, quota: PrefixQuota) -> WriteResult:
    """Adds or replaces a quota, and counts its first keys. Raises `InvalidPrefixQuotaError`."""
    quotas = keyspace.quotas
    if not (quota.HasField("max_bytes") or quota.HasField("max_keys")):
        raise InvalidPrefixQuotaError("set a limit on its bytes or its keys")
    if len(quota.prefix) > rules.MAX_QUOTA_PREFIX_BYTES:
        raise InvalidPrefixQuotaError(
            f"use a prefix of at most {rules.MAX_QUOTA_PREFIX_BYTES} bytes"
        )
    if quota.prefix not in quotas.accounts and len(quotas.accounts) >= rules.MAX_QUOTAS:
        raise InvalidPrefixQuotaError(
            f"there are {rules.MAX_QUOTAS} already; delete one, or use --each-child"
        )
    quota.DiscardUnknownFields()
    keyspace.set_state_row(QUOTA_ROW_PREFIX + quota.prefix, quota.SerializeToString())
    _count(keyspace, quotas.set(quota))
    return keyspace.revision, b""


def delete_quota(keyspace: Keyspace, request: QuotaDeleteRequest) -> WriteResult:
    """Removes a quota. Raises `PrefixQuotaNotFoundError`."""
    if request.prefix not in keyspace.quotas.accounts:
        raise PrefixQuotaNotFoundError
    keyspace.quotas.delete(request.prefix)
    keyspace.set_state_row(QUOTA_ROW_PREFIX + request.prefix, None)
    keyspace.set_state_row(UNCOUNTED_ROW_PREFIX + request.prefix, None)
    return keyspace.revision, b""


def count_keys(keyspace: Keyspace, _: bytes) -> WriteResult:
    """Counts more of the keys that existed when a quota was set, if any are left."""
    if (account := keyspace.quotas.next_uncounted()) is not None:
        _count(keyspace, account)
    return keyspace.revision, b""


def preview_quota(keyspace: Keyspace, quota: PrefixQuota) -> Steps[PrefixQuotaAccount]:
    """Counts the keys of a quota without setting it. It may miss writes between the steps."""
    account = PrefixQuotaAccount(quota, keyspace.quotas.prefixes)
    while account.uncounted_from is not None:
        keyspace.quotas.count_more(
            account, keyspace.state.keys, keyspace.limits.rules.quota_keys_per_count
        )
        yield None
    return account


def _count(keyspace: Keyspace, account: PrefixQuotaAccount) -> None:
    keyspace.quotas.count_more(
        account, keyspace.state.keys, keyspace.limits.rules.quota_keys_per_count
    )
    keyspace.set_state_row(UNCOUNTED_ROW_PREFIX + account.prefix, account.uncounted_from)
