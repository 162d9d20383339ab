"""`rusd demo`, the first command that a new user runs."""

import json
import os
import pty
import re
import select
import sys
import time
import urllib.request
from pathlib import Path

SECONDS = 60.0


class Terminal:
    """Runs a command in a pseudo-terminal."""

    def __init__(self, *command: str) -> None:
        pid, self.file = pty.fork()
        if pid == 0:
            os.execv(command[0], command)
        self.pid, self.shown = pid, ""

    def wait(self, pattern: str) -> re.Match[str]:
        """Waits for output that matches `pattern` after the previous match, and returns
        the match.
        """
        deadline = time.monotonic() + SECONDS
        while not (found := re.search(pattern, self.shown)):
            assert select.select([self.file], [], [], deadline - time.monotonic())[0], self.shown
            self.shown += os.read(self.file, 4096).decode()
        self.shown = self.shown[found.end() :]
        return found


def test_a_leader_is_killed_and_comes_back() -> None:
    terminal = Terminal(str(Path(sys.executable).with_name("rusd")), "demo")
    url = terminal.wait(r"(http://\S+)/console")[1]
    terminal.wait("q: end")
    os.write(terminal.file, b"k")
    killed = terminal.wait(r"(m\d) was killed; (?!\1)m\d leads")[1]
    os.write(terminal.file, b"s")
    terminal.wait(f"{killed} is back")
    found = 0
    while found < 3:  # wait for the sample traffic
        body = json.dumps({"key": "AA==", "range_end": "AA==", "count_only": True}).encode()
        with urllib.request.urlopen(f"{url}/v3/kv/range", body, SECONDS) as answer:
            found = int(json.load(answer).get("count", 0))
    with urllib.request.urlopen(f"{url}/v3/overview/members", b"{}", SECONDS) as answer:
        assert b"unsafe" not in answer.read(), "the console must not open with a warning"
    os.write(terminal.file, b"q")
    terminal.wait("data is removed")
    assert os.waitpid(terminal.pid, 0)[1] == 0
