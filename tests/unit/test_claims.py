"""The tests that the guarantees page cites as evidence exist.

A claim is a reference link, `[claim][label]`, whose definition is `[label]: PATH "TEST"`.
"""

import re
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]


def test_each_claim_links_to_an_existing_test() -> None:
    page = _ROOT / "docs/concepts/guarantees.md"
    text = page.read_text()
    definitions = re.findall(r'^\[([\w-]+)\]: (\S+)(?: "(\w+)")?$', text, re.MULTILINE)
    assert definitions
    assert {label for label, _, _ in definitions} == set(re.findall(r"\]\[([\w-]+)\]", text))
    for label, path, test in definitions:
        source = (page.parent / path).read_text()
        assert not test or f"def {test}(" in source, f"[{label}]: {path} has no {test}"
