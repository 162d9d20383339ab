"""The console shows the members' diagnostic findings."""

from pathlib import Path

from playwright.sync_api import expect

from tests.integration.console.conftest import PAGE_TIMEOUT_S, OpenPage
from tests.support.members import running_member, rusd_command


def test_console_shows_a_finding_with_its_remedy(tmp_path: Path, open_page: OpenPage) -> None:
    with running_member(rusd_command(), tmp_path) as member:
        path = member.data_dir / "quarantine-20260101T000000Z"
        path.mkdir()
        page = open_page(f"{member.client_url}/console")
        problems = page.locator(".problems")
        expect(problems).to_contain_text(
            f"default: quarantined data is in {path}", timeout=1000 * PAGE_TIMEOUT_S
        )
        expect(problems).to_contain_text("It may hold writes that the cluster lacks.")
        expect(page.locator(".health")).to_contain_text("default: quarantined data")
        page.close()
