"""An action does what its dialog showed, even if another client acts while the dialog is open."""

from itertools import count

import pytest
from playwright.sync_api import expect

from tests.integration.console.steps import b64, call, click, get_value, list_keys, put, submit

LEASE = "7"
LEASE_TEXT = "0000000000000007"


def notice(page):
    return page.get_by_role("dialog").get_by_role("alert")


def lease_of(member, key):
    return call(member, "kv/range", key=b64(key))["kvs"][0].get("lease")


@pytest.mark.soak
def test_delete_asks_again_after_a_write_and_stops_after_a_delete(member, open_page):
    put(member, {"k": "shown"})
    page = open_page(f"{member.client_url}/console#/keys/k")
    click(page, "Delete")
    put(member, {"k": "newer"})
    expect(page.locator("pre.value")).to_have_text("newer")  # the page follows, the dialog must not
    submit(page, "Delete")
    expect(notice(page)).to_contain_text("+ newer")
    delete = page.get_by_role("dialog").get_by_role("button", name="Delete")
    delete.hover()
    page.mouse.down(click_count=2)  # the rest of a double click confirms nothing
    page.mouse.up(click_count=2)
    assert delete.get_attribute("aria-disabled") is None
    assert get_value(member, "k") == "newer"

    def write_first(route):
        put(member, {"k": "after the check"})
        route.continue_()

    page.route("**/kv/txn", write_first, times=1)
    submit(page, "Delete")
    expect(notice(page)).to_contain_text("+ after the check")
    call(member, "kv/deleterange", key=b64("k"))
    submit(page, "Delete")
    expect(page.get_by_role("dialog")).to_contain_text("The key no longer exists.")


@pytest.mark.soak
def test_edit_follows_a_lease_that_is_attached_or_ends(member, open_page):
    long = '{"filler": "%s", "port": %d}'
    put(member, {"k": long % ("x" * 3000, 1)})
    call(member, "lease/grant", ID=LEASE, TTL=600)
    page = open_page(f"{member.client_url}/console#/keys/k")
    click(page, "Edit")
    page.get_by_role("dialog").get_by_label("Value").fill("[1]")
    page.keyboard.press("Escape")
    page.keyboard.press("Escape")  # a browser closes a dialog at the second one, if it may
    put(member, {"k": long % ("x" * 3000, 2)}, LEASE)
    submit(page, "Put")
    expect(notice(page)).to_contain_text('"port": 2}')
    expect(notice(page).locator("mark").last).to_be_in_viewport()
    submit(page, "Put and overwrite")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert (get_value(member, "k"), lease_of(member, "k")) == ("[1]", LEASE)

    expect(page.locator(".metadata")).to_contain_text("3 B")
    click(page, "Edit")
    call(member, "lease/revoke", ID=LEASE)
    submit(page, "Put")
    submit(page, "Put and recreate")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert (get_value(member, "k"), lease_of(member, "k")) == ("[1]", None)


@pytest.mark.soak
def test_key_gets_a_ttl_or_a_lease_and_keeps_it_when_restored(member, open_page):
    put(member, {"leased": "v"})
    call(member, "lease/grant", ID=LEASE, TTL=600)
    page = open_page(f"{member.client_url}/console#/keys/leased")
    click(page, "Set expiry")
    page.get_by_label("TTL in seconds").fill("18000")
    submit(page, "Set expiry")
    expect(page.locator(".metadata")).to_contain_text("expires in 5 h")
    click(page, "Set expiry")
    page.get_by_label("Expires", exact=True).select_option("lease")
    page.get_by_label("Lease ID").fill(LEASE_TEXT)
    submit(page, "Set expiry")
    expect(page.locator(".metadata")).to_contain_text(f"{LEASE_TEXT} expires in 10 min")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert call(member, "lease/leases")["leases"] == [{"ID": LEASE}], "the first one is revoked"

    call(member, "kv/deleterange", key=b64("leased"))
    page.get_by_role("tab", name="History").click()
    expect(page.locator(".history li").first).to_contain_text("deleted")
    expect(page.get_by_text("This key does not exist.")).to_be_visible()
    page.get_by_role("button", name="Restore").first.click()
    submit(page, "Restore")
    expect(page.get_by_text("Restored.")).to_be_visible()
    assert (get_value(member, "leased"), lease_of(member, "leased")) == ("v", LEASE)


