"""The settings that belong to the cluster, one row each, and the rules that combine members' flags.

A setting's value is text in one canonical form, so that equal values compare equal.
`rusd.maintenance.cluster_settings` applies these rules.
"""

import ipaddress
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from rusd.config import Config, ConfigError
from rusd.config.flag_types import BOOL, DAYS, LIST, UINT, parse_size
from rusd.config.flags import DEFAULTS
from rusd.config.go_literals import format_duration
from rusd.config.url import parse_urls
from rusd.config.validate import parse_retention
from rusd.maintenance.space_quota import configured_space_quota
from rusd.pb import archive_pb2
from rusd.pb.settings_pb2 import MemberFlags

RETENTION: Final = "auto-compaction-retention"
INIT_RETENTION: Final = "1h"
"""The retention of a cluster from `rusd init` whose operator has chosen none."""
ARCHIVE_URL: Final = "archive-url"
NO_ARCHIVE: Final = "none"
"""The value of `archive-url` that turns a cluster's archive off."""
LOCAL_BACKUP_SHARE: Final = "local-backup-share"
AUDIT_LOG: Final = "audit-log"
AUDIT_STREAMS: Final = ("stdout", "stderr", "systemd/journal")

_MAX_REQUEST_BYTES: Final = 64 << 20
"""A batch that ends with such a request still fits into one frame of the peer protocol."""
_MAX_TXN_OPS: Final = 1 << 20
_MAX_VALUE_BYTES: Final = 256 << 10
_DAY_S: Final = 86400
_HOST_NAME: Final = re.compile(r"(\*\.)?(?!-)[a-z0-9_-]{1,63}(\.(?!-)[a-z0-9_-]{1,63})*")


class Retention(NamedTuple):
    """The history that auto-compaction keeps. At most one field is set; with neither, it is off."""

    seconds: float
    revisions: int


def _parse_retention(text: str) -> Retention:
    count = re.fullmatch(r"([0-9]{1,19}) ?revisions", text)
    if count:
        return Retention(0.0, int(count[1]))
    days = re.fullmatch(r"([0-9]{1,6})d", text)
    try:
        return Retention(*parse_retention("periodic", f"{24 * int(days[1])}h" if days else text))
    except ConfigError:
        raise ValueError('expected a duration such as 12h, or "10000 revisions", or 0') from None


def _format_retention(retention: Retention) -> str:
    if retention.revisions:
        return f"{retention.revisions} revisions"
    return _format_seconds(retention.seconds)


def _format_seconds(seconds: float) -> str:
    return re.sub(r"(?<=h)0m0s$|(?<=m)0s$", "", format_duration(seconds)) if seconds else "0"


def _format_days(seconds: float) -> str:
    days, rest = divmod(seconds, _DAY_S)
    return f"{days:.0f}d" if days and not rest else _format_seconds(seconds)


def _parse_quota(text: str) -> int:
    return -1 if text in ("-1", "none") else parse_size(text)


def _format_quota(size: int) -> str:
    return "none" if size < 0 else str(configured_space_quota(size))


def _parse_percent(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,3}%|0", text):
        raise ValueError("expected a percentage of the disk such as 10%, or 0% for none")
    return int(text.removesuffix("%"))


def _parse_hosts(text: str) -> tuple[str, ...]:
    hosts = []
    for host in (each.strip().lower() for each in text.split(",") if text):
        try:
            hosts.append(str(ipaddress.ip_address(host.partition("%")[0])))
        except ValueError:
            is_mistyped_address = host.rpartition(".")[2].isdigit()
            if len(host) > 253 or is_mistyped_address or not _HOST_NAME.fullmatch(host):
                raise ValueError(f"{host[:300]!r} is neither a host name nor an address") from None
            hosts.append(host)
    return tuple(dict.fromkeys(hosts))


def _parse_endpoints(text: str) -> tuple[str, ...]:
    urls = parse_urls(text)
    for url in urls:
        if url.scheme != "https" or not url.port or not _parse_hosts(url.host):
            raise ValueError(f"{url.text} does not have the form https://HOST:PORT")
    return tuple(url.text for url in urls)


def extract_ca_certificates(text: str) -> str:
    """Returns only the CA certificates of PEM text. Raises ValueError unless it has one, or is
    empty.
    """
    if not text:
        return ""
    # Imported here because a member without TLS does not need the certificate libraries.
    from cryptography import x509

    from rusd.tls import pem

    content = text.encode()
    blocks = pem.find_blocks(content, "CERTIFICATE")
    if not blocks:
        raise ValueError(f"no certificate: {pem.explain_missing_block(content, 'CERTIFICATE')}")
    if pem.has_corrupt_block(content, "CERTIFICATE"):
        raise ValueError("a certificate is truncated or corrupt")
    authorities = []
    for block in blocks:
        try:
            extensions = x509.load_pem_x509_certificate(block).extensions
        except (ValueError, x509.InvalidVersion, x509.DuplicateExtension) as error:
            raise ValueError(f"a certificate is corrupt: {error}") from None
        if any(isinstance(x.value, x509.BasicConstraints) and x.value.ca for x in extensions):
            authorities.append(block.decode())
    if not authorities:
        raise ValueError("no certificate is that of a CA (basicConstraints CA:TRUE)")
    return "".join(dict.fromkeys(authorities))


