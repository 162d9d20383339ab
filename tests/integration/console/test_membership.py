"""An operator adds, starts, promotes and removes a member, and each member has its own figures."""

import pytest
from playwright.sync_api import expect

import rusd.testing
from tests.integration.console.steps import b64, call, click, put, start_in_shell, submit
from tests.support.members import free_ports, wait_for


@pytest.mark.soak
def test_added_member_starts_with_the_shown_command_and_is_removed(open_page, tmp_path):
    client_url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    with rusd.testing.server("--strict-reconfig-check=false") as first:
        page = open_page(f"{first.client_url}/console")
        click(page, "Add member")
        page.get_by_label("Peer URL").fill(f"{peer_url}/path")
        submit(page, "Add as learner")
        expect(page.get_by_text("A peer URL has a scheme, a host and a port")).to_be_visible()
        page.get_by_label("Peer URL").fill(peer_url)
        submit(page, "Add as learner")
        page.get_by_label("Client URL").fill(client_url)
        for name, text in (("", "needs a name"), ("default", "Another member has this name")):
            page.get_by_label("Name", exact=True).fill(name)
            expect(page.get_by_role("dialog")).to_contain_text(text)
        page.get_by_label("Name", exact=True).fill("new one")
        command = page.locator(".command pre").inner_text()
        submit(page, "Close")
        expect(page.locator(".problems")).to_contain_text("has not started yet")
        expect(page.locator(".problems")).not_to_contain_text("upgrade")

        process = start_in_shell(command, tmp_path)
        try:
            row = page.get_by_role("row", name="new one")
            expect(row.locator(".role")).to_have_text("learner")
            learner_page = open_page(f"{client_url}/console")
            expect(learner_page.locator("#banner")).to_contain_text("This member is a learner.")
            expect(learner_page.get_by_role("button", name="Promote")).to_have_count(0)
            learner_page.close()
            click(row, "Promote")
            submit(page, "Promote")
            expect(row.locator(".role")).to_have_text("follower")

            check_request_counts(page, first, client_url)
            check_remedy_concerns_the_alarmed_member(page, first, client_url, tmp_path)

            click(row, "Remove")
            expect(page.get_by_role("dialog")).to_contain_text("new one is running, and will exit")
            submit(page, "Remove new one")
            expect(page.get_by_text("Removed new one.")).to_be_visible()
            process.wait(60)
        finally:
            process.kill()
            process.wait()


def check_request_counts(page, first, other_url):
    """The other member applies the puts, but has received none of them."""

    def total(url, name):
        history = page.request.get(f"{url}/metrics/recent").json()
        return sum(history["series"].get(name, ())) * history["seconds"]

    for _ in range(20):
        put(first, {"k": ""})
        assert not page.request.post(f"{other_url}/v3/kv/put", data={"value": b64("no key")}).ok
    wait_for(lambda: total(first.client_url, "txns") > 15, 60, "a sample of the transactions")
    wait_for(lambda: total(other_url, "writes") > 15, 60, "a sample of the rejected puts")
    assert (total(first.client_url, "writes"), total(other_url, "txns")) == (0, 0)


def check_remedy_concerns_the_alarmed_member(page, first, other_url, directory):
    members = call(first, "cluster/member/list")["members"]
    (other_id,) = (each["ID"] for each in members if each["name"] == "new one")
    call(first, "maintenance/alarm", action="ACTIVATE", memberID=other_id, alarm="NOSPACE")
    click(page, "Defragment new one")
    link = page.get_by_role("link", name="Open the console of new one")
    expect(link).to_have_attribute("href", f"{other_url}/console")
    command = page.locator(".command pre").inner_text()
    assert other_url in command
    assert start_in_shell(command, directory).wait(60) == 0
    submit(page, "Close")


@pytest.mark.soak
def test_proposed_client_url_is_not_a_url_of_another_member(open_page):
    """The new member is never started, so its ports need not be free."""
    with rusd.testing.server() as first:
        (listed,) = call(first, "cluster/member/list")["members"]
        taken = [*listed["peerURLs"], *listed["clientURLs"]]
        host, _, port = max(taken).rpartition(":")
        page = open_page(f"{first.client_url}/console")
        click(page, "Add member")
        page.get_by_label("Peer URL").fill(f"{host}:{int(port) + 1}")
        submit(page, "Add as learner")
        field = page.get_by_label("Client URL")
        expect(field).to_have_value(f"{host}:{int(port) + 2}")
        field.fill(taken[0])
        expect(page.get_by_text("default already uses this address.")).to_be_visible()
