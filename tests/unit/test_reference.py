"""The reference pages that `make docs` generates from the code are complete."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from rusd.config.flags import FLAGS
from tests.support.declared_rpcs import ROUTES

pytestmark = pytest.mark.medium

_ROOT = Path(__file__).parents[2]


Pages = dict[str, list[list[str]]]


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> Pages:
    """The rows of each page's tables, by the page's name."""
    directory = tmp_path_factory.mktemp("reference")
    subprocess.run([sys.executable, _ROOT / "docs/site/reference.py", directory], check=True)
    return {
        path.stem: [*map(row_cells, table_rows(path.read_text()))] for path in directory.iterdir()
    }


def table_rows(page: str) -> list[str]:
    """Returns the rows of a page's Markdown tables, without the headers."""
    return re.findall(r"^\| (`.+) \|$", page, re.MULTILINE)


def row_cells(row: str) -> list[str]:
    """Returns the text of each cell in a table row."""
    return [text.strip(" `").replace("\\|", "|") for text in re.split(r"(?<!\\)\|", row)]


def test_reference_lists_each_flag_once_with_its_default_and_help(pages: Pages) -> None:
    shown = [row for row in pages["flags"] if len(row) == 3]
    assert sorted(shown) == sorted(
        [f"--{name} {flag.value_type.metavar}", flag.default, flag.help]
        for name, flag in FLAGS.items()
    )


@pytest.mark.extensions
def test_reference_lists_each_documented_metric(pages: Pages) -> None:
    documented = re.findall(
        r"^\| `(rusd_\w+)` \|", (_ROOT / "docs/reference/metrics.md").read_text(), re.M
    )
    assert documented
    assert {row[0] for row in pages["metrics"]}.issuperset([*documented, "etcd_server_has_leader"])


@pytest.mark.extensions
def test_each_served_metric_of_rusd_is_documented(pages: Pages) -> None:
    text = (_ROOT / "docs/reference/metrics.md").read_text()
    documented = {row_cells(row)[0] for row in table_rows(text)}
    served = {row[0] for row in pages["metrics"] if row[0].startswith("rusd_")}
    assert served
    assert not served - documented, "add these to docs/reference/metrics.md"


def test_reference_lists_each_method_with_its_gateway_paths(pages: Pages) -> None:
    shown = {(row[0], path) for row in pages["api"] for path in row[1].split("` `")}
    methods = ((route.method.decode().rpartition("/")[2], path) for path, route in ROUTES.items())
    assert shown.issuperset(methods)
