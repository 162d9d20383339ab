"""Flags of etcd 3.4 and 3.5 that later versions renamed or removed. Old scripts still pass them."""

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
"""Maps each flag that became a feature gate to the gate's name."""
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
"""Maps each removed flag to the reason that is logged for it."""


def is_former(name: str) -> bool:
    """Returns whether `name` is a flag of an earlier etcd version that has been renamed or
    removed.
    """
    return name not in FLAGS and (
        name in _GATES or name in _DROPPED or name.removeprefix(_EXPERIMENTAL) in FLAGS
    )


def is_switch(name: str) -> bool:
    """Returns whether a deprecated flag is boolean, and so may be given without a value."""
    if name in _GATES or name in ("debug", "enable-v2"):
        return True
    flag = FLAGS.get(name.removeprefix(_EXPERIMENTAL))
    return flag is not None and flag.syntax.is_switch


def modernize(given: dict[str, str]) -> list[str]:
    """Renames or removes the deprecated flags in `values`, in place, and returns a warning for
    each.

    Raises ConfigError for the v2 proxy mode, and if a flag is set under both its names.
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
            notices.append(f"--{name} is deprecated: use --feature-gates={gate}")
        else:
            notices.append(f"--{name} is deprecated: use --{now}")
        if now in given:
            raise ConfigError(f"--{name} and --{now} are the same flag: remove the first")
        given[now] = text
    return notices
