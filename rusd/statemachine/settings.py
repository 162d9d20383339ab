"""The replicated rows of the settings that belong to the cluster.

The values are opaque text here. `rusd.config.cluster_settings` defines them, and
`rusd.maintenance.cluster_settings` changes them and puts them in force.
"""

from collections.abc import Callable
from typing import Final

from rusd.mvcc.store.backend import scan_prefix
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.metadata import SETTING_ROW_PREFIX
from rusd.pb.settings_pb2 import Setting, SettingChange


class SettingRows:
    """The settings that the cluster stores, cached from the state table."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace: Final = keyspace
        self._rows: dict[str, Setting] = {}
        self.on_change: list[Callable[[], None]] = []
        """Called after an entry that has changed a setting, and after a snapshot is installed."""
        self.reload()
        self.has_unnotified_changes = False

    def reload(self) -> None:
        """Reads the rows from the state table. Raises CorruptBackendError."""
        rows = scan_prefix(self._keyspace.backend.state, SETTING_ROW_PREFIX)
        settings = [Setting.FromString(row) for _, row in rows]
        self._rows = {setting.name: setting for setting in settings}
        self.has_unnotified_changes = True

    def get(self, name: str) -> str:
        """Returns the stored value of a setting; empty if it has none."""
        return self.row(name).value

    def row(self, name: str) -> Setting:
        """Returns a setting's row. Its origin is MEMBER if the cluster stores no value."""
        return self._rows.get(name) or Setting(name=name)

    def apply(self, change: SettingChange) -> None:
        """Replaces a row, unless it has changed since `change` was proposed."""
        setting = change.setting
        if self.row(setting.name) != change.expected:
            return
        row_name = SETTING_ROW_PREFIX + setting.name.encode()
        if setting.origin == Setting.MEMBER:
            self._rows.pop(setting.name, None)
            self._keyspace.set_state_row(row_name, None)
        else:
            self._rows[setting.name] = setting
            self._keyspace.set_state_row(row_name, setting.SerializeToString())
        self.has_unnotified_changes = True

    def notify_listeners(self) -> None:
        """Runs the `on_change` callbacks."""
        self.has_unnotified_changes = False
        for callback in list(self.on_change):
            callback()
