"""The pytest plugin, tested in separate pytest sessions."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]

_HELPERS_SOURCE = """
    import base64
    import pytest

    def put(member, key):
        with member.gateway() as gateway:
            gateway.call("kv/put", key=base64.b64encode(key).decode(), value="")

    def keys(member):
        with member.gateway() as gateway:
            found = gateway.call("kv/range", key="AA==", range_end="AA==")
            return [base64.b64decode(each["key"]) for each in found.get("kvs", ())]
"""


def run(pytester: pytest.Pytester, tests: str, *arguments: str) -> pytest.RunResult:
    """Runs a pytest session with these tests and any test files created earlier."""
    pytester.makepyfile(f"{_HELPERS_SOURCE}{tests}")
    return pytester.run(
        sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-v", *arguments, timeout=100
    )


FIXTURE_TESTS = {
    "own": """
    @pytest.mark.parametrize("number", [1, 2])
    def test_it(rusd_server, number):
        assert keys(rusd_server) == []
        put(rusd_server, b"a")
        rusd_server.kill()
        rusd_server.start()
        assert keys(rusd_server) == [b"a"]
    """,
    "shared": """
    pids = set()

    @pytest.mark.parametrize("number", [1, 2, 3])
    def test_it(rusd_shared_server, number):
        pids.add(rusd_shared_server.pid)
        assert len(pids) == 1
        assert keys(rusd_shared_server) == []
        put(rusd_shared_server, b"a")
    """,
    "marked": """
    pytestmark = pytest.mark.rusd("--max-txn-ops=7", size=1)

    def test_one(rusd_server):
        assert "--max-txn-ops=7" in rusd_server.arguments()
        assert "--unsafe-no-fsync" in rusd_server.arguments()

    def test_some(rusd_cluster):
        (member,) = rusd_cluster.members
        assert "--max-txn-ops=7" in member.arguments()

    @pytest.mark.rusd(fsync=True)
    def test_nearest(rusd_server):
        assert "--unsafe-no-fsync" not in rusd_server.arguments()
    """,
    "cluster": """
    def test_it(rusd_cluster):
        assert len(set(rusd_cluster.endpoints)) == len(set(rusd_cluster.client_urls)) == 3
        first = rusd_cluster.leader()
        put(first, b"a")
        first.kill()
        put(rusd_cluster.leader(), b"b")
        first.start()
        assert [keys(member) for member in rusd_cluster.members] == [[b"a", b"b"]] * 3
    """,
}
"""Tests of each fixture's documented behavior."""


@pytest.mark.medium
def test_fixtures_behave_as_documented(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        **{f"test_{name}": _HELPERS_SOURCE + tests for name, tests in FIXTURE_TESTS.items()}
    )
    run(pytester, "", "--strict-markers").assert_outcomes(passed=9)


@pytest.mark.soak
def test_failure_report_shows_the_members_log(
    pytester: pytest.Pytester,
) -> None:
    """The startup lines precede the test, and are omitted."""
    tests = """
    def test_it(rusd_server):
        rusd_server.stop()
        assert False

    def test_quiet(rusd_server):
        assert False
    """
    result = run(pytester, tests)
    result.assert_outcomes(failed=2)
    result.stdout.fnmatch_lines(
        [
            "*log of rusd_server default*",
            "*received signal*",
            "*log of rusd_server default*",
            "nothing since the test began",
        ]
    )
    result.stdout.no_fnmatch_line("*ready to serve client requests*")


@pytest.mark.medium
def test_fork_server_exits_without_output(pytester: pytest.Pytester) -> None:
    """Both before and after the fork server has imported rusd."""
    for seconds in (0, 2):
        program = f"import time, rusd.testing as t; t.fork_server(); time.sleep({seconds})"
        ended = pytester.run(sys.executable, "-c", program, timeout=100)
        assert (ended.ret, ended.outlines, ended.errlines) == (0, [], [])


@pytest.mark.soak
@pytest.mark.slow
def test_documentation_examples_pass(pytester: pytest.Pytester) -> None:
    page = (Path(__file__).parents[3] / "docs" / "python" / "client.md").read_text()
    chapter = page[page.index("## Test with a real server") :]
    examples = re.findall(r"^```python\n(.*?)^```", chapter, flags=re.M | re.S)
    plugins, others, machine, partitions = (each for each in examples if "rusd" in each)
    pytester.makepyfile(test_machine=machine, test_partitions=partitions)
    pytester.makepyfile(test_plugin=plugins, test_others=f"{others}\n    test_it = setUp\n")
    pytester.run(sys.executable, "-m", "pytest", timeout=100).assert_outcomes(passed=5)


@pytest.mark.soak
@pytest.mark.slow
def test_concurrent_sessions_do_not_interfere(pytester: pytest.Pytester) -> None:
    """This is how pytest-xdist runs its workers."""
    pytester.makepyfile(
        f"""{_HELPERS_SOURCE}
    @pytest.mark.parametrize("number", range(3))
    def test_it(rusd_server, number):
        put(rusd_server, b"a")
        assert keys(rusd_server) == [b"a"]
        rusd_server.restart()
        assert keys(rusd_server) == [b"a"]
    """
    )
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    sessions = [pytester.popen(command, stdin=subprocess.DEVNULL) for _ in range(3)]
    for session in sessions:
        output, _ = session.communicate(timeout=100)
        assert session.returncode == 0, output.decode()


@pytest.mark.medium
def test_session_without_members_starts_no_fork_server(pytester: pytest.Pytester) -> None:
    tests = """
    def test_it():
        import sys
        from rusd.testing import processes
        assert processes._current_fork_server is None
        assert "rusd.server.run" not in sys.modules
        assert "http.client" not in sys.modules
    """
    run(pytester, tests).assert_outcomes(passed=1)


@pytest.mark.soak
def test_fork_server_starts_after_collection(pytester: pytest.Pytester) -> None:
    tests = """
    def test_first():
        from rusd.testing import processes
        assert processes._current_fork_server is not None

    def test_second(rusd_shared_server):
        pass
    """
    run(pytester, tests).assert_outcomes(passed=2)
    run(pytester, tests, "--collect-only").stdout.fnmatch_lines(["*2 tests collected*"])
