"""`rusd demo`, the first command that a new user runs."""

import json
import os
import pty
import re
import signal
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.integration.console.conftest import OpenPage
from tests.support.files import count_readable
from tests.support.members import wait_for

_TIMEOUT_S = 60.0


class Terminal:
    """Runs a command in a pseudo-terminal."""

    def __init__(self, *command: str) -> None:
        pid, self.fd = pty.fork()
        if pid == 0:
            # A command in a new terminal does not ignore SIGHUP, even if pytest runs under nohup.
            signal.signal(signal.SIGHUP, signal.SIG_DFL)
            os.execv(command[0], command)
        self.pid = pid
        self.output = ""

    def wait_for_output(self, pattern: str) -> re.Match[str]:
        """Waits for output that matches `pattern` after the previous match, and returns
        the match.
        """
        deadline = time.monotonic() + _TIMEOUT_S
        while not (match := re.search(pattern, self.output)):
            assert count_readable([self.fd], deadline - time.monotonic()), self.output
            self.output += os.read(self.fd, 4096).decode()
        self.output = self.output[match.end() :]
        return match


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    demo = Terminal(str(Path(sys.executable).with_name("rusd")), "demo")
    yield demo
    with suppress(ChildProcessError):  # the test has waited for it
        if not os.waitpid(demo.pid, os.WNOHANG)[0]:
            os.kill(demo.pid, signal.SIGTERM)
            os.waitpid(demo.pid, 0)
    os.close(demo.fd)


@pytest.mark.soak
def test_demo_restores_a_deleted_prefix(terminal: Terminal, open_page: OpenPage) -> None:
    terminal.wait_for_output("q: quit")
    os.write(terminal.fd, b"d")
    url = terminal.wait_for_output(r"http://\S+#/history/config/\?revision=\d+")[0]
    page = open_page(url)
    status = page.get_by_role("status").filter(has_text="revision")
    expect(status).to_contain_text(", 3 keys")
    expect(page.get_by_text(f"restore --endpoints={url.partition('/console')[0]}")).to_be_visible()
    page.get_by_role("button", name="Next change").click()
    expect(status).to_contain_text(", 0 keys")
    os.write(terminal.fd, b"r")
    terminal.wait_for_output("restored 3 keys")
    page.goto(f"{url.partition('#')[0]}#/keys/config/database")
    expect(page.get_by_text("db.internal")).to_be_visible()


def test_demo_kills_and_restarts_leader(terminal: Terminal) -> None:
    url = terminal.wait_for_output(r"(http://\S+)/console")[1]
    terminal.wait_for_output("q: quit")
    os.write(terminal.fd, b"k")
    killed = terminal.wait_for_output(r"killed (m\d); failover to (?!\1)m\d")[1]
    os.write(terminal.fd, b"s")
    terminal.wait_for_output(f"{killed} has restarted")
    key_count = 0
    while key_count < 3:  # wait for the sample traffic
        body = json.dumps({"key": "AA==", "range_end": "AA==", "count_only": True}).encode()
        with urllib.request.urlopen(f"{url}/v3/kv/range", body, _TIMEOUT_S) as response:
            key_count = int(json.load(response).get("count", 0))
    with urllib.request.urlopen(f"{url}/v3/overview/members", b"{}", _TIMEOUT_S) as response:
        assert b"unsafe" not in response.read(), "the console must not open with a warning"
    os.write(terminal.fd, b"q")
    terminal.wait_for_output("removed their data")
    assert os.waitpid(terminal.pid, 0)[1] == 0


@pytest.mark.soak
def test_demo_removes_its_data_when_the_terminal_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    terminal: Terminal = request.getfixturevalue("terminal")
    terminal.wait_for_output("q: quit")
    assert any(tmp_path.iterdir())
    os.kill(terminal.pid, signal.SIGHUP)
    wait_for(lambda: not any(tmp_path.iterdir()), _TIMEOUT_S, "the removal of the data")