@pytest.mark.soak
def test_revoke_names_the_keys_and_asks_again_about_new_ones(member, open_page):
    call(member, "lease/grant", ID=LEASE, TTL=600)
    put(member, {f"held/{n}": "" for n in range(8)}, LEASE)
    page = open_page(f"{member.client_url}/console#/leases")
    page.get_by_role("link", name="all 8 keys").click()
    expect(page.locator(".key-list li")).to_have_count(8)
    click(page, "Revoke")
    expect(page.get_by_role("dialog", name=LEASE_TEXT)).to_contain_text("held/7")
    put(member, {"late": ""}, LEASE)
    submit(page, "Revoke, and delete 8 keys")
    expect(notice(page)).to_contain_text("+ late")
    assert len(list_keys(member)) == 9
    submit(page, "Revoke, and delete 9 keys")
    expect(page.get_by_text("This lease does not exist.")).to_be_visible()
    assert list_keys(member) == []


def test_delete_prefix_shows_all_keys_and_deletes_only_those(member, open_page):
    for first in range(0, 600, 100):
        put(member, {f"jobs/{n:03}": "" for n in range(first, first + 100)})
    put(member, {"jobs0": ""})
    page = open_page(f"{member.client_url}/console#/keys")
    click(page, "Delete prefix")
    page.get_by_label("Prefix", exact=True).fill("jobs/")
    submit(page, "Show the keys")
    submit(page, "Show more (100 left)")
    expect(page.locator(".key-list li")).to_have_count(600)

    def add_key_first(route):
        put(member, {"jobs/late": ""})
        route.continue_()

    page.route("**/kv/txn", add_key_first, times=1)
    submit(page, "Delete 600 keys")
    expect(notice(page)).to_contain_text("jobs/late")
    assert len(list_keys(member)) == 602
    submit(page, "Delete 601 keys")
    expect(page.get_by_text("Deleted 601 keys.")).to_be_visible()
    assert list_keys(member) == ["jobs0"]


@pytest.mark.soak
def test_sent_request_is_reported_after_the_dialog_is_closed(member, open_page):
    put(member, {"k": "v"})
    page = open_page(f"{member.client_url}/console#/keys/k")
    expect(page.get_by_role("treeitem")).to_have_count(1)
    click(page, "Edit")
    page.get_by_role("dialog").get_by_label("Value").fill("mine")
    page.route("**/kv/txn", lambda route: (route.fetch(), route.abort()), times=1)
    submit(page, "Put")
    expect(notice(page)).to_contain_text("The request may have been applied.")
    submit(page, "Put")
    expect(notice(page)).to_contain_text("possibly through your previous request")

    held = []
    page.route("**/kv/txn", lambda route: held.append(route), times=1)
    submit(page, "Put and overwrite")
    submit(page, "Close")
    expect(page.locator("#toasts")).to_contain_text("already sent")
    held[0].continue_()
    expect(page.locator("#toasts")).to_contain_text("Saved.")


@pytest.mark.soak
def test_access_page_follows_other_clients_and_announces_what_a_grant_does(member, open_page):
    page = open_page(f"{member.client_url}/console#/access")
    expect(page.get_by_text("There are no users.")).to_be_visible()
    call(member, "auth/user/add", name=" ", password="p")
    call(member, "auth/role/add", name="app")
    grant = {"permType": "READWRITE", "key": b64("app/"), "range_end": b64("app0")}
    call(member, "auth/role/grant", name="app", perm=grant)
    expect(page.locator(".rbac strong")).to_have_text(['" "', "app"])
    expect(page.get_by_text("read and write: prefix app/")).to_be_visible()

    click(page, "Grant role")
    expect(page.get_by_label("Role", exact=True)).to_have_value("")
    page.get_by_label("Role", exact=True).select_option("app")
    call(member, "auth/role/grant", name="app", perm={"key": b64("secret")})
    submit(page, "Grant")
    expect(notice(page)).to_contain_text("+ read: key secret")
    submit(page, "Cancel")
    assert "roles" not in call(member, "auth/user/get", name=" ")

    expect(page.get_by_text("read: key secret")).to_be_visible()
    click(page, "Grant permission")
    page.get_by_label("Key or prefix").fill("app/")
    expect(page.get_by_text("replaces the role’s permission to read and write")).to_be_visible()  # noqa: RUF001
    submit(page, "Replace")
    expect(page.get_by_text("read: prefix app/")).to_be_visible()


@pytest.mark.soak
def test_rejected_put_leaves_no_new_lease_and_an_uncertain_one_keeps_its_key(member, open_page):
    put(member, {"taken": ""})
    page = open_page(f"{member.client_url}/console#/keys")
    click(page, "New key")
    key = page.get_by_role("dialog").get_by_label("Key")
    key.fill("taken")
    page.get_by_label("Expires", exact=True).select_option("ttl")
    page.get_by_label("TTL in seconds").fill("600")
    submit(page, "Put")
    expect(notice(page)).to_contain_text("This key already exists.")
    assert not call(member, "lease/leases").get("leases")

    def lose_response(route):
        route.fetch()
        route.abort()

    key.fill("free")
    page.route("**/kv/txn", lose_response, times=1)
    submit(page, "Put")
    expect(notice(page)).to_contain_text("may have been applied")
    assert lease_of(member, "free")

    key.fill("forever")
    page.get_by_label("Expires", exact=True).select_option("lease")
    page.get_by_label("Lease ID").fill("0")  # the API takes this for "no lease"
    submit(page, "Put")
    expect(notice(page)).to_contain_text("is not 0")


