"""The `rusd` command. Without a subcommand, it runs the server and takes etcd's flags."""

import gc
import os
import sys
from contextlib import ExitStack
from typing import Final, NoReturn

from rusd import unsupported_python_message

SUBCOMMANDS: Final = {
    "init": "rusd.cli.setup.members:init",
    "invite": "rusd.cli.setup.members:invite",
    "join": "rusd.cli.setup.members:join",
    "leave": "rusd.cli.setup.members:leave",
    "reset": "rusd.cli.setup.members:reset",
    "move": "rusd.cli.setup.members:move",
    "recover": "rusd.cli.setup.members:recover",
    "cert": "rusd.cli.setup.cert:cert",
    "config": "rusd.cli.ctl.cluster_settings:config",
    "status": "rusd.cli.ctl.status:status",
    "context": "rusd.cli.ctl.context:context",
    "demo": "rusd.cli.demo:demo",
    "healthcheck": "rusd.cli.ctl.healthcheck:healthcheck",
    "snapshot": "rusd.cli.ctl.snapshot:snapshot",
    "archive": "rusd.cli.archive:archive",
    "ctl": "rusd.cli.ctl:ctl",
    "check": "rusd.cli.ctl:check",
    "quota": "rusd.cli.ctl.prefix_quotas:quota",
    "upgrade": "rusd.cli.ctl.upgrade:upgrade",
    "standby": "rusd.cli.ctl.standby:standby",
    "doctor": "rusd.cli.ctl.doctor:doctor",
    "conflict": "rusd.cli.conflict:conflict",
    "show": "rusd.cli.show:show",
    "statefulset": "rusd.cli.ctl.statefulset:statefulset",
}
"""Maps each subcommand to the `module:attribute` that defines it, in the order of `--help`."""
COMPLETION_VARIABLE: Final = "_RUSD_COMPLETE"
"""The environment variable through which a shell requests completions from click."""


def main() -> NoReturn:
    """Runs the `rusd` command with `sys.argv`, and exits with its exit code."""
    # Run the garbage collector less often. A command's start mostly imports modules, which leaves
    # no garbage.
    gc.set_threshold(50_000)
    # Imported here to avoid a cycle: `rusd.cli.server` imports this module.
    from rusd.cli.server import serve

    with ExitStack() as stack:
        if len(sys.argv) > 1 and sys.argv[1] in SUBCOMMANDS:
            # Import `process` before setting GRPC_VERBOSITY below. It records the caller's
            # environment at import, and child programs must not inherit that variable.
            from rusd.cli import process

            # Otherwise grpcio would log each failed TLS handshake to stderr.
            os.environ.setdefault("GRPC_VERBOSITY", "NONE")
            process.prepare_streams()
            stack.enter_context(process.dying_of_signals())
        # Freezing all objects skips the garbage collection at exit, which took 15% of the run time
        # of `rusd ctl put`.
        stack.callback(gc.freeze)
        try:
            serve.main(prog_name="rusd", windows_expand_args=False)
        except ModuleNotFoundError:
            # On a Python version that is too new for the server, the server's dependencies are not
            # installed. Client commands still work, because those packages are imported only on
            # first use. If a command fails to import a module on such a Python, explain why.
            if message := unsupported_python_message():
                sys.exit(f"rusd: {message}")
            raise
