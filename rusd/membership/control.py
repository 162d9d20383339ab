"""The files through which `rusd conflict` talks to the member that owns a data directory.

The client port cannot be used for this. A stopped member cannot authenticate users, because a login
is a log entry, and the two histories may have different users. So the permission to choose a
history is the permission to write to its data directory.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from rusd.membership.conflicts import MemberHistory

_REQUEST_FILE: Final = "CONFLICT.request"
_RESPONSE_FILE: Final = "CONFLICT.response"
_MAX_REQUEST_AGE_S: Final = 30.0
"""Older requests are ignored: a killed command left them, and they must not resolve a later
conflict.
"""


@dataclass(frozen=True, slots=True)
class ConflictRequest:
    """A request from `rusd conflict` for the member's view of a conflict, and optionally for its
    resolution.
    """

    time: float
    """When the request was made, in Unix seconds. The response repeats it as an ID."""
    confirmed_steps: tuple[str, ...] | None = None
    """The plan that the operator has confirmed. It is carried out only if it is still the same."""


@dataclass(frozen=True, slots=True)
class ConflictResponse:
    """The member's response to `rusd conflict`: the histories that it sees, and its resolution
    plan.
    """

    time: float
    histories: tuple[MemberHistory, ...]
    obstacle: str
    steps: tuple[str, ...]
    is_verifying: bool
    """Whether the member is still verifying its checksums. Until then it resolves nothing."""
    is_applied: bool


def send_request(data_dir: Path, request: ConflictRequest) -> None:
    """Writes a request file into the data directory for the member to pick up. Raises OSError."""
    _write_json(data_dir / _REQUEST_FILE, request)


def withdraw_request(data_dir: Path) -> None:
    """Removes a request that the member has not taken. Raises OSError."""
    (data_dir / _REQUEST_FILE).unlink(missing_ok=True)


def take_request(data_dir: Path, now: float) -> ConflictRequest | None:
    """Removes and returns the pending request, if it is valid. `now` is in Unix seconds."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = _read_and_delete(data_dir / _REQUEST_FILE)
        steps = stored["confirmed_steps"]
        if abs(now - stored["time"]) <= _MAX_REQUEST_AGE_S:
            return ConflictRequest(stored["time"], None if steps is None else tuple(steps))
    return None


def send_response(data_dir: Path, response: ConflictResponse) -> None:
    """Writes a response file into the data directory for the command to pick up. Raises OSError."""
    _write_json(data_dir / _RESPONSE_FILE, response)


def take_response(data_dir: Path, request: ConflictRequest) -> ConflictResponse | None:
    """Removes and returns the response to `request`; None while there is none."""
    with suppress(FileNotFoundError):
        stored = _read_and_delete(data_dir / _RESPONSE_FILE)
        if stored["time"] == request.time:
            rows = tuple(MemberHistory(**row) for row in stored["histories"])
            return ConflictResponse(**stored | {"histories": rows, "steps": tuple(stored["steps"])})
    return None


def _write_json(path: Path, content: ConflictRequest | ConflictResponse) -> None:
    temporary = path.with_name(f"{path.name}.next")
    temporary.write_text(json.dumps(asdict(content)), encoding="utf-8")
    temporary.chmod(0o644)  # the command may run as root, and the member as another user
    temporary.rename(path)


def _read_and_delete(path: Path) -> dict[str, Any]:
    text = path.read_text(encoding="utf-8")
    path.unlink()
    stored: dict[str, Any] = json.loads(text)
    return stored
