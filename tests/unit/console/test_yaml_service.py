"""The Insight.Yaml service converts stored Kubernetes objects to YAML."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.console.yaml_service import YamlService
from rusd.pb.insight_pb2 import YamlRequest, YamlResponse
from tests.unit.running import Recorder, call

LEASE = Path(__file__).parent / "kubernetes" / "objects" / "lease"


@pytest.fixture
def objects() -> Iterator[YamlService]:
    objects = YamlService()
    yield objects
    objects.stop()


async def test_each_value_has_its_text(objects: YamlService) -> None:
    caller = Recorder()
    objects.yaml([call(caller, 1, YamlRequest(values=[b"none", LEASE.read_bytes()]))])
    answer = await caller.answer()
    assert isinstance(answer, bytes)
    none, lease = YamlResponse.FromString(answer).texts
    assert none == ""
    assert lease == LEASE.with_suffix(".yaml").read_text()


async def test_what_takes_long_is_refused(objects: YamlService) -> None:
    caller = Recorder()
    objects.yaml([call(caller, 0, YamlRequest(values=[bytes(300_000)]))])
    assert caller.answers[0] == errors.TOO_LARGE_FOR_YAML
    objects.yaml([call(caller, tag, YamlRequest(values=[b"v"])) for tag in range(1, 100)])
    assert caller.answers[99] == errors.REQUEST_TOO_MANY_REQUESTS
    assert isinstance(await caller.answer(1), bytes)
