"""The syntax of the cluster's settings, and what members' flags choose for them."""

import pytest

from rusd.config import load
from rusd.config.flags import DEFAULTS
from rusd.maintenance.setting_table import RETENTION, SETTINGS, chosen_flags


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        (RETENTION, "720", "720h"),
        (RETENTION, "30d", "720h"),
        (RETENTION, "90m", "1h30m"),
        (RETENTION, "10s", "10s"),
        (RETENTION, "0", "0"),
        (RETENTION, "1000revisions", "1000 revisions"),
        ("quota-backend-bytes", "8GiB", "8589934592"),
        ("quota-backend-bytes", "0", "2147483648"),
        ("quota-backend-bytes", "-1", "none"),
        ("archive-keep", "48h", "2d"),
        ("archive-keep", "0", "0"),
        ("archive-verify", "1", "true"),
        ("audit-log", "", ""),
        ("hosts", "LB.example.com, ::0:1,lb.example.com", "lb.example.com,::1"),
        ("endpoints", "https://b:2379,https://[::1]:2379", "https://[::1]:2379,https://b:2379"),
    ],
)
def test_value_has_one_canonical_form(name: str, text: str, expected: str) -> None:
    spec = SETTINGS[name]
    assert spec.normalize(text) == spec.normalize(expected) == expected
    if spec.has_flag:
        assert spec.value_in(spec.applied_to(DEFAULTS, expected)) == expected


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        (RETENTION, "-1h", "expected a duration"),
        (RETENTION, "", "it is empty"),
        ("quota-backend-bytes", "much", "expected a size"),
        ("max-request-bytes", "0", "expected 1 to"),
        ("max-request-bytes", "1GiB", "expected 1 to"),
        ("max-txn-ops", "0", "expected 1 to"),
        ("archive-url", "", "it is empty"),
        ("archive-base-interval", "0", "must be positive"),
        ("audit-log", "audit.log", "absolute path"),
        ("audit-log", "/a\0", "NUL"),
        ("hosts", "a,,b", "neither a host name nor an address"),
        ("hosts", "10.0.0.256", "neither a host name nor an address"),
        ("hosts", "lb:2379", "neither a host name nor an address"),
        ("endpoints", "http://lb:2379", "https://HOST:PORT"),
        ("client-ca", "text", "no certificate"),
    ],
)
def test_invalid_value_is_rejected_with_its_cause(name: str, text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        SETTINGS[name].normalize(text)


@pytest.mark.parametrize(
    ("name", "choices"),
    [
        (RETENTION, ["1h", "720h", "1000 revisions", "0"]),
        ("quota-backend-bytes", ["9", "10", "none"]),
        ("audit-log-prefixes", ["/a", "/a,/b", ""]),
    ],
)
def test_safest_choice_loses_the_least(name: str, choices: list[str]) -> None:
    for count in range(1, len(choices) + 1):
        for order in (choices[:count], choices[:count][::-1]):
            assert SETTINGS[name].safest(order) == choices[count - 1]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", {}),
        ("--auto-compaction-retention=0", {RETENTION: "0"}),
        ("--archive-keep=1d", {}),
        ("--archive-url=none", {"archive-url": "none"}),
        ("--audit-log=stdout", {"audit-log": "stdout", "audit-log-prefixes": ""}),
        ("--audit-log=stdout --audit-log-prefixes=\udcff", {"audit-log": "stdout"}),
    ],
)
def test_only_given_flags_are_choices(flags: str, expected: dict[str, str]) -> None:
    assert chosen_flags(load(flags.split(), {})) == expected
