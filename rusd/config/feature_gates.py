"""Parses `--feature-gates`, which turns etcd's experimental features on and off."""

from typing import Final

from rusd.config.go_literals import parse_bool

INITIAL_CORRUPT_CHECK: Final = "InitialCorruptCheck"
COMPACT_HASH_CHECK: Final = "CompactHashCheck"
SET_MEMBER_LOCAL_ADDR: Final = "SetMemberLocalAddr"

IMPLEMENTED_GATES: Final = frozenset(
    (INITIAL_CORRUPT_CHECK, COMPACT_HASH_CHECK, SET_MEMBER_LOCAL_ADDR)
)
"""The feature gates that rusd implements. The other known ones are accepted and ignored."""

_WILDCARD_GATES: Final = ("AllAlpha", "AllBeta")
_KNOWN_GATES: Final = IMPLEMENTED_GATES | {
    *_WILDCARD_GATES,
    "DistributedTracing",
    "FastLeaseKeepAlive",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
}


def parse_feature_gates(text: str) -> frozenset[str]:
    """Returns the enabled gates of a value such as `Name=true,Other=false`.

    The last value of a repeated name wins. AllAlpha enables `IMPLEMENTED_GATES`. Raises ValueError.
    """
    values: dict[str, bool] = {}
    for pair in filter(None, (each.strip() for each in text.split(","))):
        name, equals, value = (part.strip() for part in pair.partition("="))
        if not equals:
            raise ValueError(f"missing bool value for feature gate {name}")
        if name not in _KNOWN_GATES:
            raise ValueError(f"unrecognized feature gate: {name}")
        try:
            values[name] = parse_bool(value)
        except ValueError:
            raise ValueError(f"invalid value of {name}: {value}") from None
    enabled = {
        name for name, is_enabled in values.items() if is_enabled and name not in _WILDCARD_GATES
    }
    if values.get("AllAlpha"):
        enabled |= {name for name in IMPLEMENTED_GATES if values.get(name, True)}
    return frozenset(enabled)
