"""The Cluster page shows a read replica's role, and does not offer to promote it."""

import pytest
from playwright.sync_api import expect

import rusd.testing
from tests.integration.console.conftest import OpenPage


@pytest.mark.soak
def test_cluster_page_shows_a_read_replica_without_a_promote_button(open_page: OpenPage) -> None:
    with rusd.testing.server() as voter:
        flags = (f"--join={voter.client_url}", "--read-replica")
        with rusd.testing.server(*flags) as replica:
            page = open_page(f"{replica.client_url}/console")
            expect(page.locator(".role")).to_contain_text(["read replica"])
            expect(page.get_by_role("button", name="Add member")).to_be_visible()
            expect(page.get_by_role("button", name="Promote")).to_have_count(0)