def _between(lowest: int, highest: int) -> Callable[[int], str]:
    return lambda value: "" if lowest <= value <= highest else f"expected {lowest} to {highest}"


def _check_audit_path(path: str) -> str:
    if path in ("", *AUDIT_STREAMS) or os.path.isabs(path):
        return ""
    return f"expected an absolute path, or one of {', '.join(AUDIT_STREAMS)}"


@dataclass(frozen=True, slots=True)
class SettingSpec:
    """A setting of the cluster. If it has a flag, that has the same name."""

    name: str
    parse: Callable[[str], Any]
    """Converts text to the flag's type. Raises ValueError."""
    format: Callable[[Any], str] = str
    safety: Callable[[Any], Any] = lambda value: value
    """Ranks parsed values. Among differing flags, the highest rank loses the least."""
    problem: Callable[[Any], str] = lambda _: ""
    """Returns why `rusd config set` rejects a parsed value, or ""."""
    extension: str = ""
    """The extension that the setting needs. Those of `pki` have no flag."""
    part_of: str = ""
    """The flag with which a member also chooses this setting, if only by accepting its default."""
    default: str = ""
    """The default of a setting that has no flag."""

    @property
    def has_flag(self) -> bool:
        """Whether a member's flag can give the setting a value."""
        return self.extension != "pki"

    def normalize(self, text: str) -> str:
        """Returns the canonical form of an operator's value. Raises ValueError."""
        if len(text.encode()) > _MAX_VALUE_BYTES:
            raise ValueError(f"it is longer than {_MAX_VALUE_BYTES} bytes")
        if "\0" in text:
            raise ValueError("it contains a NUL character")
        if not text and self.value_in(DEFAULTS):
            raise ValueError("it is empty; `rusd config unset` returns to the default")
        if problem := self.problem(value := self.parse(text)):
            raise ValueError(problem)
        return self.format(value)

    def value_in(self, config: Config) -> str:
        """Returns the value that a member's flags, or their defaults, give the setting."""
        if self.name == RETENTION:
            retention = Retention(config.auto_compaction_period, config.auto_compaction_revisions)
            return self.format(retention)
        if not self.has_flag:
            return self.default
        return self.format(getattr(config, self.name.replace("-", "_")))

    def applied_to(self, config: Config, text: str) -> Config:
        """Returns `config` as if its flag had the value `text`."""
        if not self.has_flag:
            return config
        value = self.parse(text)
        if self.name == RETENTION:
            seconds, revisions = value
            return config._replace(
                auto_compaction_period=seconds, auto_compaction_revisions=revisions
            )
        return config._replace(**{self.name.replace("-", "_"): value})

    def safest(self, choices: Sequence[str]) -> str:
        """Returns the choice that loses the least."""
        return max(choices, key=lambda text: self.safety(self.parse(text)))


# fmt: off
SETTINGS: Final = {spec.name: spec for spec in (
    # Revisions outrank a period, because `rusd init` and `rusd join` never choose them by default.
    SettingSpec(RETENTION, _parse_retention, _format_retention,
                safety=lambda kept: (not any(kept), kept.revisions, kept.seconds)),
    SettingSpec("quota-backend-bytes", _parse_quota, _format_quota,
                safety=lambda size: (size < 0, size)),
    SettingSpec("max-request-bytes", parse_size, problem=_between(1, _MAX_REQUEST_BYTES)),
    SettingSpec("max-txn-ops", UINT.parse, problem=_between(1, _MAX_TXN_OPS)),
    SettingSpec(ARCHIVE_URL, str, lambda url: url or NO_ARCHIVE, extension="archive",
                safety=lambda url: url != NO_ARCHIVE),
    SettingSpec("archive-keep", DAYS.parse, _format_days, extension="archive", part_of=ARCHIVE_URL,
                safety=lambda seconds: (not seconds, seconds)),
    SettingSpec("archive-base-interval", DAYS.parse, _format_days, extension="archive",
                part_of=ARCHIVE_URL, safety=lambda seconds: -seconds,
                problem=lambda seconds: "" if seconds > 0 else "it must be positive"),
    SettingSpec("archive-verify", BOOL.parse, lambda is_on: str(is_on).lower(), extension="archive",
                part_of=ARCHIVE_URL),
    SettingSpec(AUDIT_LOG, str, extension="audit", safety=bool, problem=_check_audit_path),
    SettingSpec("audit-log-prefixes", LIST.parse, ",".join, extension="audit", part_of=AUDIT_LOG,
                safety=lambda prefixes: (not prefixes, len(prefixes))),
    SettingSpec(LOCAL_BACKUP_SHARE, _parse_percent, "{}%".format, extension="pki", default="10%",
                problem=_between(0, 90)),
    SettingSpec("hosts", _parse_hosts, ",".join, extension="pki"),
    SettingSpec("endpoints", _parse_endpoints, ",".join, extension="pki"),
    SettingSpec("client-ca", extract_ca_certificates, extension="pki"),
)}
"""Every setting by name, in the order of `rusd config show`."""
# fmt: on

