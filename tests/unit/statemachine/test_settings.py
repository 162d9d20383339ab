"""The rows of the cluster's settings change by compare-and-swap."""

from rusd.pb.settings_pb2 import Setting, SettingChange
from tests.support.state_machine import StateMachine

ABSENT = Setting(name="hosts")
FIRST = Setting(name="hosts", value="a", origin=Setting.SET)
SECOND = Setting(name="hosts", value="b", origin=Setting.SET)


def test_setting_changes_only_from_its_expected_row(machine: StateMachine) -> None:
    heard: list[str] = []
    settings = machine.applier.settings
    settings.on_change.append(lambda: heard.append(settings.get("hosts")))
    for expected, setting in ((ABSENT, FIRST), (ABSENT, SECOND), (FIRST, ABSENT), (ABSENT, SECOND)):
        machine.apply(SettingChange(expected=expected, setting=setting))
        assert machine.load().settings.row("hosts") == settings.row("hosts")
    assert heard == ["a", "", "b"]


def test_listeners_hear_of_the_settings_in_a_snapshot(machine: StateMachine) -> None:
    heard: list[str] = []
    behind = machine.applier
    behind.settings.on_change.append(lambda: heard.append(behind.settings.get("hosts")))
    machine.restart()
    machine.apply(SettingChange(expected=ABSENT, setting=FIRST))
    snapshot = machine.load()
    behind.restore_snapshot(snapshot.keyspace, snapshot.lessor)
    assert heard == ["a"]
