"""The fork server of `rusd.testing`, with lower size thresholds, and with subcommands."""

import importlib
from typing import Final, NoReturn

from rusd.cli.server import serve
from rusd.extensions import EXTENSIONS
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.node.environment import Environment
from rusd.node.limits import ReplicationLimits
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.server.start import start_member
from rusd.storage.wal import WalLimits
from rusd.testing import forkserver

_ENVIRONMENT: Final = Environment(
    wal_limits=WalLimits(segment_bytes=128 << 10),
    keyspace_limits=KeyspaceLimits(
        KeyCountRules(max_small_request_keys=60, max_unprepared_keys=10)
    ),
    replication_limits=ReplicationLimits(
        catch_up_entry_bytes=0, truncation_step_entries=1, health_interval_s=0.2
    ),
)


def main(client_pid: int) -> None:
    """Serves the process `client_pid`."""
    for module in ("rusd.cli.ctl.snapshot", "rusd.cli.archive", "rusd.backup.restore"):
        importlib.import_module(module)
    forkserver.main(client_pid, _run_command)


def _run_command(arguments: list[str]) -> NoReturn:
    if arguments[0].startswith("-"):
        start_member(arguments, EXTENSIONS, _ENVIRONMENT)
    serve.main(arguments, prog_name="rusd")
