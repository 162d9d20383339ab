"""An operator runs a cluster from `rusd init` from the page, with a client certificate."""

import re
import shlex

import pytest
from playwright.sync_api import expect

from rusd.client import Client, ClientError
from tests.integration.console.steps import click, log_in, submit
from tests.support.cluster.setup import TIMEOUT_S, machines
from tests.support.members import wait_for


@pytest.mark.soak
def test_cluster_of_three_is_grown_used_and_left_from_the_page(open_page, tmp_path):
    """The steps share one cluster, because it takes most of the test's time."""
    with machines(tmp_path, 3) as (m1, m2, m3):
        m1.init("--name=m1", "--bcrypt-cost=4")
        wait_for(lambda: "rusd cert console USER" in m1.log.read_text(), TIMEOUT_S, "the hint")
        steps = m1.rusd("cert", "console", "ann")
        (password,) = re.findall(r"password ([0-9a-f]{20,})", steps)
        bundle = {"pfxPath": m1.home / "ann.p12", "passphrase": password}
        page = open_page(
            re.search(r"Open (\S+)", steps)[1],
            client_certificates=[{"origin": each.url, **bundle} for each in (m1, m2, m3)],
            ignore_https_errors=True,  # The cluster's CA is not in the browser's store.
        )
        log_in(page, "ann", password)

        add_machine(page, m2, "m2")
        expect(page.get_by_role("row", name="m2")).to_contain_text("once another machine joins")
        check_learner_has_no_login(page, m2)
        click(page.get_by_role("row", name="m1"), "Remove")
        expect(page.get_by_role("dialog")).to_contain_text("m1 is the only voting member")
        submit(page, "Close")
        add_machine(page, m3, "m3")
        expect(page.locator(".role")).to_have_text(["leader", "follower", "follower"])
        click(page.get_by_role("row", name="m3"), "Remove")
        expect(page.get_by_role("dialog")).to_contain_text("certificates are revoked")
        submit(page, "Cancel")

        with connect_application(page, m2, tmp_path) as shop:
            follow_through_restart_of_leader(page, m1, shop)
            page.get_by_role("link", name="Access").click()
            click(page.get_by_role("listitem").filter(has_text="New certificate").last, "Delete")
            expect(page.get_by_role("dialog")).to_contain_text("Its certificates are revoked")
            submit(page, "Delete")
            expect(page.get_by_text("User deleted.")).to_be_visible()

        check_logout_reaches_another_member(page, password)


def add_machine(page, machine, name):
    click(page, "Add machine")
    submit(page, "Create the command")
    _, _, token = shlex.split(page.locator(".command pre", has_text="rusd join").inner_text())
    submit(page, "Close")
    machine.join(token, f"--name={name}")


def check_learner_has_no_login(page, learner):
    expect(page.get_by_role("link", name="Console", exact=True)).to_have_count(0)
    tab = page.context.new_page()
    tab.goto(f"{learner.url}/console")
    expect(tab.get_by_role("form")).to_contain_text("Use the console of a voting member.")
    tab.close()


def connect_application(page, machine, directory):
    page.get_by_role("link", name="Access").click()
    click(page, "Issue certificate")
    page.get_by_label("Name", exact=True).fill("shop")
    page.get_by_label("Prefix").fill("q/")
    with page.expect_request("**/pki/issue") as request:
        submit(page, "Issue")
    assert "PRIVATE" not in request.value.post_data
    files = {"cacert": "rusd-ca.crt", "cert": "shop.crt", "key": "shop.key"}
    for name in files.values():
        with page.expect_download() as download:
            click(page, f"Save {name}")
        download.value.save_as(directory / name)
    submit(page, "Close")
    paths = {option: directory / name for option, name in files.items()}
    client = Client([machine.url], timeout=TIMEOUT_S, **paths)
    with pytest.raises(ClientError, match="permission denied"):
        client.put("other", "")
    return client


def follow_through_restart_of_leader(page, leader, client):
    """The page's own member restarts, and another one takes over as the leader."""
    client.put("q/0", "")
    page.get_by_role("link", name="Keys", exact=True).click()
    page.get_by_role("searchbox").fill("q/")
    changes = page.get_by_role("region", name="Key", exact=True)
    expect(changes).to_contain_text("q/: Watching for changes")
    client.put("q/1", "")
    leader.stop()
    client.put("q/2", "")
    leader.restart()
    client.put("q/3", "")
    expect(changes.get_by_role("link")).to_have_text(["q/3", "q/2", "q/1"])


def check_logout_reaches_another_member(page, password):
    page.evaluate("location.hash = '#/keys/q/1'")
    page.get_by_role("link", name="Cluster", exact=True).click()
    expect(page.get_by_role("row", name="m1").locator(".role")).to_have_text("follower")
    page.get_by_role("row", name="m2").get_by_role("link", name="Console").click()
    log_in(page, "ann", password)
    with page.expect_response("**/auth/logout") as response:
        click(page, "Log out")
    assert response.value.ok
    page.go_back()
    expect(page.get_by_text("Your session has ended.")).to_be_visible()
    page.wait_for_function("() => navigation.entries().every(each => !each.url.includes('q/1'))")
