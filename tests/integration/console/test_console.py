"""End-to-end tests of the console's pages against running members."""

import json
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect

import rusd
import rusd.testing
from rusd.testing import CallFailedError, Cluster, Member
from tests.integration.console.conftest import OpenPage
from tests.integration.console.steps import (
    MAX_TXN_OPS,
    b64,
    enable_auth,
    get_value,
    log_in,
    put,
    submit,
)

KEY_COUNT = 100_000
TITLE_SELECTOR = "main h1:visible, main [role=tree]:visible"
PAGES = ("cluster", "keys", "leases", "load", "access")


def visit_all_pages(page: Page) -> None:
    """Visits every page, and checks that it finishes loading without an error."""
    for number, name in enumerate(PAGES, 1):
        page.keyboard.press(str(number))
        expect(page).to_have_url(re.compile(f"#/{name}$"))
        expect(page.locator(TITLE_SELECTOR).first).to_be_visible()
        expect(page.get_by_text(re.compile("Loading"))).to_have_count(0)
        expect(page.get_by_role("alert").filter(has_text=re.compile("."))).to_have_count(0)


@pytest.fixture(scope="module")
def populated_member() -> Iterator[Member]:
    """A member with 100,000 keys, in a thousand groups."""
    with rusd.testing.server(f"--max-txn-ops={MAX_TXN_OPS}") as member:
        put(member, {f"/registry/pods/ns-{n % 1000:03}/{n:06}": "{}" for n in range(KEY_COUNT)})
        put(member, {"config/limits": '{"most": 12345678901234567890, "names": ["a", "b"]}'})
        yield member


def test_console_assets_stay_within_size_budget(
    populated_member: Member, open_page: OpenPage
) -> None:
    page = open_page(
        populated_member.client_url
    )  # browsers are redirected to the console, other clients are not
    assert page.url == f"{populated_member.client_url}/console"
    assert page.request.get(populated_member.client_url, headers={"Accept": "*/*"}).status == 404
    expect(page.get_by_role("heading", level=1)).to_have_text(
        "default is up (single-member cluster)"
    )
    visit_all_pages(page)  # all scripts are loaded
    # API responses are left out: their number depends on how long the test takes.
    files = page.evaluate(
        "performance.getEntries().filter(e => 'decodedBodySize' in e && /console/.test(e.name))"
        ".map(e => e.decodedBodySize)"
    )
    assert len(files) > 10
    assert sum(files) < 245_000


@pytest.mark.soak
def test_key_tree_browses_and_searches_100k_keys(
    populated_member: Member, open_page: OpenPage
) -> None:
    page = open_page(f"{populated_member.client_url}/console#/keys")
    rows = page.get_by_role("treeitem")
    expect(rows.filter(has_text="/registry/")).to_contain_text("100,000")
    page.get_by_role("tree").focus()
    page.keyboard.press("ArrowRight")  # also expands its only child, pods/
    expect(rows.filter(has_text="ns-007/")).to_contain_text("100")
    assert rows.count() < 100, "only visible rows are in the DOM"
    page.keyboard.press("End")
    search = page.get_by_label("Search keys")
    search.fill("/registry/pods/ns-999/0")
    rows.filter(has_text="000999").click()
    expect(page.locator("pre.value")).to_have_text("{}")
    assert page.url.endswith("#/keys//registry/pods/ns-999/000999")
    search.fill("pod 99998")  # a Kubernetes kind and a part of the name
    expect(rows).to_have_text(["/registry/pods/ns-998/099998"])
    search.fill("Limit")
    expect(rows).to_have_text(["config/limits"])
    search.fill("no such key")
    expect(page.get_by_text("No keys match no such key.")).to_be_visible()
    expect(rows).to_have_count(0)


