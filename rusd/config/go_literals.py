"""Go's literals, as in etcd's flags, files, outputs and errors. ValueError has Go's text."""

import re
from typing import Final

_SECONDS: Final = {
    "ns": 1e-9,
    "us": 1e-6,
    "\u00b5s": 1e-6,
    "\u03bcs": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
}
_UNIT: Final = "|".join(sorted(_SECONDS, key=len, reverse=True))
_PART: Final = rf"([0-9]+\.?[0-9]*|\.[0-9]+)({_UNIT})"
_WHOLE: Final = rf"[-+]?(?:(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:{_UNIT}))+"
"""Patterns are compiled at their first use: `rusd ctl` seldom needs them."""

LONGEST_DURATION: Final = (2**63 - 1) / 1e9
"""The longest duration, in seconds, that etcd can hold (nanoseconds in 64 bits, 292 years)."""


def parse_duration(text: str) -> float:
    """The seconds of a duration such as `1h30m`, as Go's ParseDuration reads it."""
    if text in ("0", "+0", "-0"):
        return 0.0
    if not re.fullmatch(_WHOLE, text):
        raise ValueError(f"time: invalid duration {quote(text)}")
    seconds = sum(float(number) * _SECONDS[unit] for number, unit in re.findall(_PART, text))
    if seconds > LONGEST_DURATION:
        raise ValueError(f"time: invalid duration {quote(text)}")
    return -seconds if text[0] == "-" else seconds


def parse_days(text: str) -> float:
    """The seconds of a number of days such as `30d`, or of what `parse_duration` reads."""
    days = text.removesuffix("d")
    return 86400.0 * int(days) if days != text and days.isdecimal() else parse_duration(text)


def format_duration(seconds: float) -> str:
    """A duration as Go's Duration.String writes it: `1.5s`, `2h0m0s`, `30.25ms`, `0s`."""
    nanoseconds = round(abs(seconds) * 1e9)
    sign = "-" if seconds < 0 and nanoseconds else ""
    if not nanoseconds:
        return "0s"
    for unit, size in (("ns", 1), ("\u00b5s", 10**3), ("ms", 10**6)):
        if nanoseconds < size * 1000:
            return f"{sign}{_decimal(nanoseconds, size)}{unit}"
    minutes, rest = divmod(nanoseconds, 60 * 10**9)
    text = f"{_decimal(rest, 10**9)}s"
    if minutes:
        hours, minutes = divmod(minutes, 60)
        text = f"{hours}h{minutes}m{text}" if hours else f"{minutes}m{text}"
    return sign + text


def _decimal(count: int, size: int) -> str:
    """The text of count / size, exact, without trailing zeros; `size` is a power of ten."""
    whole, rest = divmod(count, size)
    if not rest:
        return str(whole)
    digits = len(str(size)) - 1
    return f"{whole}.{str(rest).zfill(digits).rstrip('0')}"


class OutOfRangeError(ValueError):
    """The text is a number, but a larger or smaller one than its type can hold."""


_INTEGER: Final = r"[-+]?[0-9a-zA-Z_]+"
_OCTAL: Final = r"[-+]?0[0-7_]+"


def parse_int(text: str, base: int = 0, bits: int = 64, signed: bool = True) -> int:
    """An integer of `bits` bits, as Go's ParseInt reads it, or ParseUint if it is not `signed`."""
    function = "ParseInt" if signed else "ParseUint"
    try:
        # Python also reads spaces and other scripts' digits, and a prefix where the base is given.
        if not re.fullmatch(_INTEGER, text) or (base and re.search("[_xX]", text)):
            raise ValueError
        if not signed and text[0] in "+-":
            raise ValueError
        number = int(text, 8 if base == 0 and re.fullmatch(_OCTAL, text) else base)
    except ValueError:
        raise ValueError(f"strconv.{function}: parsing {quote(text)}: invalid syntax") from None
    low, high = (-(1 << bits - 1), (1 << bits - 1) - 1) if signed else (0, (1 << bits) - 1)
    if not low <= number <= high:
        raise OutOfRangeError(f"strconv.{function}: parsing {quote(text)}: value out of range")
    return number


_BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "TRUE", "true", "True"), True),
    **dict.fromkeys(("0", "f", "F", "FALSE", "false", "False"), False),
}


def parse_bool(text: str) -> bool:
    """A boolean, as Go's ParseBool reads it."""
    if text not in _BOOLEANS:
        raise ValueError(f"strconv.ParseBool: parsing {quote(text)}: invalid syntax")
    return _BOOLEANS[text]


def format_bool(value: bool) -> str:
    return "true" if value else "false"


_ESCAPES: Final = {
    "\a": "a", "\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t", "\v": "v",
    '"': '"', "\\": "\\",
}  # fmt: skip
_ESCAPED: Final = {letter: character for character, letter in _ESCAPES.items()}
_ESCAPE: Final = r"\\(?:x([0-9a-fA-F]{2})|([0-7]{3})|u([0-9a-fA-F]{4})|(.))"


def quote(text: str | bytes) -> str:
    """A text in double quotes, as Go's `%q` writes it: what cannot be printed is escaped."""
    if isinstance(text, bytes):
        text = text.decode(errors="surrogateescape")
    return f'"{"".join(map(_escaped, text))}"'


def _escaped(character: str) -> str:
    code = ord(character)
    if character in _ESCAPES:
        return f"\\{_ESCAPES[character]}"
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is not valid UTF-8
        return f"\\x{code - 0xDC00:02x}"
    if character == " " or (character.isprintable() and not character.isspace()):
        return character
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def unquote(text: str) -> bytes:
    """The bytes that `text` means between Go's double quotes."""

    def meant(found: re.Match[str]) -> str:
        hexadecimal, octal, point, letter = found.groups()
        if hexadecimal or octal:
            byte = int(hexadecimal, 16) if hexadecimal else int(octal, 8)
            return bytes([byte]).decode(errors="surrogateescape")
        if point:
            return chr(int(point, 16))
        if letter not in _ESCAPED:
            raise ValueError("invalid syntax")
        return _ESCAPED[letter]

    return re.sub(_ESCAPE, meant, text).encode(errors="surrogateescape")
