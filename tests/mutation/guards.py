"""Finds the mutants of rusd's safety guards, which are the lines below `# Safety:` comments."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tests.mutation.operators import ROOT, Kind, Mutant, mutants_of

REVIEWED_SURVIVORS: Final = {
    # It changes only which failure is reported.
    "rusd/extensions/archive/takeover.py::take_over_archive": 1,
    # These only cost time: a check before a read, and a read of events from the disk.
    "rusd/client/attempts.py::_attempt_if_due": 1,
    "rusd/mvcc/watch/hub.py::_start_broadcast": 1,
    # It can only shorten the session's validity.
    "rusd/client/session.py::_renew": 1,
    # These are equivalent to the original.
    "rusd/client/sync_client.py::__del__": 1,
    "rusd/client/watch_stream.py::_on_events": 1,
    "rusd/node/leadership/policy.py::_with_own_report": 1,
    # It keeps one more entry.
    "rusd/node/log_truncation.py::_truncate_wal": 1,
}
"""How many mutants of a function's guards do no harm."""


def guard_mutants(path: Path) -> Iterator[Mutant]:
    """Yields the removals in each guard of a module, whose path is relative to the repository.

    Raises ValueError if a guard has none.
    """
    source = (ROOT / path).read_text()
    lines = [line.lstrip() for line in source.splitlines()]
    is_comment = [line.startswith("#") for line in lines]
    guards = [
        1 + is_comment.index(False, index)
        for index, line in enumerate(lines)
        if line.startswith("# Safety:")
    ]
    mutants = mutants_of(path, source, guards) if guards else []
    for guard in guards:
        removals = [each for each in mutants if each.line == guard and each.kind is Kind.REMOVAL]
        if not removals:
            raise ValueError(f"{path}:{guard}: no condition or statement follows the comment")
        yield from removals


def function_of(mutant: Mutant) -> str:
    """Returns a mutant's key in `REVIEWED_SURVIVORS`."""
    return f"{mutant.path}::{mutant.function.name if mutant.function else ''}"


def unreviewed(survivors: Sequence[Mutant]) -> list[Mutant]:
    """Returns the survivors of each function that has more than were reviewed."""
    excess = Counter(map(function_of, survivors)) - Counter(REVIEWED_SURVIVORS)
    return [each for each in survivors if function_of(each) in excess]
