"""The key tree reflects the changes that happen while it cannot show them."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, Route, expect

from rusd.testing import Member
from tests.integration.console.conftest import OpenPage
from tests.integration.console.steps import SET_HIDDEN, b64, call, click, put, submit

pytestmark = pytest.mark.soak


@pytest.fixture
def page(member: Member, open_page: OpenPage) -> Iterator[Page]:
    put(member, {"a/old": "", "b/old": ""})
    page = open_page(f"{member.client_url}/console#/keys")
    expect(page.get_by_text("Watching for changes")).to_be_visible()
    expect(page.locator(".tree .count")).to_have_text(["1", "1"])
    yield page
    page.close()


def put_before_next_response(page: Page, member: Member, path: str, key: str) -> None:
    """Makes the event of a put overtake the response to the page's next request for `path`."""

    def delay(route: Route) -> None:
        response = route.fetch()
        put(member, {key: ""})
        expect(page.locator(".feed")).to_contain_text(key)
        route.fulfill(response=response)

    page.route(f"**/{path}", delay, times=1)


def test_tree_shows_a_prefix_created_while_the_tab_was_hidden(member: Member, page: Page) -> None:
    page.evaluate(SET_HIDDEN, True)
    put(member, {"c/new": ""})
    page.evaluate(SET_HIDDEN, False)
    expect(page.locator(".tree .label")).to_have_text(["a/", "b/", "c/"])


def test_tree_shows_a_prefix_created_before_its_watch_began(member: Member, page: Page) -> None:
    page.add_init_script(f"({SET_HIDDEN})(true)")
    page.reload()
    expect(page.locator(".tree .count")).to_have_text(["1", "1"])
    put(member, {"c/new": ""})
    page.evaluate(SET_HIDDEN, False)
    expect(page.locator(".tree .label")).to_have_text(["a/", "b/", "c/"])


def test_search_shows_a_key_created_before_its_watch_began(member: Member, page: Page) -> None:
    page.evaluate(SET_HIDDEN, True)
    page.get_by_role("searchbox").fill("a/")
    expect(page.locator(".tree .label")).to_have_text(["a/old"])
    put(member, {"a/new": ""})
    page.evaluate(SET_HIDDEN, False)
    expect(page.locator(".tree .label")).to_have_text(["a/new", "a/old"])


def test_tree_shows_a_key_created_in_a_collapsed_group(member: Member, page: Page) -> None:
    labels = page.locator(".tree .label")
    labels.first.click()
    expect(labels).to_have_text(["a/", "old", "b/"])
    labels.first.click()
    put(member, {"a/new": ""})
    expect(page.locator(".tree .count")).to_have_text(["2", "1"])
    labels.first.click()
    expect(labels).to_have_text(["a/", "new", "old", "b/"])


def test_tree_shows_a_key_created_while_its_group_loads(member: Member, page: Page) -> None:
    put_before_next_response(page, member, "kv/range", "a/new")
    labels = page.locator(".tree .label")
    labels.first.click()
    expect(labels).to_have_text(["a/", "new", "old", "b/"])


def test_tree_keeps_a_group_that_is_refilled_during_its_recount(member: Member, page: Page) -> None:
    put_before_next_response(page, member, "kv/txn", "a/new")
    with page.expect_response("**/kv/txn"), member.gateway() as gateway:
        gateway.call("kv/deleterange", key=b64("a/old"))
    expect(page.locator(".tree .count")).to_have_text(["1", "1"])


def test_link_selects_its_key_however_far_down_it_is(member: Member, page: Page) -> None:
    for first in range(0, 2000, 100):
        put(member, {f"b/{n:04}": "" for n in range(first, first + 100)})
    for number in ("0700", "1999"):
        page.goto(f"{member.client_url}/console#/keys/b/{number}")
        page.reload()
        expect(page.locator(".row.selected")).to_contain_text(number)
        expect(page.locator(".row.selected")).to_be_in_viewport()


def test_list_of_changes_says_that_it_drops_old_entries(member: Member, page: Page) -> None:
    for first in range(0, 300, 100):
        put(member, {f"c/{n:03}": "x" + "é" * 50 for n in range(first, first + 100)})
    expect(page.locator(".feed li").first).to_contain_text("c/299xéé")
    page.get_by_role("button", name="Show more (10").click()
    expect(page.locator(".feed li").nth(299)).to_contain_text("c/000xéé")

    for first in range(0, 5000, 125):
        put(member, {f"d/{n}": "" for n in range(first, first + 125)})
    expect(page.get_by_role("button", name="Show more (4,601 left)")).to_be_visible()
    page.evaluate("for (let more; (more = document.querySelector('.more button')); ) more.click()")
    expect(page.locator(".feed li").last).to_have_text("Earlier changes are no longer listed.")


def test_history_of_a_key_continues_beyond_its_first_page(member: Member, page: Page) -> None:
    for number in range(52):
        put(member, {"busy": str(number)})
    page.evaluate("location.hash = '#/keys/busy'")
    page.get_by_role("tab", name="History").click()
    expect(page.locator(".history > li")).to_have_count(50)
    page.get_by_role("button", name="Show more").click()
    expect(page.locator(".history > li").nth(51)).to_contain_text("created")


def test_tree_says_that_it_has_stopped_following(member: Member, page: Page) -> None:
    stopped = page.get_by_text("this list has stopped following")
    for _ in range(200):
        put(member, {"large": "x" * 1_400_000})
        if stopped.count():
            break
    put(member, {"c/new": ""})
    page.get_by_role("button", name="Reload").click()
    expect(page.locator(".tree .label")).to_have_text(["a/", "b/", "c/", "large"])


def test_actions_propose_the_chosen_prefix_wherever_its_row_is(member: Member, page: Page) -> None:
    def expect_proposal(prefix: str) -> None:
        click(page, "Delete prefix")
        expect(page.get_by_label("Prefix", exact=True)).to_have_value(prefix)
        submit(page, "Cancel")

    put(member, {"env/prod/db": "", "env/test/db": ""})
    labels = page.locator(".tree .label")
    labels.get_by_text("env/").click()
    labels.get_by_text("test/").click()
    put(member, {"aaa": ""})
    expect(labels.get_by_text("aaa")).to_be_visible()
    expect_proposal("env/test/")
    expect(page.locator(".row.active .label")).to_have_text("test/")

    page.get_by_role("searchbox").fill("env/")
    expect(labels.first).to_have_text("env/prod/")
    expect_proposal("env/")
    labels.first.click()
    expect_proposal("env/prod/")
    call(member, "kv/deleterange", key=b64("env/prod/db"))
    expect(labels.first).to_have_text("env/test/")
    expect_proposal("env/prod/")  # not the row that has taken its place


def test_deletion_of_a_thousand_groups_takes_few_requests(member: Member, page: Page) -> None:
    for first in range(0, 1000, 100):
        put(member, {f"c/{n:03}/key": "" for n in range(first, first + 100)})
    page.get_by_role("searchbox").fill("c/")
    expect(page.get_by_role("treeitem").first).to_have_text("▸c/000/1")
    expect(page.get_by_text("Watching for changes")).to_be_visible()
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    call(member, "kv/deleterange", key=b64("c/"), range_end=b64("c0"))
    expect(page.get_by_role("treeitem")).to_have_count(0)
    assert sum(url.endswith("/kv/txn") for url in requests) <= 20
