"""`rusd --help` is short, and `rusd --help-all` is complete and accurate."""

import re

import pytest

from rusd.cli import SUBCOMMANDS
from rusd.cli.help_text import HELP_SECTIONS
from rusd.config.flags import FLAGS, IGNORED
from tests.unit.cli.test_server import run_in_process

_LISTED = [name for name in SUBCOMMANDS if name != "statefulset"]


@pytest.fixture(scope="module")
def help_output() -> str:
    """The output of `rusd --help-all` without a terminal."""
    return run_in_process("--help-all").stdout


def test_help_lists_every_flag_in_etcds_groups(help_output: str) -> None:
    for name in FLAGS:
        assert f"  --{name} " in help_output
    for group in ("Member:", "Clustering:", "Security:", "Logging:", "Unsafe:"):
        assert f"\n{group}\n" in help_output
    assert "(default: http://localhost:2379)" in " ".join(help_output.split())
    assert max(map(len, help_output.splitlines())) <= 100


def test_short_help_fits_on_a_screen_and_points_to_all_flags() -> None:
    text = run_in_process("--help").stdout
    assert len(text.splitlines()) <= 40
    assert [each for each in (*_LISTED, "--data-dir", "--help-all") if each not in text] == []
    assert "(default: ${name}.etcd)" in text
    assert run_in_process("-h").stdout == run_in_process("-help").stdout == text


@pytest.mark.parametrize(
    ("command", "equivalent"),
    [("help", "--help"), ("version", "--version"), ("help ctl put", "ctl put --help")],
)
def test_help_and_version_also_work_as_commands(command: str, equivalent: str) -> None:
    result = run_in_process(*command.split())
    assert (result.exit_code, result.stdout) == (0, run_in_process(*equivalent.split()).stdout)


def test_help_never_runs_the_command() -> None:
    assert "Usage: rusd ctl del" in run_in_process("help", "ctl", "del", "--").stdout


def test_help_lists_ignored_flags_separately(help_output: str) -> None:
    _, _, ignored_section = help_output.partition(f"{IGNORED.value}:")
    ignored_section, _, _ = ignored_section.partition(f"{next(iter(HELP_SECTIONS))}:")
    shown = set(re.findall(r"^  --([a-z0-9-]+) ", ignored_section, flags=re.M))
    assert shown == {name for name, flag in FLAGS.items() if flag.support is IGNORED}


def test_help_has_an_untruncated_summary_of_each_command(help_output: str) -> None:
    lines = help_output.splitlines()
    section = lines[lines.index("Commands:") + 1 : lines.index("General:")]
    shown = dict(line.split(maxsplit=1) for line in section if line[2:3].strip())
    assert list(shown) == _LISTED
    assert "..." not in "".join(section)
    for name in SUBCOMMANDS:
        result = run_in_process(name, "--help")
        assert (result.exit_code, result.stderr) == (0, "")
        assert result.stdout.startswith(f"Usage: rusd {name} ")


def test_exit_statuses_match_the_help() -> None:
    statuses = [
        run_in_process(word).exit_code for word in ("--no-such", "--election-timeout=1", "--help")
    ]
    assert statuses == [2, 1, 0]
