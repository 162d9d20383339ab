"""`make release` prepares a copy of the checkout for one release, and then for the next."""

import re
import shutil
import sys
from contextlib import chdir
from pathlib import Path
from typing import Final

import pytest
import yaml
from click.testing import CliRunner, Result
from hatchling.builders.wheel import WheelBuilder

from cluster import release
from tests.support.programs import run_command

_ROOT: Final = Path(__file__).parents[3]
_URL: Final = "https://github.com/First-Owner/store"
_PAGES: Final = f"{_URL}/blob/v70.0.0/"


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the checkout whose changelog starts with version 70.0.0."""
    ignore = shutil.ignore_patterns("__pycache__", "*.so")
    for name in ("rusd", "cluster", "docs"):
        shutil.copytree(_ROOT / name, tmp_path / name, ignore=ignore)
    for file in (*_ROOT.glob("*.md"), _ROOT / "pyproject.toml", _ROOT / "LICENSE"):
        shutil.copy(file, tmp_path)
    (tmp_path / "CHANGELOG.md").write_text("## 70.0.0 (unreleased)\n")
    return tmp_path


def prepare(checkout: Path, version: str = "70.0.0", url: str = _URL) -> Result:
    with chdir(checkout):
        return CliRunner().invoke(release.main, [version, url], catch_exceptions=False)


@pytest.fixture
def released(checkout: Path) -> Path:
    result = prepare(checkout)
    assert result.exit_code == 0, result.output
    return checkout


def texts(directory: Path) -> dict[str, str]:
    return {
        str(file.relative_to(directory)): file.read_text(errors="replace")
        for file in directory.rglob("*")
        if file.is_file() and ".ruff_cache" not in file.parts
    }


def find(pattern: str, directory: Path) -> dict[str, list[str]]:
    """Returns the matches of a pattern by file."""
    matches = {name: re.findall(pattern, text) for name, text in texts(directory).items()}
    return {name: found for name, found in matches.items() if found}


@pytest.mark.soak
def test_release_leaves_no_relative_page_and_no_claim_of_being_unreleased(released: Path) -> None:
    for name in ("rusd", "cluster/helm/rusd", "rusd/data"):
        assert find(re.escape(_PAGES), released / name)
        assert find(rf"docs/(?<!{re.escape(_PAGES)}docs/)\S+\.md", released / name) == {}
    assert find(r"\]\((?!https:).*", released / "cluster/helm/rusd") == {}
    assert find("[Uu]nreleased|published yet|PyPI yet|not yet published", released) == {}
    # This fails if a message names a page in the middle of a line, which becomes too long.
    run_command(sys.executable, "-m", "ruff", "check", "rusd", cwd=released)
    run_command(sys.executable, "-m", "ruff", "format", "--check", "rusd", cwd=released)


@pytest.mark.soak
def test_pypi_page_opens_with_the_installation_and_links_to_the_tag(released: Path) -> None:
    with chdir(released):
        metadata = WheelBuilder(str(released)).metadata
        page = metadata.core.readme
    assert (metadata.version, metadata.core.urls["Repository"]) == ("70.0.0", _URL)
    commands = page.split("```")[1]
    assert re.search("pip install rusd.*\ndocker run .* ghcr.io/first-owner/rusd:70.0.0", commands)
    pictures = "https://raw.githubusercontent.com/First-Owner/store/v70.0.0/"
    for pattern, prefix in ((r"\]\(([^)#]*)", _PAGES), (r'src\w*="(.*?)"', pictures)):
        links = re.findall(pattern, page)
        assert all(link.startswith("https://") for link in links)
        paths = [link.removeprefix(prefix) for link in links if "First-Owner" in link]
        assert paths
        assert [path for path in paths if not (_ROOT / path).is_file()] == []


@pytest.mark.soak
def test_repeating_a_release_on_a_later_day_changes_nothing(released: Path) -> None:
    (released / "CHANGELOG.md").write_text("## 70.0.0 (2020-01-01)\n")
    before = texts(released)
    assert prepare(released, url=f"{_URL}.git").exit_code == 0
    assert texts(released) == before


@pytest.mark.soak
def test_next_release_updates_every_version_and_url(released: Path) -> None:
    changelog = released / "CHANGELOG.md"
    changelog.write_text(f"## 70.1.0\n{changelog.read_text()}")
    (released / "rusd/new.py").write_text('ADVICE = "see docs/design.md#layers"\n')
    url = "https://github.com/2nd/rusd"
    assert prepare(released, "70.1.0", url).exit_code == 0
    assert find(r"70\.0\.0|[Ff]irst-[Oo]wner", released) == {"CHANGELOG.md": ["70.0.0"]}
    assert re.match(r"## 70\.1\.0 \([\d-]{10}\)\n", changelog.read_text())
    files = texts(released)
    assert f"see {url}/blob/v70.1.0/docs/design.md#layers" in files["rusd/new.py"]
    assert "70.1.0" not in files["rusd/runtime/feature_levels.py"] + files["docs/benchmarks.md"]
    chart = yaml.safe_load(files["cluster/helm/rusd/Chart.yaml"])
    assert (chart["version"], chart["appVersion"], chart["home"]) == ("70.1.0", "70.1.0", url)


def test_rejected_release_changes_nothing(checkout: Path) -> None:
    with (checkout / release.FIRST_RELEASE_EDITS).open("a") as edits:
        edits.write('[["README.md"]]\nold = "a reworded passage"\nnew = ""\n')
    before = texts(checkout)
    for version, url, reason in (
        ("v70.0.0", _URL, "VERSION=1.2.3"),
        ("70.0.0", "https://example.com/owner/rusd", "REPOSITORY=https://github.com/"),
        ("70.0.1", _URL, "a section `## 70.0.1`"),
        ("70.0.0", _URL, "README.md no longer contains"),
    ):
        result = prepare(checkout, version, url)
        assert result.exit_code == 1
        assert reason in result.output
    assert texts(checkout) == before
