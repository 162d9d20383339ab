"""Without quorum the console says so on every page, and it recovers when quorum returns."""

import shutil

import pytest
from playwright.sync_api import expect

import rusd.testing
from tests.integration.console.conftest import OpenPage
from tests.integration.console.steps import (
    SET_HIDDEN,
    b64,
    call,
    click,
    enable_auth,
    log_in,
    put,
    submit,
)
from tests.support.members import free_ports

pytestmark = pytest.mark.soak


def test_pages_report_quorum_loss_and_recover(open_page: OpenPage) -> None:
    with rusd.testing.cluster(2, "--bcrypt-cost=4") as cluster:
        survivor, other = cluster.members
        put(survivor, {"greeting": "hello"})
        call(survivor, "quota/set", prefix=b64("limited/"), max_keys=5)
        other.kill()
        cluster_page = open_page(f"{survivor.client_url}/console")
        expect(cluster_page.get_by_role("heading", level=1)).to_have_text("No quorum")
        expect(cluster_page.get_by_text("The cluster is available")).to_have_count(0)
        page = open_page(f"{survivor.client_url}/console")
        expect(page.get_by_role("heading", level=1)).to_have_text("No quorum")
        expect(page.get_by_role("button", name="Remove")).to_have_count(0)  # it needs quorum
        cluster_page.get_by_role("button", name="Save snapshot").click()
        dialog = cluster_page.get_by_role("dialog")
        dialog.get_by_role("button", name="Save", exact=True).click()
        with cluster_page.expect_download():
            dialog.get_by_role("button", name="Save a possibly stale copy").click()

        banner = page.locator("#banner")
        for name, message in (
            ("Load", "Storage by prefix"),
            ("Leases", "Leases cannot be listed"),
            ("Access", "Users and roles cannot be listed"),
            ("Keys", "Keys cannot be listed"),
        ):
            page.get_by_role("link", name=name, exact=True).click()
            expect(banner).to_contain_text("Quorum is lost")
            expect(banner).to_contain_text("1 of 2 voters are available and 2 are required.")
            expect(page.get_by_role("main")).to_contain_text(message)
        expect(page.get_by_text("There are no keys")).to_have_count(0)

        other.start()
        expect(page.get_by_role("treeitem")).to_have_text(["greeting"])
        expect(banner).to_be_empty()
        page.close()
        expect(cluster_page.get_by_role("row", name="limited/")).to_be_visible()
        for name in ("Transfer leadership", "Add member"):
            expect(cluster_page.get_by_role("button", name=name)).to_be_visible()

        enable_auth(survivor)
        other.kill()
        cluster_page.reload()
        expect(cluster_page.get_by_role("form")).to_contain_text("No quorum")
        other.start()
        log_in(cluster_page, "root", "r")
        expect(cluster_page.get_by_role("heading", level=1)).to_contain_text("All 2 members are up")


def test_failed_member_blocks_an_addition_but_not_a_stale_snapshot(open_page: OpenPage) -> None:
    with rusd.testing.cluster(3, "--bcrypt-cost=4") as cluster:
        survivor = cluster.leader()
        second, third = (each for each in cluster.members if each is not survivor)
        call(survivor, "auth/user/add", name="admin", password="a")
        call(survivor, "auth/user/grant", user="admin", role="root")
        enable_auth(survivor)
        page = open_page(f"{survivor.client_url}/console#/load")
        log_in(page, "admin", "a")
        click(page, second.name)
        link = page.get_by_role("link", name=f"Open the console of {second.name}")
        expect(link).to_have_attribute("href", f"{second.client_url}/console#/load")
        expect(page.get_by_text(f"clients on {survivor.name}")).to_have_count(0)

        third.kill()
        page.get_by_role("link", name="Cluster", exact=True).click()
        expect(page.get_by_text(f"{third.name}: does not respond").first).to_be_visible()
        click(page, "Add member")
        page.get_by_label("Peer URL").fill(f"http://127.0.0.1:{free_ports(1)[0]}")
        submit(page, "Add as learner")
        alert = page.get_by_role("dialog").get_by_role("alert")
        expect(alert).to_contain_text("Nothing was done. First restart or remove the members")
        expect(alert).not_to_contain_text("may have been applied")
        submit(page, "Cancel")

        second.kill()
        expect(page.get_by_role("heading", level=1)).to_have_text("No quorum")
        page.reload()
        click(page, "Save snapshot")
        submit(page, "Save")
        with page.expect_download():
            submit(page, "Save a possibly stale copy")


