"""The `rusd` command: without a subcommand it is the server, with etcd's flags."""

import gc
import importlib
import os
import sys
from contextlib import suppress
from functools import partial
from types import ModuleType
from typing import Final, NoReturn

COMMANDS: Final = {
    "demo": "rusd.cli.demo",
    "healthcheck": "rusd.cli.ctl.healthcheck",
    "snapshot": "rusd.cli.ctl.snapshot",
    "archive": "rusd.cli.archive",
    "ctl": "rusd.cli.ctl",
    "check": "rusd.cli.ctl",
    "upgrade": "rusd.cli.ctl.upgrade",
    "doctor": "rusd.cli.ctl.doctor",
    "conflict": "rusd.cli.conflict",
}
"""The subcommands, and the modules that have them."""
COMPLETION: Final = "_RUSD_COMPLETE"
"""The variable by which a shell asks for completion, which click answers."""


def main() -> NoReturn:
    """Run the `rusd` command; a subcommand without the server's module, which loads slowly."""
    name = sys.argv[1] if len(sys.argv) > 1 else ""
    if name in COMMANDS:
        gc.set_threshold(50_000)  # loading leaves no garbage, and searching for it takes time
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # else it logs each failed handshake
        command = getattr(importlib.import_module(COMMANDS[name]), name)
        try:
            command.main(
                sys.argv[2:], f"rusd {name}", windows_expand_args=False, max_content_width=100
            )
        finally:
            gc.freeze()  # Python's end searches all other objects for cycles: 15% of `ctl put`
    else:
        from rusd.cli.start import has_flags_alone, start

        if COMPLETION not in os.environ and has_flags_alone(sys.argv[1:]):
            start(sys.argv[1:])
        from rusd.cli.server import serve

        serve.main(prog_name="rusd", windows_expand_args=False)
    raise SystemExit(0)