ARCHIVE_SETTINGS: Final = [name for name, spec in SETTINGS.items() if spec.extension == "archive"]


def chosen_flags(config: Config) -> dict[str, str]:
    """Returns the values that a member's flags choose, by name. A default is no choice."""
    values = {name: spec.value_in(config) for name, spec in SETTINGS.items()}
    changed = {name for name, spec in SETTINGS.items() if values[name] != spec.value_in(DEFAULTS)}
    chosen = {
        name
        for name, spec in SETTINGS.items()
        if spec.part_of in changed or (name in changed and (config.pki_dir or not spec.part_of))
    }
    # These two flags can turn something off, so even their default is a choice if it is given.
    if config.has_retention_flag:
        chosen.add(RETENTION)
    if config.archive_url:
        chosen.add(ARCHIVE_URL)
    # A value that is not valid UTF-8 cannot be sent or stored, so it stays this member's own.
    return {
        name: value
        for name, value in values.items()
        if name in chosen and value.encode(errors="ignore").decode() == value
    }


class Choices(NamedTuple):
    """What one member's flags choose."""

    values: Mapping[str, str]
    key_id: bytes = b""
    """Identifies the member's key for the archive; empty without one."""


def archive_values(archive: archive_pb2.Settings | MemberFlags) -> dict[str, str]:
    """Converts the archive's own form of its settings to values by name."""
    if archive.url in ("", NO_ARCHIVE):
        return {ARCHIVE_URL: NO_ARCHIVE} if archive.url else {}
    fields = archive.url, archive.keep, archive.base_interval, archive.verify
    return {
        name: SETTINGS[name].format(value)
        for name, value in zip(ARCHIVE_SETTINGS, fields, strict=True)
    }


def archive_message(values: Mapping[str, str], key_id: bytes) -> archive_pb2.Settings:
    """Converts values by name to the archive's own form of its settings."""
    url = values.get(ARCHIVE_URL, "")
    if url in ("", NO_ARCHIVE):
        return archive_pb2.Settings(url=url, key_id=b"" if url else key_id)
    _, keep, interval, verify = (
        SETTINGS[name].parse(values.get(name) or SETTINGS[name].value_in(DEFAULTS))
        for name in ARCHIVE_SETTINGS
    )
    return archive_pb2.Settings(
        url=url, key_id=key_id, keep=keep, base_interval=interval, verify=verify
    )


def agreed_archive(
    current: Choices, members: Sequence[Choices], stored: Mapping[str, str], *, is_complete: bool
) -> archive_pb2.Settings:
    """Returns the archive's next settings; empty for no archive.

    `members` are those that responded, and `is_complete` says whether all voters did. A `stored`
    value overrides the flags. A setting without a current value takes the safest flag, and any
    other change needs the same flag on all members that have it. Encryption starts as soon as one
    member has a key, and is never turned off while the archive is on.
    """
    values = dict(current.values)
    for name in ARCHIVE_SETTINGS:
        flags = [each.values[name] for each in members if name in each.values]
        if name in stored:
            values[name] = stored[name]
        elif flags and (name not in values or (is_complete and len(set(flags)) == 1)):
            values[name] = SETTINGS[name].safest(flags)
    if values.get(ARCHIVE_URL, NO_ARCHIVE) == NO_ARCHIVE:
        return archive_pb2.Settings()
    keys = [each.key_id for each in members if each.key_id]
    is_new_key = keys and (not current.key_id or (is_complete and len(set(keys)) == 1))
    return archive_message(values, keys[0] if is_new_key else current.key_id)


def differing_archive_flags(current: archive_pb2.Settings, own: Choices) -> list[str]:
    """Returns the flags in which a member differs from the archive's `current` settings."""
    in_force = archive_values(current) or {ARCHIVE_URL: NO_ARCHIVE}
    flags = [
        f"--{name}"
        for name, value in in_force.items()
        if name in own.values and own.values[name] != value
    ]
    if own.key_id and current.url and own.key_id != current.key_id:
        flags.append("--archive-key-file")
    return flags
