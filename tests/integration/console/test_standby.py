"""The console names a standby's source, works without that source, and never lifts a fence."""

import pytest
from playwright.sync_api import expect

import rusd.testing
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.replicated_rules import FENCE_PREFIX
from tests.conftest import StartMember
from tests.integration.console.conftest import OpenPage
from tests.support.cluster.calls import call_member
from tests.support.members import rusd_command


@pytest.mark.soak
def test_standby_is_read_only_and_can_be_browsed_without_its_source(open_page: OpenPage) -> None:
    with rusd.testing.server() as source:
        with source.client() as client:
            client.put("greeting", "hello")
        with rusd.testing.server(f"--standby-of={source.client_url}") as standby:
            page = open_page(f"{standby.client_url}/console")
            expect(page.locator("#banner")).to_contain_text(f"standby of {source.client_url}")
            expect(page.locator(".replication")).to_contain_text("standby, following")
            expect(page.locator(".replication")).to_contain_text("revision 2")
            expect(page.get_by_role("button", name="Compact history")).to_have_count(0)
            source.kill()
            expect(page.locator("#banner")).to_contain_text("cannot reach")
            expect(page.locator(".problems")).to_contain_text("Check the source")
            page = open_page(f"{standby.client_url}/console#/keys/greeting")
            expect(page.locator(".detail")).to_contain_text("hello")
            expect(page.locator(".index")).to_contain_text("greeting")
            for name in ("New key", "Edit", "Delete"):
                expect(page.get_by_role("button", name=name)).to_have_count(0)
            page.get_by_role("link", name="Leases").click()
            expect(page.locator("#page")).to_contain_text("until this standby follows its source")


@pytest.mark.soak
def test_disarming_alarms_leaves_a_fence(open_page: OpenPage, start_member: StartMember) -> None:
    member = start_member(rusd_command())

    def raise_alarm(member_id: int) -> None:
        request = rpc.AlarmRequest(
            action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.CORRUPT, memberID=member_id
        )
        call_member(member, request, rpc.AlarmResponse)

    raise_alarm(FENCE_PREFIX | 1)
    page = open_page(f"{member.client_url}/console")
    expect(page.locator(".problems")).to_contain_text("has fenced this cluster")
    expect(page.get_by_role("button", name="Disarm alarm")).to_have_count(0)
    raise_alarm(1)
    page.get_by_role("button", name="Disarm alarm").click()
    page.get_by_role("button", name="Disarm", exact=True).click()
    expect(page.locator("#toasts")).to_contain_text("Alarms disarmed")
    (alarm,) = call_member(member, rpc.AlarmRequest(), rpc.AlarmResponse).alarms
    assert alarm.memberID == FENCE_PREFIX | 1
