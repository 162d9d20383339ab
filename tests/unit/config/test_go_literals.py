"""Durations, integers, booleans and quoted strings are parsed and formatted as in Go."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.config.go_literals import (
    MAX_DURATION_S,
    format_duration,
    parse_bool,
    parse_duration,
    parse_int,
    quote,
    unquote,
)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("0", 0.0), ("100ms", 0.1), ("5s", 5.0), ("1h30m", 5400.0), ("1.5h", 5400.0),
        (".5s", 0.5), ("1.s", 1.0), ("-5s", -5.0), ("+5s", 5.0), ("3us", 3e-6),
        ("3\u00b5s", 3e-6), ("1h1m1s1ms1us1ns", 3661.001001001), ("2562047h", 2562047 * 3600.0),
    ],
)  # fmt: skip
def test_parse_duration(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)
    assert seconds < MAX_DURATION_S


@pytest.mark.parametrize(
    "text",
    ["", "5", "s", "5x", "5 s", " 5s", "5s ", "1h-3m", ".s", "--5s", "1e3s", "\u0665s", "2562048h"],
)
def test_parse_duration_rejects_invalid_text(text: str) -> None:
    with pytest.raises(ValueError, match=f'^time: invalid duration "{text}"$'):
        parse_duration(text)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0, "0s"), (0.1, "100ms"), (0.0012, "1.2ms"), (1.5, "1.5s"), (60.0, "1m0s"),
        (7200.0, "2h0m0s"), (3661.25, "1h1m1.25s"), (-0.25, "-250ms"), (1e-9, "1ns"),
        (3.5e-6, "3.5\u00b5s"), (59.9999999999, "1m0s"),
    ],
)  # fmt: skip
def test_format_duration(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@given(st.integers(min_value=-(10**15), max_value=10**15))
def test_durations_round_trip(nanoseconds: int) -> None:
    assert round(parse_duration(format_duration(nanoseconds / 1e9)) * 1e9) == nanoseconds


@pytest.mark.parametrize(
    ("text", "base", "number"),
    [
        ("10", 0, 10), ("0x10", 0, 16), ("010", 0, 8), ("0_7", 0, 7), ("0b11", 0, 3),
        ("1_000", 0, 1000), ("+5", 0, 5), ("-5", 10, -5), ("010", 10, 10), ("ff", 16, 255),
        ("0b1", 16, 177), ("-9223372036854775808", 10, -(2**63)),
    ],
)  # fmt: skip
def test_parse_int(text: str, base: int, number: int) -> None:
    assert parse_int(text, base) == number


@pytest.mark.parametrize(
    ("text", "base", "signed", "reason"),
    [
        ("x", 10, True, "invalid syntax"),
        ("", 0, True, "invalid syntax"),
        ("1 ", 10, True, "invalid syntax"),
        ("\u0665", 0, True, "invalid syntax"),
        ("089", 0, True, "invalid syntax"),
        ("1_0", 10, True, "invalid syntax"),
        ("0x1", 16, True, "invalid syntax"),
        ("9223372036854775808", 10, True, "value out of range"),
        ("-1", 10, False, "invalid syntax"),
        ("+1", 0, False, "invalid syntax"),
        ("10000000000000000", 16, False, "value out of range"),
    ],
)
def test_parse_int_rejects_invalid_text(text: str, base: int, signed: bool, reason: str) -> None:
    function = "ParseInt" if signed else "ParseUint"
    with pytest.raises(ValueError, match=reason) as caught:
        parse_int(text, base, signed=signed)
    assert str(caught.value) == f'strconv.{function}: parsing "{text}": {reason}'


def test_parse_bool() -> None:
    assert all(map(parse_bool, ("1", "t", "T", "TRUE", "true", "True")))
    assert not any(map(parse_bool, ("0", "f", "F", "FALSE", "false", "False")))
    with pytest.raises(ValueError, match=r'^strconv\.ParseBool: parsing "yes": invalid syntax$'):
        parse_bool("yes")


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"a", '"a"'),
        (b'"\\\n\x00\x7f', r'"\"\\\n\x00\x7f"'),
        ("ä€\u2028".encode(), '"ä€\\u2028"'),
        (b"\xff\xfe", r'"\xff\xfe"'),
        ("\U000e0001".encode(), r'"\U000e0001"'),
    ],
)
def test_quote_and_unquote_round_trip(data: bytes, text: str) -> None:
    assert quote(data) == quote(data.decode(errors="surrogateescape")) == text
    assert unquote(text[1:-1]) == data


def test_unquote_accepts_octal_and_rejects_unknown_escapes() -> None:
    assert unquote(r"\101") == b"A"
    with pytest.raises(ValueError, match="invalid syntax"):
        unquote(r"\q")
