"""The console shows the members' diagnostic findings."""

from pathlib import Path

import pytest
from playwright.sync_api import expect

import rusd.testing
from tests.integration.console.conftest import PAGE_TIMEOUT_S, OpenPage
from tests.integration.console.steps import call
from tests.support.members import running_member, rusd_command


@pytest.mark.soak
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
        expect(page.locator(".health")).to_have_text("2 problems")  # there is no backup either
        page.close()


@pytest.mark.soak
def test_console_gives_the_advice_of_doctor_for_a_corrupt_alarm(open_page: OpenPage) -> None:
    """While a member is down, it is unknown which copy is right, so no data may be replaced."""
    with rusd.testing.cluster(3) as cluster:
        leader = cluster.leader()
        accused, down = (each for each in cluster.members if each is not leader)
        member_id = call(accused, "maintenance/status")["header"]["member_id"]
        down.kill()
        call(leader, "maintenance/alarm", action="ACTIVATE", alarm="CORRUPT", memberID=member_id)
        page = open_page(f"{leader.client_url}/console")
        problem = page.get_by_role("listitem").filter(has_text="CORRUPT")
        expect(problem).to_contain_text(accused.name)
        expect(problem).to_contain_text("Do not delete any data directory")
        expect(problem).not_to_contain_text("move")
