"""Derives the cluster-wide archive settings from the `--archive-*` flags of its members.

Each member's flags are represented as a `Settings` message. Without `--archive-url`, only `key_id`
can be set.
"""

from collections.abc import Sequence
from typing import Final

from rusd.config import Config
from rusd.pb.archive_pb2 import Settings

DISABLED_URL: Final = "none"
"""The value of `--archive-url` that turns a cluster's archive off."""


def settings_from_flags(config: Config, key_id: bytes) -> Settings:
    """Returns the archive settings that a member's flags request."""
    if not config.archive_url:
        return Settings(key_id=key_id)
    if config.archive_url == DISABLED_URL:
        return Settings(url=DISABLED_URL)
    return Settings(
        url=config.archive_url,
        key_id=key_id,
        keep=config.archive_keep,
        base_interval=config.archive_base_interval,
        verify=config.archive_verify,
    )


def agreed_settings(current: Settings, flags: Sequence[Settings], is_complete: bool) -> Settings:
    """Combines the members' `--archive-*` flags into the cluster's next archive settings; empty for
    no archive.

    `flags` has one item per member that responded, ordered by member ID, and `is_complete` is true
    if all voters responded. Encryption starts as soon as one member has a key, and is never turned
    off while the archive is on. Any other change needs the same flags on all members that have any.
    """
    choices = [_without_key(each) for each in flags if each.url]
    keys = [each.key_id for each in flags if each.key_id]
    agreed = _without_key(current)
    if choices and is_complete and all(each == choices[0] for each in choices):
        agreed = choices[0]
    elif choices and not current.url:
        # There is no archive yet, and the members disagree or a voter has not responded. Choose the
        # safest flags: an archive is better than none, and a longer retention is safer than a
        # shorter one.
        agreed = max(choices, key=lambda each: (each.url != DISABLED_URL, not each.keep, each.keep))
    if agreed.url in ("", DISABLED_URL):
        return Settings()
    agreed.key_id = current.key_id
    if keys and (not current.key_id or (is_complete and len(set(keys)) == 1)):
        agreed.key_id = keys[0]
    return agreed


def differing_flags(current: Settings, flags: Settings) -> list[str]:
    """Returns the names of the `--archive-*` flags that a member has set (`flags`) to other values
    than the cluster's archive settings (`current`).
    """
    if flags.url == DISABLED_URL:
        return ["--archive-url"] if current.url else []
    pairs = {
        "--archive-url": (flags.url, current.url),
        "--archive-keep": (flags.keep, current.keep),
        "--archive-base-interval": (flags.base_interval, current.base_interval),
        "--archive-verify": (flags.verify, current.verify),
    }
    names = [name for name, (own, used) in pairs.items() if flags.url and own != used]
    if flags.key_id and current.url and flags.key_id != current.key_id:
        names.append("--archive-key-file")
    return names


def _without_key(settings: Settings) -> Settings:
    copy = Settings.FromString(settings.SerializeToString())
    copy.ClearField("key_id")
    return copy
