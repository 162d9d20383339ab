"""Replays the corpus of each fuzz target, which needs no atheris."""

import pytest

from tests.fuzz.targets import TARGETS, load_target, read_corpus


@pytest.mark.medium
@pytest.mark.parametrize("name", TARGETS)
def test_fuzz_target_passes_on_its_corpus(name: str) -> None:
    target = load_target(name)
    inputs = read_corpus(name)
    assert inputs
    for data in inputs:
        target(data)