def test_editor_detects_concurrent_modification(
    populated_member: Member, open_page: OpenPage
) -> None:
    page = open_page(f"{populated_member.client_url}/console#/keys/config/limits")
    expect(page.locator("pre.value")).to_contain_text('"most": 12345678901234567890,')
    page.keyboard.press("e")
    field = page.get_by_role("dialog").get_by_label("Value")
    expect(field).to_have_value('{"most": 12345678901234567890, "names": ["a", "b"]}')
    field.fill("{}")
    put(populated_member, {"config/limits": "theirs"})
    page.get_by_role("button", name="Put").click()
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("+ theirs")
    assert get_value(populated_member, "config/limits") == "theirs"
    page.get_by_role("button", name="Put").click()
    expect(page.locator("pre.value")).to_have_text("{}")
    page.get_by_role("button", name="Delete", exact=True).click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.get_by_text("This key does not exist.")).to_be_visible()
    assert get_value(populated_member, "config/limits") is None


@pytest.mark.soak
def test_editor_preserves_line_endings_and_bom(
    populated_member: Member, open_page: OpenPage
) -> None:
    put(populated_member, {"config/ends": '\ufeff{"a": 1,\r\n"b": 2,\n"c": 3}\r\n'})
    page = open_page(f"{populated_member.client_url}/console#/keys/config/ends")
    expect(page.get_by_role("button", name="JSON")).to_be_visible()
    page.keyboard.press("e")
    field = page.get_by_role("dialog").get_by_label("Value")
    expect(field).to_have_value('{"a": 1,\n"b": 2,\n"c": 3}\n')
    field.fill('{"a": 1,\n"b": 2,\n"c": 4}\n')
    page.keyboard.press("Control+Home")
    page.keyboard.press("End")
    page.keyboard.type('\n"new": 0,')
    page.get_by_role("button", name="Put").click()
    expect(page.locator("pre.value")).to_contain_text('"c": 4')
    edited = '\ufeff{"a": 1,\r\n"new": 0,\r\n"b": 2,\n"c": 4}\r\n'
    assert get_value(populated_member, "config/ends") == edited
    # Shortcuts are ignored until the closed dialog, which has no role, is removed.
    expect(page.locator("dialog")).to_have_count(0)

    page.keyboard.press("e")
    field.fill('{"a": 1')
    expect(page.get_by_role("dialog")).to_contain_text("no longer valid JSON")
    submit(page, "Put invalid JSON")
    expect(page.locator("pre.value")).to_have_text('{"a": 1')


@pytest.mark.soak
def test_value_view_renders_a_megabyte_quickly(
    populated_member: Member, open_page: OpenPage
) -> None:
    """Measures the page's CPU time. Also checks that binary values cannot be edited."""
    items = [{"id": n, "name": f"item {n}", "tags": ["a", "b"]} for n in range(20_000)]
    put(populated_member, {"large/json": json.dumps(items), "large/nul": "\0"})
    page = open_page(f"{populated_member.client_url}/console#/keys/large/nul")
    expect(page.locator("pre.value")).to_contain_text("00")
    expect(page.get_by_role("button", name="Delete", exact=True)).to_be_visible()
    expect(page.get_by_role("button", name="Edit")).to_have_count(0)
    page.keyboard.press("e")
    expect(page.get_by_role("dialog")).to_have_count(0)

    session = page.context.new_cdp_session(page)
    session.send("Performance.enable", {"timeDomain": "threadTicks"})

    def cpu_seconds() -> float:
        metrics = session.send("Performance.getMetrics")["metrics"]
        return float({each["name"]: each["value"] for each in metrics}["TaskDuration"])

    before = cpu_seconds()
    page.evaluate("location.hash = '#/keys/large/json'")
    page.locator("pre.value .lazy").last.wait_for(state="attached")
    assert cpu_seconds() - before < 2, "one second, doubled for a busy machine"
    expect(page.locator("pre.value")).to_contain_text('"name": "item 19999"')


