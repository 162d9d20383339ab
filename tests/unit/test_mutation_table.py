"""The mutations of tests/mutation still match the source, and name tests that exist."""

import pytest

from tests.mutation.mutations import MUTATIONS
from tests.mutation.runner import ROOT


@pytest.mark.parametrize("name", MUTATIONS)
def test_mutation_applies_exactly_once_and_its_tests_exist(name: str) -> None:
    mutation = MUTATIONS[name]
    source = (ROOT / "rusd" / mutation.file).read_text()
    mutated = mutation.apply(source)
    assert mutated != source
    compile(mutated, mutation.file, "exec")
    for test in mutation.tests:
        path, _, function = test.partition("::")
        assert (ROOT / path).exists()
        assert not function or f"def {function}(" in (ROOT / path).read_text()
