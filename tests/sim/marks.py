"""The marker for the only simulator tests that need the interpreted build."""

import pytest

from rusd import is_compiled

plants_bug = pytest.mark.skipif(is_compiled(), reason="compiled functions cannot be changed")
