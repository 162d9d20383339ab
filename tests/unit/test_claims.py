"""The tests that the README and the guarantees page cite as evidence exist.

A claim is a reference link, `[claim][label]`, whose definition is `[label]: PATH "TEST"`.
"""

import re
from pathlib import Path
from typing import Final

import pytest

_ROOT: Final = Path(__file__).parents[2]


@pytest.mark.parametrize("name", ["README.md", "docs/concepts/guarantees.md"])
def test_each_claim_links_to_an_existing_test(name: str) -> None:
    page = _ROOT / name
    text = page.read_text()
    definitions = re.findall(r'^\[([\w-]+)\]: (\S+)(?: "(\w+)")?$', text, re.MULTILINE)
    assert definitions
    assert {label for label, _, _ in definitions} == set(re.findall(r"\]\[([\w-]+)\]", text))
    for label, path, test in definitions:
        source = (page.parent / path).read_text()
        assert not test or f"def {test}(" in source, f"[{label}]: {path} has no {test}"
