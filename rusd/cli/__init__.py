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
_UNUSED: Final[dict[str, dict[str, object]]] = {
    "google.protobuf.descriptor_pb2": {},
    "google.protobuf.internal.well_known_types": {"WKTBASES": {}},
}
"""Modules that protobuf imports when messages are defined, and what it takes from them."""
_DEFERRED: Final = (
    "asyncio",
    "grpc.aio",
    "grpc_health",
    "grpc_reflection",
    "grpc_tools",
    "inspect",
)
"""Modules that grpcio imports, if they are installed, and that a blocking client does not use."""


def _load_messages() -> None:
    """Load etcd's messages without what protobuf would load for them in vain.

    Since 7.37 it imports descriptor_pb2, and with it all of its implementation in Python. That
    would be a fifth of a `put`. A fifteenth would be the methods of Google's own messages, such as
    Timestamp, with `datetime` and `calendar`. Empty modules stand in their places meanwhile; this
    process has no other thread that could see them.
    """
    for name, content in _UNUSED.items():
        sys.modules[name] = ModuleType(name)
        vars(sys.modules[name]).update(content)
    with suppress(Exception):  # the command imports them again, and would say what is wrong
        importlib.import_module("rusd.client.methods")
    for name in _UNUSED:
        del sys.modules[name]


def _load_grpc() -> None:
    """Load grpcio without asyncio, which is half of its import time. Only `check` uses asyncio.

    Stand-ins take the place of the modules meanwhile, and import the real ones if they are used.
    """

    def attribute(module: str, name: str) -> object:
        if name.startswith("__"):
            raise AttributeError(name)
        if sys.modules.get(module) is stand_ins[module]:
            del sys.modules[module]
        value = vars(stand_ins[module])[name] = getattr(importlib.import_module(module), name)
        return value

    stand_ins = {name: ModuleType(name) for name in _DEFERRED if name not in sys.modules}
    for name, stand_in in stand_ins.items():
        vars(stand_in)["__getattr__"] = partial(attribute, name)
    sys.modules.update(stand_ins)
    try:
        importlib.import_module("grpc")
    finally:
        for name, stand_in in stand_ins.items():
            if sys.modules.get(name) is stand_in:
                del sys.modules[name]


def main() -> NoReturn:
    """Run the `rusd` command; a subcommand without the server's module, which loads slowly."""
    name = sys.argv[1] if len(sys.argv) > 1 else ""
    if name in COMMANDS:
        gc.set_threshold(50_000)  # loading leaves no garbage, and searching for it takes time
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # else it logs each failed handshake
        if name == "ctl" and sys.modules.keys().isdisjoint(_UNUSED):
            _load_messages()
            _load_grpc()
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
