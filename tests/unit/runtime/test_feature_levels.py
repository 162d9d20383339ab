"""Every addition since a release has a feature level, and nothing that was released changes its
number.
"""

from pathlib import Path
from typing import Final

import pytest

from rusd.runtime.feature_levels import FEATURE_MIN_LEVELS, MAX_FEATURE_LEVEL, RELEASE_BY_LEVEL
from tests.upgrade.vocabulary import vocabulary

_RELEASED: Final = Path(__file__).parents[2] / "upgrade" / "releases"
_TODAY: Final = list(vocabulary())


def known_to(release: str) -> set[str]:
    """Returns the stored and wire identifiers of a release, each with category, name and number."""
    return set((_RELEASED / release / "vocabulary").read_text().splitlines())


@pytest.mark.parametrize("release", sorted(each.name for each in _RELEASED.iterdir()))
def test_what_a_release_has_written_keeps_its_meaning(release: str) -> None:
    changed = known_to(release) - set(_TODAY)
    assert not changed, f"{release} uses these in its logs and messages: restore their numbers"


def test_all_that_is_new_has_a_level() -> None:
    """A new entry kind, field or message needs a row in `FEATURE_MIN_LEVELS`, so that older members never see
    it.
    """
    released = [
        level for level in RELEASE_BY_LEVEL if (_RELEASED / RELEASE_BY_LEVEL[level]).is_dir()
    ]
    known = known_to(RELEASE_BY_LEVEL[max(released)])
    new = {line.split(" = ")[0] for line in _TODAY if line not in known}
    assert new <= FEATURE_MIN_LEVELS.keys(), (
        "add these to SINCE in rusd/runtime/feature_levels.py, with the level LEVEL"
    )
    assert all(
        since == 1 or max(released) < since <= MAX_FEATURE_LEVEL
        for since in map(FEATURE_MIN_LEVELS.get, new)
        if since
    )


def test_the_table_names_what_there_is() -> None:
    present = {line.split(" = ")[0] for line in _TODAY}
    assert FEATURE_MIN_LEVELS.keys() <= present


def test_every_level_has_its_release() -> None:
    assert [*RELEASE_BY_LEVEL] == list(range(1, MAX_FEATURE_LEVEL + 1))
    assert max(FEATURE_MIN_LEVELS.values()) <= MAX_FEATURE_LEVEL
