"""The console shows the members' diagnostic findings."""

from pathlib import Path

from playwright.sync_api import expect

from tests.console.conftest import SECONDS, OpenPage
from tests.members import running, rusd_command


def test_console_shows_a_finding_with_its_remedy(tmp_path: Path, open_page: OpenPage) -> None:
    with running(rusd_command(), tmp_path) as member:
        path = member.data_dir / "aside-20260101T000000Z"
        path.mkdir()
        page = open_page(f"{member.client_url}/console")
        shown = page.locator(".problems")
        expect(shown).to_contain_text(
            f"default: quarantined data is in {path}", timeout=1000 * SECONDS
        )
        expect(shown).to_contain_text("It may hold writes that the cluster lacks.")
        page.close()
