"""Nothing of one user's login is left for the next user, or in another tab."""

import re

import pytest
from playwright.sync_api import expect

from tests.integration.console.steps import b64, call, click, enable_auth, log_in, put, submit

pytestmark = pytest.mark.soak


@pytest.fixture
def page(member, open_page):
    """Shows a secret to root. The user ann can read only `public/`."""
    put(member, {"vault/pin": "hunter2", "public/note": "hello"})
    call(member, "auth/user/add", name="ann", password="a")
    call(member, "auth/role/add", name="reader")
    grant = {"key": b64("public/"), "range_end": b64("public0")}
    call(member, "auth/role/grant", name="reader", perm=grant)
    call(member, "auth/user/grant", user="ann", role="reader")
    enable_auth(member)
    page = open_page(f"{member.client_url}/console#/keys/vault/pin")
    log_in(page, "root", "r")
    expect(page.locator("pre.value")).to_have_text("hunter2")
    return page


def change_root_password(page, member, old, new):
    def post(path, request, headers):
        response = page.request.post(
            f"{member.client_url}/v3/{path}", data=request, headers=headers
        )
        assert response.ok, response.text()
        return response.json()

    token = post("auth/authenticate", {"name": "root", "password": old}, {})["token"]
    post("auth/user/changepw", {"name": "root", "password": new}, {"Authorization": token})


def test_expired_login_returns_its_dialog_only_to_the_same_user(member, page):
    click(page, "Edit")
    page.get_by_role("dialog").get_by_label("Value").fill("hunter2 and more")
    change_root_password(page, member, "r", "second")
    expect(page.get_by_text("Your session has ended.")).to_be_visible()
    page.keyboard.press("Escape")
    assert "hunter2" not in page.content()
    log_in(page, "root", "second")
    expect(page.get_by_role("dialog").get_by_label("Value")).to_have_value("hunter2 and more")
    expect(page).to_have_url(re.compile("#/keys/vault/pin$"))

    change_root_password(page, member, "second", "third")
    log_in(page, "ann", "a")
    expect(page.locator(".tree .label")).to_have_text(["public/", "note"])
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert "hunter2" not in page.content()
    assert "vault" not in page.content() + page.url


def test_logout_ends_the_login_in_every_tab_that_has_it(page):
    def duplicate():
        with page.context.expect_page() as opened:
            page.evaluate("void open(location.href)")  # copies the session storage
        expect(opened.value.locator("pre.value")).to_have_text("hunter2")
        return opened.value

    open_tab, absent_tab = duplicate(), duplicate()
    click(open_tab, "Delete")
    absent_tab.goto("about:blank")
    click(page, "Log out")
    absent_tab.go_back()
    for tab in (page, open_tab, absent_tab):
        expect(tab.get_by_role("form", name="Log in")).to_be_visible()
        assert "hunter2" not in tab.content()
        expect(tab).to_have_url(re.compile("#/keys$"))
        assert tab.evaluate("sessionStorage.length") == 0

    log_in(page, "root", "r")
    page.get_by_role("link", name="Access").click()
    click(page, "Disable authentication")
    submit(page, "Disable")
    expect(open_tab.locator(".tree .label")).to_have_text(["public/", "vault/"])  # without a login
    expect(page.get_by_role("button", name="Log out")).to_have_count(0)


def test_search_does_not_report_unreadable_keys_as_absent(page):
    click(page, "Log out")
    log_in(page, "ann", "a")
    page.get_by_label("Search keys").fill("vault/")
    expect(page.get_by_text("No keys that you can read match vault/.")).to_be_visible()


def test_logout_leaves_no_key_name_in_the_page_or_in_its_history(page):
    page.get_by_role("link", name="Leases").click()
    page.evaluate("location.hash = '#/keys/vault/other'")
    expect(page.get_by_role("heading", level=1)).to_have_text("vault/other")
    click(page, "Log out")
    expect(page).to_have_url(re.compile("#/keys$"))
    log_in(page, "ann", "a")
    assert "vault" not in page.evaluate("navigation.entries().map(each => each.url).join()")
    page.go_back()
    expect(page.locator(".tree .label")).to_have_text(["public/", "note"])
    assert "vault" not in page.content() + page.url


def test_logout_clears_a_url_from_before_authentication_was_enabled(member, open_page):
    page = open_page(f"{member.client_url}/console#/keys/vault/pin")
    page.evaluate("window.navigation = undefined")  # as in an older browser
    expect(page.get_by_role("heading", level=1)).to_have_text("vault/pin")
    page.get_by_role("link", name="Leases").click()
    enable_auth(member)
    log_in(page, "root", "r")
    click(page, "Log out")
    page.go_back()
    expect(page).to_have_url(re.compile("#/keys$"))


def test_own_password_is_typed_twice_and_the_login_continues(member, page):
    page.get_by_role("link", name="Access").click()
    click(page.get_by_role("listitem").filter(has_text="full access"), "Change password")
    page.get_by_label("Password", exact=True).fill("second")
    page.get_by_label("Confirm password").fill("secnod")
    submit(page, "Change")
    expect(page.get_by_text("The passwords do not match.")).to_be_visible()
    page.get_by_label("Confirm password").fill("second")
    submit(page, "Change")
    expect(page.get_by_text("Password changed.")).to_be_visible()
    page.evaluate("location.hash = '#/keys/vault/pin'")
    expect(page.locator("pre.value")).to_have_text("hunter2")
    assert call(member, "auth/authenticate", name="root", password="second")["token"]
    change_root_password(page, member, "second", "r")
