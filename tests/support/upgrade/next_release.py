"""Builds a synthetic next release of rusd, by editing a copy of the current source text.

It has the next minor version, the next feature level, one more check in `rusd doctor`, and a change
of the protocol.
"""

import shutil
import subprocess
import sys
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final, NamedTuple

import rusd
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL

ROOT: Final = Path(__file__).parents[3]
_MAJOR, _MINOR = map(int, rusd.__version__.split(".")[:2])
NEXT_VERSION: Final = f"{_MAJOR}.{_MINOR + 1}.0"
NEW_ENTRY_MESSAGE: Final = "applied an entry of the next release"
"""What a member prints for each entry of the new kind, which a leader proposes periodically."""

Command = tuple[str, ...]
"""The program and arguments that run a release of rusd."""


class ProtocolChange(NamedTuple):
    """A protocol change: source edits as (file, old, new), and its feature level key."""

    edits: tuple[tuple[str, str, str], ...]
    line: str


CHANGES: Final = {
    "entry": ProtocolChange(
        (
            ("rusd/statemachine/entry.py", "    LEVEL = 25\n", "    LEVEL = 25\n    TAG = 99\n"),
            (
                "rusd/statemachine/apply.py",
                "    RequestKind.LEVEL: ord,\n",
                "    RequestKind.LEVEL: ord, RequestKind.TAG: bytes,\n",
            ),
            (
                "rusd/statemachine/apply.py",
                "            RequestKind.LEVEL: self._raise_feature_level,\n",
                "            RequestKind.LEVEL: self._raise_feature_level,\n"
                "            RequestKind.TAG: lambda tag: "
                f"print({NEW_ENTRY_MESSAGE!r}, flush=True) or (keyspace.revision, tag),\n",
            ),
            (
                "rusd/node/lease_expiry.py",
                "        self._scan_for_checkpoints()\n",
                "        self._scan_for_checkpoints()\n"
                "                self._proposer.propose("
                "RequestKind.TAG, b'x', b'x', MEMBER_CALLER, 0)\n",
            ),
        ),
        "entry TAG",
    ),
    "field": ProtocolChange(
        (
            (
                "protos/rpc.proto",
                "  bool ignore_lease = 6;\n",
                "  bool ignore_lease = 6;\n  string tag = 20;\n",
            ),
        ),
        "field etcdserverpb.PutRequest.tag",
    ),
    "message": ProtocolChange(
        (
            (
                "rusd/raft/message.py",
                "    TIMEOUT_NOW = 14\n",
                "    TIMEOUT_NOW = 14\n    GOSSIP = 15\n",
            ),
            (
                "rusd/raft/leader.py",
                "        self._ticks += 1\n",
                "        self._ticks += 1\n"
                "        for to, _ in self._peers:\n"
                "            core.messages.append(Message(15, to, core.id, core.term))\n",
            ),
        ),
        "message GOSSIP",
    ),
}


def build_next_release(directory: Path, change: ProtocolChange, *, is_gated: bool) -> Command:
    """Builds the next release with `change` in `directory`, and returns the command that runs it.

    With `is_gated`, the change has its line in `FEATURE_MIN_LEVELS`.
    """
    for part in ("rusd", "protos"):
        shutil.copytree(ROOT / part, directory / part, ignore=shutil.ignore_patterns("*.so"))
    line = f'"{change.line}": {MAX_FEATURE_LEVEL + 1}, ' if is_gated else ""
    _edit_sources(directory, change.edits, line)
    if any(name.startswith("protos/") for name, _, _ in change.edits):
        subprocess.run([sys.executable, directory / "protos" / "generate.py"], check=True)
    program = (
        f"import sys; sys.path.insert(0, {str(directory)!r}); from rusd.cli import main; main()"
    )
    return sys.executable, "-P", "-c", program


def relabel_as_next_release(build: Path, directory: Path) -> None:
    """Copies the package in `build` to `directory`, with the next version and feature level.

    It changes no protocol, so a compiled build need not be compiled again.
    """
    shutil.copytree(build / "rusd", directory / "rusd")
    for library in build.glob("*.so"):
        shutil.copy(library, directory)
    # Only this client relies on defaults, in which mypyc has inlined the previous level.
    hello = "hello = Hello(ConnectionType.ASK,"
    edit = "rusd/peers/bootstrap_client.py", hello, f"{hello} level={MAX_FEATURE_LEVEL + 1},"
    _edit_sources(directory, (edit,), "")


def _edit_sources(directory: Path, changes: tuple[tuple[str, str, str], ...], line: str) -> None:
    """Applies `changes`, raises the version and the level, and adds a line of feature levels."""
    edits = (
        *changes,
        ("rusd/__init__.py", f'"{rusd.__version__}"', f'"{NEXT_VERSION}"'),
        ("rusd/diagnosis/findings.py", '= "upgrade"\n', '= "upgrade"\n    NEXT = "next"\n'),
        (
            "rusd/runtime/feature_levels.py",
            f"LEVEL: Final = {MAX_FEATURE_LEVEL}\n",
            f"LEVEL: Final = {MAX_FEATURE_LEVEL + 1}\n",
        ),
        (
            "rusd/runtime/feature_levels.py",
            "RELEASE_BY_LEVEL: Final = {",
            f'RELEASE_BY_LEVEL: Final = {{{MAX_FEATURE_LEVEL + 1}: "{NEXT_VERSION}", ',
        ),
        (
            "rusd/runtime/feature_levels.py",
            "FEATURE_MIN_LEVELS: Final[Mapping[str, int]] = {",
            f"FEATURE_MIN_LEVELS: Final[Mapping[str, int]] = {{{line}",
        ),
    )
    for name, before, after in edits:
        text = (directory / name).read_text()
        assert text.count(before) == 1, f"{name} must contain once: {before}"
        (directory / name).write_text(text.replace(before, after))
        Path(cache_from_source(str(directory / name))).unlink(missing_ok=True)
