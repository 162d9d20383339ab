"""The size of a link trial. The decisions are in test_policy_decisions.py."""

from collections import deque
from pathlib import Path

import pytest

from rusd.node.leadership.policy import _Tenure, _Traffic
from rusd.node.leadership.ranking import TransferReason
from rusd.pb.peer_pb2 import FitnessReport
from tests.support.inprocess_member import MEMBER_ID, running

FOLLOWER = MEMBER_ID + 1


async def test_trial_must_beat_the_peak_traffic_of_only_the_blamed_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        policy = member.consensus.leadership
        own = FitnessReport()
        monkeypatch.setattr(policy, "_own_report", lambda _: own)
        for reason, is_outbound_up, is_inbound_up, outbound, inbound, expected in (
            (TransferReason.STALLED_LINKS, False, True, 20, 60, 10),
            (TransferReason.STALLED_LINKS, True, False, 60, 20, 10),
            (TransferReason.STALLED_LINKS, True, True, 60, 60, 0),
            (TransferReason.SLOW_LINKS, True, True, 60, 20, 30),
            (TransferReason.SLOW_LINKS, True, True, 20, 60, 30),
            (TransferReason.PRIORITY, False, False, 60, 60, 0),
        ):
            own.CopyFrom(FitnessReport(round_trips_s={FOLLOWER: 0.1} if is_outbound_up else {}))
            report = FitnessReport(round_trips_s={MEMBER_ID: 0.1} if is_inbound_up else {})
            traffic = deque([_Traffic(5.0, 100, 100), _Traffic(7.0, 100 + outbound, 100 + inbound)])
            tenure = _Tenure(reports={FOLLOWER: report}, traffic={FOLLOWER: traffic})
            assert policy._bytes_per_s_to_beat(tenure, reason) == expected
