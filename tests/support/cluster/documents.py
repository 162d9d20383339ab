"""Extracts the commands of a documentation page, and runs them in isolated namespaces."""

import os
import re
import subprocess
import textwrap
from pathlib import Path
from typing import Final

from tests.support.members import UNSHARE_COMMAND

ROOT: Final = Path(__file__).parents[3]
_CODE_BLOCK: Final = re.compile(
    r"<!-- test: ([^\n]+) -->|(?:<!-- (not run: [^\n]+) -->\n)? *```(sh|python)\n(.*?)^ *```$",
    re.DOTALL | re.MULTILINE,
)


def extract_commands(markdown: str) -> str:
    """Returns a shell script of the runnable code blocks, in order.

    A comment `<!-- test: COMMANDS -->` adds what happens between two blocks, such as a failure.
    """
    blocks = []
    for event, skip_reason, language, indented in _CODE_BLOCK.findall(markdown):
        code = textwrap.dedent(indented)
        if event:
            blocks.append(event)
        elif not skip_reason:
            is_python = language == "python"
            blocks.append(
                f"python - <<'END'\n{code}END\n" if is_python else re.sub(r"\bID\b", "$(ID)", code)
            )
    return "\n".join(blocks)


def run_isolated(script: str, directory: Path, venv: Path, *programs: Path) -> None:
    """Runs `script` in its own network, mount and PID namespaces, and asserts that it succeeds.

    The empty `directory` stands in for a checkout whose rusd is installed in `venv`. `programs` are
    further directories for PATH.
    """
    for name in ("Makefile", "cluster", "pyproject.toml", "requirements", "tests"):
        (directory / name).symlink_to(ROOT / name)
    (directory / ".venv").symlink_to(venv)
    (directory / "machine").mkdir()
    environment = {name: text for name, text in os.environ.items() if not name.startswith("ETCD")}
    environment["PATH"] = ":".join(map(str, (venv / "bin", *programs, os.environ["PATH"])))
    environment["XDG_CONFIG_HOME"] = str(directory / "config")
    # The default timeouts are too short for a busy machine.
    environment["ETCDCTL_DIAL_TIMEOUT"] = "1m"
    if "--command-timeout" not in script:
        environment["ETCDCTL_COMMAND_TIMEOUT"] = "1m"
    result = subprocess.run(
        [*UNSHARE_COMMAND, "bash", "-c", f"source tests/support/cluster/documents.sh\n{script}"],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=280,
        check=False,
    )
    assert result.returncode == 0, result.stdout[-5000:]