@pytest.mark.soak
def test_enabling_authentication_says_that_it_replaces_the_password_of_root(member, open_page):
    call(member, "auth/user/add", name="root", password="old")
    page = open_page(f"{member.client_url}/console#/access")
    click(page, "Enable authentication")
    expect(page.get_by_role("dialog")).to_contain_text("its password is replaced")
    expect(page.get_by_role("button", name="Create root")).to_have_count(0)


@pytest.mark.soak
def test_key_or_prefix_that_keeps_being_rewritten_can_be_deleted(member, open_page):
    put(member, {"same": "up", "beat/1": "0", "other": ""})
    page = open_page(f"{member.client_url}/console#/keys/same")
    click(page, "Delete")
    put(member, {"same": "up"})
    submit(page, "Delete")
    expect(page.get_by_text("Deleted.")).to_be_visible()

    numbers = count()

    def rewrite_first(route):
        if "request_delete_range" in route.request.post_data:
            put(member, {"beat/1": "1", f"beat/new{next(numbers)}": ""})
        route.continue_()

    page.route("**/kv/txn", rewrite_first)
    click(page, "Delete prefix")
    page.get_by_label("Prefix", exact=True).fill("beat/")
    submit(page, "Show the keys")
    force = page.get_by_role("button", name="Delete only these keys, even if they change")
    expect(page.locator(".key-list li")).to_have_count(1)
    expect(force).to_have_count(0)
    submit(page, "Delete 1 key")
    force.click()
    expect(page.get_by_text("Deleted 2 keys.")).to_be_visible()
    assert list_keys(member) == ["beat/new1", "other"], "the dialog never showed beat/new1"


@pytest.mark.soak
def test_forced_put_keeps_a_lease_that_was_attached_meanwhile(member, open_page):
    def force(label, change):
        put(member, {"k": "conflict"})
        submit(page, label)
        expect(notice(page)).to_contain_text("+ conflict")
        change()
        submit(page, "Proceed even if it changes again")
        expect(page.locator("dialog")).to_have_count(0)
        return get_value(member, "k"), lease_of(member, "k")

    call(member, "lease/grant", ID=LEASE, TTL=600)
    put(member, {"k": "first"})
    page = open_page(f"{member.client_url}/console#/keys/k")
    click(page, "Edit")
    assert force("Put", lambda: put(member, {"k": "theirs"}, LEASE)) == ("first", LEASE)

    page.get_by_role("tab", name="History").click()
    oldest = page.locator(".history > li").filter(has_text="created").first
    click(oldest, "Restore")
    expect(page.get_by_role("dialog")).to_contain_text("changes as follows")
    assert force("Restore", lambda: put(member, {"k": "theirs"}, LEASE)) == ("first", LEASE)

    click(oldest, "Restore")
    expect(page.get_by_role("dialog")).to_contain_text("changes as follows")
    assert force("Restore", lambda: call(member, "kv/deleterange", key=b64("k"))) == ("first", None)


@pytest.mark.soak
def test_user_without_a_password_is_offered_no_change_of_it(member, open_page):
    call(member, "auth/user/add", name="app", options={"no_password": True})
    page = open_page(f"{member.client_url}/console#/access")
    expect(page.get_by_text("no password; logs in only with a certificate")).to_be_visible()
    expect(page.get_by_role("button", name="Change password")).to_have_count(0)


@pytest.mark.soak
def test_password_that_is_too_long_is_no_unknown_outcome(member, open_page):
    page = open_page(f"{member.client_url}/console#/access")
    click(page, "Add user")
    page.get_by_label("Name", exact=True).fill("ann")
    type_password(page, "p" * 80)
    submit(page, "Add")
    expect(notice(page)).to_contain_text("Nothing was done. Choose a shorter password.")
    expect(notice(page)).not_to_contain_text("may have been applied")


def type_password(page, password):
    expect(page.get_by_label("Password", exact=True)).to_be_visible()
    for field in page.locator("[type=password]").all():
        field.fill(password)


@pytest.mark.soak
def test_reload_asks_before_it_discards_an_edit(member, open_page):
    put(member, {"k": "v"})
    page = open_page(f"{member.client_url}/console#/keys/k")
    click(page, "Edit")
    page.keyboard.type("typed")
    with page.expect_event("dialog") as question:
        page.evaluate("setTimeout(() => location.reload())")
    question.value.dismiss()
    expect(page.get_by_role("dialog").get_by_label("Value")).to_have_value("typedv")
