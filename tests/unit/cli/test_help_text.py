"""`rusd --help` is complete and accurate."""

import re

import pytest

from rusd.cli import SUBCOMMANDS
from rusd.cli.help_text import HELP_SECTIONS
from rusd.config.flags import FLAGS, IGNORED
from tests.unit.cli.test_server import here


@pytest.fixture(scope="module")
def page() -> str:
    """The output of `rusd --help` without a terminal."""
    return here("--help").stdout


def test_it_has_every_flag_in_etcds_groups_on_lines_of_a_page(page: str) -> None:
    for name in FLAGS:
        assert f"  --{name} " in page
    for group in ("Member:", "Clustering:", "Security:", "Logging:", "Unsafe:"):
        assert f"\n{group}\n" in page
    assert "(http://localhost:2379)" in page
    assert max(map(len, page.splitlines())) <= 100
    assert here("-h").stdout == here("-help").stdout == page


def test_flags_without_effect_stand_apart(page: str) -> None:
    _, _, apart = page.partition(f"{IGNORED.value}:")
    apart, _, _ = apart.partition(f"{next(iter(HELP_SECTIONS))}:")
    shown = set(re.findall(r"^  --([a-z0-9-]+) ", apart, flags=re.M))
    assert shown == {name for name, flag in FLAGS.items() if flag.support is IGNORED}


def test_it_has_a_whole_sentence_for_each_command_that_there_is(page: str) -> None:
    lines = page.splitlines()
    section = lines[lines.index("Commands:") + 1 : lines.index("General:")]
    shown = dict(line.split(maxsplit=1) for line in section if line[2:3].strip())
    assert list(shown) == list(SUBCOMMANDS)
    assert "..." not in "".join(section)
    for name in shown:
        helped = here(name, "--help")
        assert (helped.exit_code, helped.stderr) == (0, "")
        assert helped.stdout.startswith(f"Usage: rusd {name} ")


def test_what_it_says_of_exit_statuses_holds() -> None:
    statuses = [here(word).exit_code for word in ("--no-such", "--election-timeout=1", "--help")]
    assert statuses == [2, 1, 0]
