"""The keyboard and the pointer act on the chosen item, also if other clients move its row."""

import pytest
from playwright.sync_api import expect

from tests.integration.console.steps import b64, call, put, submit

pytestmark = pytest.mark.soak


def test_tree_opens_the_selected_key_or_none(member, open_page):
    put(member, {"q/b": "", "q/c": "", "q/d": ""})
    page = open_page(f"{member.client_url}/console#/keys")
    labels = page.locator(".tree .label")
    expect(labels).to_have_text(["q/", "b", "c", "d"])
    page.get_by_role("searchbox").fill("q/")
    page.keyboard.press("ArrowDown")  # The results of the search have not arrived yet.
    expect(labels).to_have_text(["q/b", "q/c", "q/d"])
    expect(page.get_by_role("tree")).to_be_focused()
    put(member, {"q/a": ""})
    expect(labels).to_have_count(4)
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("q/b")

    call(member, "kv/deleterange", key=b64("q/b"))
    expect(labels).to_have_count(3)
    page.keyboard.press("Enter")
    assert page.evaluate("location.hash") == "#/keys/q/b"
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("q/c")


def test_click_is_ignored_if_another_row_has_moved_under_the_pointer(member, open_page):
    put(member, {"b": ""})
    page = open_page(f"{member.client_url}/console#/keys")
    rows = page.get_by_role("treeitem")
    rows.hover()
    put(member, {"a": ""})
    expect(rows).to_have_text(["a", "b"])
    page.mouse.down()
    page.mouse.up()
    assert page.evaluate("location.hash") == "#/keys"
    expect(page.locator("#toasts")).to_contain_text("the click was ignored")
    page.mouse.down()
    page.mouse.up()
    expect(page.get_by_role("heading", level=1)).to_have_text("a")


def test_focus_stays_with_its_item_in_every_list(member, open_page):
    page = open_page(f"{member.client_url}/console#/keys")
    dialog = page.get_by_role("dialog")

    def press_enter_after(change, rows, name, role="button"):
        """Focuses a control in the last row, and uses it once `change` has added a row."""
        rows.last.get_by_role(role, name=name).focus()
        count = rows.count()
        change()
        expect(rows).to_have_count(count + 1)
        page.keyboard.press("Enter")

    expect(page.get_by_text("Watching for changes")).to_be_visible()
    put(member, {"k": "first"})
    press_enter_after(lambda: put(member, {"other": ""}), page.locator(".feed li"), "k", "link")
    expect(page.get_by_role("heading", level=1)).to_have_text("k")

    put(member, {"k": "second"})
    page.get_by_role("tab", name="History").click()
    press_enter_after(lambda: put(member, {"k": "third"}), page.locator(".history > li"), "Restore")
    expect(dialog).to_contain_text("+ first")
    submit(page, "Cancel")

    call(member, "lease/grant", ID="7", TTL=600)
    page.get_by_role("link", name="Leases").click()
    leases = page.locator(".leases li")
    press_enter_after(lambda: call(member, "lease/grant", ID="6", TTL=300), leases, "Revoke")
    expect(dialog).to_contain_text("0000000000000007")
    submit(page, "Cancel")

    call(member, "auth/role/add", name="writer")
    page.get_by_role("link", name="Access").click()
    roles = page.locator(".rbac li")
    press_enter_after(lambda: call(member, "auth/role/add", name="reader"), roles, "Delete")
    expect(dialog).to_contain_text("writer")
