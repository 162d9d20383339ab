"""Flags of etcd 3.4 and 3.5 that later versions renamed or dropped. Old scripts still pass them."""

from typing import Final

from rusd.config.errors import ConfigError
from rusd.config.flags import FLAGS

_EXPERIMENTAL: Final = "experimental-"
_GATES: Final = {
    "experimental-compact-hash-check-enabled": "CompactHashCheck",
    "experimental-enable-lease-checkpoint": "LeaseCheckpoint",
    "experimental-enable-lease-checkpoint-persist": "LeaseCheckpointPersist",
    "experimental-initial-corrupt-check": "InitialCorruptCheck",
    "experimental-stop-grpc-service-on-defrag": "StopGRPCServiceOnDefrag",
    "experimental-txn-mode-write-with-shared-buffer": "TxnModeWriteWithSharedBuffer",
}
"""Flags that became feature gates."""
_NO_V2: Final = "there is no v2 API"
_DROPPED: Final = {
    "debug": "use --log-level=debug",
    "discovery-proxy": _NO_V2,
    "enable-v2": _NO_V2,
    "experimental-enable-v2v3": _NO_V2,
    "log-package-levels": "use --log-level",
    "proxy": _NO_V2,
    "proxy-dial-timeout": _NO_V2,
    "proxy-failure-wait": _NO_V2,
    "proxy-read-timeout": _NO_V2,
    "proxy-refresh-interval": _NO_V2,
    "proxy-write-timeout": _NO_V2,
}


def is_former(name: str) -> bool:
    """Whether earlier versions of etcd had this flag, and rusd has it under another name or not."""
    return name not in FLAGS and (
        name in _GATES or name in _DROPPED or name.removeprefix(_EXPERIMENTAL) in FLAGS
    )


def is_switch(name: str) -> bool:
    """Whether a former flag may stand without a value."""
    if name in _GATES or name in ("debug", "enable-v2"):
        return True
    flag = FLAGS.get(name.removeprefix(_EXPERIMENTAL))
    return flag is not None and flag.syntax.is_switch


def modernize(given: dict[str, str]) -> list[str]:
    """Give the former flags in `given` their present names, or take them out. Returns a notice for
    each. Raises ConfigError for one that would make the process something else than a member.
    """
    notices = []
    for name in [*filter(is_former, given)]:
        text = given.pop(name)
        if not text:
            continue
        if name == "proxy" and text != "off":
            raise ConfigError(f"--proxy={text}: there is no v2 proxy")
        if name in _DROPPED:
            notices.append(f"--{name} has no effect: {_DROPPED[name]}")
            continue
        now = name.removeprefix(_EXPERIMENTAL)
        if name in _GATES:
            now, gate = "feature-gates", f"{_GATES[name]}={text}"
            text = f"{given.pop(now, '')},{gate}".strip(",")
            notices.append(f"--{name} is --feature-gates={gate} now")
        else:
            notices.append(f"--{name} is --{now} now")
        if now in given:
            raise ConfigError(f"--{name} and --{now} are the same flag: remove the first")
        given[now] = text
    return notices
