"""A helper subprocess that a test controls with JSON lines: one response per request."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

END_SECONDS = 10.0


class ChildError(RuntimeError):
    """The helper process failed to start, exited, or reported an error."""


class Child:
    """Runs `python -m <module> <arguments>`, whose first line describes its resources or
    an error.
    """

    def __init__(self, module: str, *arguments: object) -> None:
        """Starts the process. Raises ChildError if its setup fails."""
        self.process = subprocess.Popen(
            [sys.executable, "-m", module, *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[2],
        )
        try:
            self.made = self._answer()
        except ChildError:
            self.close()
            raise

    def ask(self, request: object) -> dict[str, Any]:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(request).encode() + b"\n")
        self.process.stdin.flush()
        return self._answer()

    def close(self) -> None:
        """Stops the process by closing its stdin, and kills it if it does not exit."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        try:
            self.process.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(END_SECONDS)
        self.process.stdout.close()

    def _answer(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise ChildError(f"{self.process.args!r} exited: {self.process.wait(END_SECONDS)}")
        answer: dict[str, Any] = json.loads(line)
        if "error" in answer:
            raise ChildError(answer["error"])
        return answer


def say(answer: dict[str, object]) -> None:
    """Writes a response to the parent. Called in the helper process."""
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()