@pytest.mark.soak
def test_highlight_timer_does_not_redraw_previous_key(
    populated_member: Member, open_page: OpenPage
) -> None:
    put(populated_member, {"config/one": "1", "config/two": "2"})
    page = open_page(f"{populated_member.client_url}/console#/keys/config/one")
    expect(page.locator("pre.value")).to_have_text("1")
    put(populated_member, {"config/one": "changed"})
    expect(page.locator("pre.value")).to_have_text("changed")
    page.goto(f"{populated_member.client_url}/console#/keys/config/two")
    expect(page.locator("pre.value")).to_have_text("2")
    # An earlier timer of less than a second clears the highlight, so it fires before this one.
    page.evaluate("new Promise(resolve => setTimeout(resolve, 1000))")
    expect(page.get_by_role("heading", level=1)).to_have_text("config/two")


@pytest.mark.parametrize(
    ("width", "dark"), [pytest.param(1280, False, marks=pytest.mark.soak), (390, True)]
)
def test_pages_have_no_serious_accessibility_violations(
    populated_member: Member, open_page: OpenPage, width: int, dark: bool
) -> None:
    with populated_member.gateway() as gateway:
        lease = gateway.call("lease/grant", TTL="600")["ID"]
        gateway.call("kv/put", key=b64("config/leased"), value=b64('{"a": [1]}'), lease=lease)
    page = open_page(f"{populated_member.client_url}/console", width=width, dark=dark)
    for name in (*PAGES, "keys/config/leased"):
        page.goto(f"{populated_member.client_url}/console#/{name}")
        expect(page.locator(TITLE_SELECTOR).first).to_be_visible()
        expect(page.get_by_text(re.compile("Loading"))).to_have_count(0)
        violations = Axe().run(page).response["violations"]
        serious = [
            (violation["id"], node["html"], node["failureSummary"])
            for violation in violations
            if violation["impact"] in ("serious", "critical")
            for node in violation["nodes"]
        ]
        assert serious == [], name