def test_keys_page_retries_a_failed_read_and_does_not_look_empty(member, open_page) -> None:
    put(member, {"greeting": "hello"})
    page = open_page(f"{member.client_url}/console")
    timed_out = {"code": 14, "message": "etcdserver: request timed out"}
    page.route("**/kv/range", lambda route: route.fulfill(status=503, json=timed_out))
    page.get_by_role("link", name="Keys", exact=True).click()
    expect(page.get_by_role("alert").filter(has_text="request timed out")).to_be_visible()
    expect(page.get_by_text("There are no keys")).to_have_count(0)
    page.unroute("**/kv/range")
    expect(page.get_by_role("treeitem")).to_have_text(["greeting"])


def test_page_marks_its_data_as_stale_until_the_member_is_back(member, open_page) -> None:
    call(member, "lease/grant", ID="7", TTL=600)
    page = open_page(f"{member.client_url}/console#/leases")
    expect(page.get_by_role("heading", level=1)).to_have_text("1 lease")
    member.kill()
    expect(page.get_by_role("main")).to_contain_text("unreachable. This was last updated")
    expect(page.locator(".stale")).to_contain_text("0000000000000007")
    member.start()
    expect(page.locator(".stale")).to_have_count(0)


def test_failed_read_of_the_quotas_does_not_look_like_no_quotas(member, open_page) -> None:
    page = open_page("about:blank")
    timed_out = {"code": 14, "message": "etcdserver: request timed out"}
    page.route("**/quota/list", lambda route: route.fulfill(status=503, json=timed_out))
    page.goto(f"{member.client_url}/console")
    expect(page.get_by_text("The prefix quotas cannot be listed")).to_be_visible()


def test_keys_page_starts_over_when_the_member_returns_with_other_data(open_page) -> None:
    """As after a restore from a snapshot, the same revision then stands for other changes."""
    with rusd.testing.server() as member:
        put(member, {"both": "before", "lost": ""})
        page = open_page(f"{member.client_url}/console#/keys/both")
        expect(page.locator("pre.value")).to_have_text("before")
        expect(page.get_by_role("treeitem")).to_have_text(["both", "lost"])
        page.context.set_offline(True)  # so that the page never sees the member without keys
        member.kill()
        shutil.rmtree(member.data_dir)
        member.start()
        put(member, {"both": "after", "restored": ""})
        page.context.set_offline(False)
        expect(page.get_by_role("treeitem")).to_have_text(["both", "restored"])
        expect(page.locator("pre.value")).to_have_text("after")
        page.get_by_role("link", name="Keys", exact=True).click()
        expect(page.locator(".feed")).to_contain_text("If it was restored")


def test_list_of_changes_continues_after_an_outage_or_says_what_is_missing(open_page) -> None:
    """Otherwise the list would suggest that nothing has changed during the outage."""
    with rusd.testing.server() as member:
        page = open_page(f"{member.client_url}/console#/keys")
        changes = page.get_by_role("region", name="Key", exact=True)
        links = changes.get_by_role("link")
        page.get_by_role("searchbox").fill("q/")
        expect(changes).to_contain_text("q/: Watching for changes after revision 1…")
        put(member, {"q/before": ""})
        expect(links).to_have_text(["q/before"])
        page.context.set_offline(True)
        member.kill()
        member.start()
        put(member, {"q/during": ""})
        page.context.set_offline(False)
        expect(changes).to_contain_text("The member has restarted.")
        put(member, {"q/after": ""})
        expect(links).to_have_text(["q/after", "q/during", "q/before"])
        expect(page.get_by_role("treeitem")).to_have_text(["q/after", "q/before", "q/during"])

        page.evaluate(SET_HIDDEN, True)  # A hidden tab gives up its watch.
        for key in ("q/compacted", "q/compacted", "q/kept"):
            put(member, {key: ""})
        call(member, "kv/compaction", revision=7, physical=True)
        page.evaluate(SET_HIDDEN, False)
        expect(changes).to_contain_text("Any changes in revisions 5 to 6 are missing")
        expect(links).to_have_text(["q/kept", "q/after", "q/during", "q/before"])
        expect(page.get_by_role("treeitem")).to_have_count(5)


def test_group_that_cannot_be_listed_says_why(member, open_page) -> None:
    put(member, {"a/key": "", "b": ""})
    page = open_page(f"{member.client_url}/console#/keys")
    timed_out = {"code": 14, "message": "etcdserver: request timed out"}

    def fail_in_group(route):
        if route.request.post_data_json["key"] == b64("a/"):
            route.fulfill(status=503, json=timed_out)
        else:
            route.continue_()

    page.route("**/kv/range", fail_in_group)
    page.get_by_role("treeitem").first.click()
    expect(page.get_by_role("alert").filter(has_text="Request timed out")).to_be_visible()
    page.unroute("**/kv/range")
    expect(page.locator(".tree .label")).to_have_text(["a/", "key", "b"])
