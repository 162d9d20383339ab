"""A standby has settings of its own, and copies none from its source."""

from pathlib import Path

from rusd.pb import standby_pb2 as pb
from rusd.pb.settings_pb2 import ConfigSetRequest, ConfigShowRequest
from tests.support.members import Member, rusd_command
from tests.support.standby.harness import FORWARD, Lab, call, promote, wait_phase


def _values(member: Member) -> tuple[str, str]:
    values = {each.name: each.value for each in call(member, ConfigShowRequest()).settings}
    return values["archive-url"], values["max-txn-ops"]


def test_standby_keeps_its_own_settings(lab: Lab, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/archive"
    source = lab.member(rusd_command()).start()
    call(source, ConfigSetRequest(name="archive-url", value=url))
    call(source, ConfigSetRequest(name="max-txn-ops", value="100"))
    standby = lab.standby(source, FORWARD)
    wait_phase(standby, pb.FOLLOWING)
    assert _values(standby) == ("none", "128")
    call(standby, ConfigSetRequest(name="max-txn-ops", value="200"))
    assert _values(source) == (url, "100")
    promote(standby)
    assert _values(standby) == ("none", "200")