@pytest.mark.soak
def test_cross_origin_page_cannot_write(populated_member: Member, open_page: OpenPage) -> None:
    """The other site sends the requests that a browser allows without a CORS preflight."""

    class Elsewhere(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<h1>elsewhere</h1>")

        def log_message(self, *_: object) -> None:
            pass

    # Threads, because Chromium may open a spare connection and send nothing on it.
    with ThreadingHTTPServer(("127.0.0.1", 0), Elsewhere) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        page = open_page(f"http://127.0.0.1:{site.server_port}/")
        for mode in ("no-cors", "cors"):
            body = json.dumps({"key": b64(mode), "value": b64("foreign")})
            send = partial(page.evaluate, "([u, o]) => fetch(u, o).then(r => r.type, e => e.name)")
            response = send(
                [
                    f"{populated_member.client_url}/v3/kv/put",
                    {"method": "POST", "mode": mode, "body": body},
                ]
            )
            assert response == ("opaque" if mode == "no-cors" else "TypeError")
            assert get_value(populated_member, mode) is None
        site.shutdown()


@pytest.mark.soak
def test_cluster_page_shows_prefix_quotas_and_the_largest_prefix(open_page: OpenPage) -> None:
    with rusd.testing.server("--quota-backend-bytes=1") as member, member.gateway() as gateway:
        gateway.call("quota/set", prefix=b64("/registry/"), each_child=True, max_keys=1)
        put(member, {"/registry/reports/1": "x" * 100_000})
        page = open_page(f"{member.client_url}/console")
        row = page.get_by_role("row").filter(has_text="/registry/reports/")
        expect(row).to_contain_text("1 of 1")
        expect(row.locator(".gauge.high")).to_be_visible()
        expect(page.get_by_text("The largest prefix is /registry/reports/")).to_be_visible()


@pytest.mark.soak
def test_cluster_page_reports_every_full_child_of_a_quota(member, open_page) -> None:
    put(member, {f"teams/{team}/{n}": "" for team in range(9) for n in range(1 + (team < 7))})
    with member.gateway() as gateway:
        gateway.call("quota/set", prefix=b64("teams/"), each_child=True, max_keys=2)
        page = open_page(f"{member.client_url}/console")
        expect(page.locator(".problems")).to_contain_text("7 children of teams/ use more than 80%")
        expect(page.locator(".health.warn")).to_be_visible()
        expect(page.locator(".quotas tbody th")).to_have_count(7)
        page.get_by_role("button", name="and 2 more children").click()
        expect(page.locator(".quotas tbody th")).to_have_count(9)
        gateway.call("quota/delete", prefix=b64("teams/"))


@pytest.mark.soak
def test_cluster_page_compacts_disarms_and_saves_snapshot(
    open_page: OpenPage, tmp_path: Path
) -> None:
    with rusd.testing.server() as member, member.gateway() as gateway:
        put(member, {"a": "1"})
        put(member, {"a": "2"})
        member_id = gateway.call("maintenance/status")["header"]["member_id"]
        gateway.call("maintenance/alarm", action="ACTIVATE", memberID=member_id, alarm="NOSPACE")
        page = open_page(f"{member.client_url}/console")
        problem = page.get_by_role("listitem").filter(has_text="NOSPACE")

        problem.get_by_role("button", name="Compact").click()
        dialog = page.get_by_role("dialog")
        retention = dialog.get_by_label("History to keep")
        expect(retention.locator("option")).to_have_text(["the current revision only"])
        submit(page, "Compact up to revision 3")
        expect(page.get_by_text("History compacted.")).to_be_visible()
        with pytest.raises(CallFailedError, match="compacted"):
            gateway.call("kv/range", key=b64("a"), revision=2)
        problem.get_by_role("button", name="Compact").click()
        expect(dialog).to_contain_text("There is nothing to compact")
        submit(page, "Close")

        problem.get_by_role("button", name="Disarm alarm").click()
        page.get_by_role("dialog").get_by_role("button", name="Disarm").click()
        expect(problem).to_have_count(0)

        page.get_by_role("button", name="Save snapshot").click()
        with page.expect_download() as download:
            page.get_by_role("dialog").get_by_role("button", name="Save", exact=True).click()
        download.value.save_as(tmp_path / "backup")
        executable = Path(sys.executable).with_name("rusd")
        subprocess.run([executable, "snapshot", "verify", tmp_path / "backup"], check=True)


# --- auth ---


@pytest.mark.soak
def test_login_shows_only_permitted_keys_and_actions(open_page: OpenPage) -> None:
    with rusd.testing.server("--bcrypt-cost=4") as member:
        put(member, {"shop/cart": "full", "bank/account": "secret"})
        page = open_page(f"{member.client_url}/console#/access")
        page.get_by_role("button", name="Enable authentication").click()
        page.get_by_label("Root password").fill("r")
        page.get_by_label("Confirm password").fill("r")
        page.get_by_role("button", name="Create root and enable").click()
        log_in(page, "root", "wrong")
        expect(page.get_by_role("alert").filter(has_text="authentication failed")).to_be_visible()
        log_in(page, "root", "r")
        expect(page.get_by_role("heading", name="Authentication is enabled")).to_be_visible()

        with member.gateway() as gateway:  # set up a user with limited permissions
            token = gateway.call("auth/authenticate", name="root", password="r")["token"]
        grant = {"permType": "READ", "key": b64("shop/"), "range_end": b64("shop0")}
        own = {"permType": "READWRITE", "key": b64("shop/list")}
        for path, request in (
            ("auth/user/add", {"name": "ann", "password": "a"}),
            ("auth/role/add", {"name": "shop"}),
            ("auth/role/grant", {"name": "shop", "perm": grant}),
            ("auth/role/grant", {"name": "shop", "perm": own}),
            ("auth/user/grant", {"user": "ann", "role": "shop"}),
            ("kv/put", {"key": b64("shop/cart"), "value": b64("full")}),
            ("kv/put", {"key": b64("shop/list"), "value": b64("milk")}),
            ("lease/grant", {"ID": "7", "TTL": "600"}),
            ("kv/put", {"key": b64("bank/account"), "value": b64("secret"), "lease": "7"}),
        ):
            sent = page.request.post(
                f"{member.client_url}/v3/{path}",
                data=request,
                headers={"Authorization": token},
            )
            assert sent.ok, sent.text()
        page.evaluate("location.hash = '#/keys/shop/cart'")
        page.get_by_role("tab", name="History").click()
        expect(page.locator(".history .muted").first).to_have_text(
            re.compile("^version 2 by root, ")
        )
        expect(page.locator(".metadata")).to_have_text(re.compile(r"^modified.* (now|ago) by root"))
        page.reload()  # the login lasts as long as the tab
        expect(page.locator(".metadata")).to_have_text(re.compile(r"^modified.* (now|ago) by root"))

        expect(page.get_by_role("button", name="Edit")).to_be_visible()

        page = open_page(f"{member.client_url}/console#/keys", width=390)
        log_in(page, "ann", "a")
        expect(page.get_by_role("treeitem")).to_have_text(["▾shop/2", "cart", "list"])
        for key, text, actions in (
            ("cart", "full", ["Copy"]),  # only the permitted actions
            ("list", "milk", ["Edit", "Copy", "Set expiry", "Delete"]),
        ):
            page.get_by_role("treeitem").filter(has_text=key).click()
            expect(page.locator("pre.value")).to_have_text(text)
            expect(page.locator(".actions button")).to_have_text(actions)
            page.get_by_role("link", name="Back to keys").click()
        expect(page.get_by_role("button", name="New key")).to_be_visible()
        page.get_by_role("link", name="Cluster", exact=True).click()
        for name in ("Log out", "Toggle dark mode"):  # these fit on a phone too
            expect(page.get_by_role("button", name=name, exact=True)).to_be_visible()
        expect(page.get_by_role("heading", level=1)).to_have_text(
            "default is up (single-member cluster)"
        )
        expect(page.get_by_role("heading", name="Maintenance")).to_have_count(0)
        visit_all_pages(page)
        page.get_by_role("link", name="Leases").click()
        expect(page.get_by_text("some leases have keys that you cannot read")).to_be_visible()
        stored = page.evaluate("[{...localStorage}, Object.values(sessionStorage).map(JSON.parse)]")
        assert stored[0] == {}
        assert [set(each) for each in stored[1]] == [{"id", "name", "token"}], "not the password"


# --- member failures ---


@pytest.fixture
def three_members() -> Iterator[Cluster]:
    # A stalled member starts no election. The loss of the leader's connections still does.
    with rusd.testing.cluster(3, "--election-timeout=5000") as members:
        yield members


@pytest.mark.soak
def test_open_pages_follow_leader_failover(three_members: Cluster, open_page: OpenPage) -> None:
    leader = three_members.leader()
    others = [member for member in three_members.members if member is not leader]
    pages = [open_page(f"{each.client_url}/console") for each in (leader, others[0])]
    for page in pages:
        title = page.get_by_role("heading", level=1)
        expect(title).to_have_text(f"All 3 members are up, {leader.name} is the leader")

    keys = open_page(f"{leader.client_url}/console#/keys")
    expect(keys.get_by_text("Watching for changes")).to_be_visible()
    expect(keys.get_by_text("There are no keys yet.")).to_be_visible()
    expect(keys.get_by_text(f"rusd ctl put --endpoints={leader.client_url} ")).to_be_visible()
    put(leader, {"before": "1"})
    expect(keys.get_by_role("link", name="before")).to_be_visible()
    rows = keys.get_by_role("treeitem")
    put(leader, {f"many/{n}": "1" for n in range(100)})  # all in one transaction
    expect(rows).to_have_text(["before", "▸many/100"])
    with leader.gateway() as gateway:
        gateway.call("kv/deleterange", key=b64("many/"), range_end=b64("many0"))
    expect(rows).to_have_text(["before"])

    leader.kill()
    leader_page, follower_page = pages
    expect(keys.get_by_role("alert").filter(has_text="is unreachable")).to_be_visible()
    expect(leader_page.get_by_text("This member is unreachable.", exact=True)).to_be_visible()
    expect(leader_page.get_by_role("link", name=f"Open {others[0].name}")).to_have_attribute(
        "href", f"{others[0].client_url}/console"
    )
    expect(follower_page.get_by_text(f"{leader.name}: does not respond")).to_be_visible()
    expect(follower_page.locator(".role.leader")).to_have_text("leader")
    events = follower_page.locator(".events")
    expect(events).to_contain_text(
        re.compile(rf"elected leader in term \d+: {leader.name} was unreachable")
    )
    expect(follower_page.get_by_role("row", name=leader.name)).to_contain_text(
        re.compile(r"down \d+")
    )
    expect(follower_page.get_by_role("row", name=others[0].name)).to_contain_text(
        re.compile(r"up \d+ .*<1% of 2\.0 GiB\d+ MiB of [\d.]+ .iB<?\d+% busy")
    )
    visit_all_pages(follower_page)
    follower_page.keyboard.press("4")
    plot = follower_page.locator("figure", has_text="Requests per second")
    expect(follower_page.get_by_role("heading", level=1)).to_contain_text("on all members")
    expect(plot.locator(".legend")).to_contain_text(others[1].name)
    expect(plot.locator(".legend")).to_contain_text(f"{leader.name} no data")
    follower_page.get_by_role("button", name=leader.name).click()
    expect(follower_page.get_by_text(f"{leader.name} is unreachable.")).to_be_visible()
    follower_page.keyboard.press("1")

    leader.start()
    for page in pages:
        expect(page.get_by_role("heading", level=1)).to_contain_text("All 3 members are up")
    put(leader, {"after": "2"})
    expect(keys.get_by_text("The member has restarted.")).to_be_visible()
    expect(keys.get_by_role("link", name="after")).to_be_visible()
    expect(keys.get_by_text("202 changes in")).to_be_visible()  # None is lost or counted twice.
    expect(keys.get_by_role("alert").filter(has_text="is unreachable")).to_have_count(0)


@pytest.mark.soak
def test_cluster_page_transfers_leadership_from_any_console(
    three_members: Cluster, open_page: OpenPage
) -> None:
    leader = three_members.leader()
    target = next(member for member in three_members.members if member is not leader)
    page = open_page(f"{leader.client_url}/console", width=768)
    expect(page.get_by_text(f"rusd {rusd.__version__}")).to_have_count(3)
    hidden = "parts => parts.map(each => each.scrollWidth - each.clientWidth)"
    parts = page.locator("html, #page, .scroll")
    assert set(parts.evaluate_all(hidden)) == {0}, "the page must not scroll horizontally"
    page.get_by_role("row", name=target.name).get_by_role(
        "button", name="Transfer leadership"
    ).click()
    expect(page.get_by_role("dialog")).to_contain_text("none is lost")
    page.get_by_role("dialog").get_by_role("button", name="Transfer").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(f"{target.name} is the leader")
    assert three_members.leader() is target

    enable_auth(leader)
    log_in(page, "root", "r")
    page.get_by_role("row", name=leader.name).get_by_role("button", name="Transfer").click()
    page.get_by_role("link", name=f"Open the console of {target.name}").click()
    expect(page).to_have_url(f"{target.client_url}/console")
    log_in(page, "root", "r")  # the login stays with the first member
    page.get_by_role("row", name=leader.name).get_by_role("button", name="Transfer").click()
    submit(page, "Transfer")
    expect(page.get_by_role("heading", level=1)).to_contain_text(f"{leader.name} is the leader")
