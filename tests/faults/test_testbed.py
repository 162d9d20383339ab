"""What the judge concludes about a write that got no response."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock, patch  # noqa: TID251 - it patches the judge, not rusd

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.faults import testbed
from tests.faults.model import ClusterModel


@pytest.mark.parametrize(
    ("size", "reads", "is_legal"),
    [
        (1, "old old", True),
        (1, "new new", True),
        (1, "old new", False),
        (1, "new old", False),
        (3, "old old", True),
        (3, "old new", True),
        (3, "old new old", False),
    ],
)
def test_write_may_appear_after_a_crash_only_if_another_member_survived(
    tmp_path: Path, size: int, reads: str, is_legal: bool
) -> None:
    put = rpc.PutRequest(key=b"k")
    get = rpc.RangeRequest(key=b"k")
    models = {"old": ClusterModel(), "new": ClusterModel([put])}
    bed = testbed.Testbed(tmp_path, Mock(root=tmp_path), size, ())
    with patch.object(bed, "call", return_value=None) as call:
        bed.write(put)
        bed.crash()
        with nullcontext() if is_legal else pytest.raises(testbed.ViolationError):
            for state in reads.split():
                call.return_value = models[state].execute(get)
                call.return_value.header.revision = models[state].keys.revision
                bed.read(get)
