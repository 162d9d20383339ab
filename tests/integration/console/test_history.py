"""The History page shows keys from a continuous backup in MinIO, and restores deleted ones."""

import json
import os
import time
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from rusd.pb.ranges import prefix_end
from tests.integration.console.conftest import PAGE_TIMEOUT_S
from tests.integration.console.steps import b64, call, get_value, list_keys, put, start_in_shell
from tests.support.cluster.object_stores import URL, object_store
from tests.support.members import running_member, rusd_command, wait_for

pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def archived_member(tmp_path_factory):
    directory = tmp_path_factory.mktemp("history")
    flags = (f"--archive-url={URL}",)
    with (
        object_store("minio", directory / "store") as store,
        running_member(rusd_command(), directory / "member", flags, store.variables) as member,
    ):
        wait_for(lambda: "the archive has a new base" in member.log, PAGE_TIMEOUT_S, "a base")
        yield member


def delete_and_compact(member, prefix):
    """Returns the revision before the deletion, once the archive has that deletion."""
    deletion = call(member, "kv/deleterange", key=b64(prefix), range_end=b64(prefix_end(prefix)))
    revision = int(deletion["header"]["revision"])
    call(member, "kv/compaction", revision=revision, physical=True)
    deleted_at = time.time()

    def is_archived() -> bool:
        (state,) = call(member, "overview/members")["members"]
        return int(state["report"]["archive"].get("complete_until", 0)) > deleted_at

    wait_for(is_archived, PAGE_TIMEOUT_S, "the archive has the deletion")
    return revision - 1


def test_history_page_shows_deleted_and_compacted_keys(archived_member, open_page):
    member = archived_member
    put(member, {"shop/a": "first", "shop/b": "other"})
    put(member, {"shop/a": "second"})
    revision = delete_and_compact(member, b"shop/")
    page = open_page(f"{member.client_url}/console#/keys/shop/a", width=1440)
    page.get_by_role("tab", name="History").click()
    page.get_by_role("link", name="The History page").click()
    page.get_by_label("Prefix").fill("shop/")
    page.keyboard.press("Enter")
    status = page.get_by_role("status").filter(has_text="revision")
    expect(status).to_contain_text("0 keys")
    expect(page.get_by_text("To restore")).to_have_count(0)
    page.get_by_role("button", name="Previous change").click()
    expect(status).to_contain_text(f"revision {revision}, 2 keys")
    page.reload()
    expect(status).to_contain_text(f"revision {revision}, 2 keys")
    timeline, headline = (page.locator(each).bounding_box() for each in ("#timeline", ".headline"))
    assert timeline["x"] == headline["x"], "the slider is aligned with the headline"
    page.get_by_text("shop/a").click()
    expect(page.get_by_text("second")).to_be_visible()
    page.get_by_role("button", name="Previous change").click()
    expect(page.get_by_text("first")).to_be_visible()

    slider = page.get_by_label("Point in time")
    start = int(slider.get_attribute("min"))
    wait_for(lambda: time.time() > start + 5, PAGE_TIMEOUT_S, "a window of some seconds")
    slider.press("End")
    expect(status).to_contain_text("0 keys")
    with page.expect_response("**/insight/keysat") as response:
        slider.press("Home")
    assert response.value.request.post_data_json["at"] == {"time": start + 1}
    assert response.value.ok, response.value.text()
    with page.expect_request("**/insight/keysat") as request:
        page.get_by_label("Date and time").fill("2020-01-02T03:04:05")
    at = json.loads(request.value.post_data or "")["at"]
    assert at == {"time": page.evaluate("new Date(2020, 0, 2, 3, 4, 6) / 1000")}, "its end"


def test_shown_command_restores_only_the_deleted_keys(archived_member, open_page, tmp_path):
    member = archived_member
    prefix = b"-$(touch ran) 'it' \xff/"
    gone, rewritten, added = (os.fsdecode(prefix) + name for name in ("gone", "rewritten", "added"))
    put(member, {gone: "old", rewritten: "old"})
    revision = delete_and_compact(member, prefix)
    put(member, {rewritten: "new", added: "new"})
    before = list_keys(member)
    page = open_page(f"{member.client_url}/console#/history/{quote(prefix)}?revision={revision}")
    command = page.locator(".command pre").inner_text()
    confirmed = command.replace("ctl restore", "ctl restore --yes")
    assert start_in_shell(confirmed, tmp_path).wait(120) == 0
    assert set(list_keys(member)) == {*before, gone}
    assert [get_value(member, key) for key in (gone, rewritten, added)] == ["old", "new", "new"]
    assert not any(tmp_path.iterdir())


def test_latest_point_follows_changes(archived_member, open_page):
    member = archived_member
    put(member, {"live/a": "", "live/b": ""})
    page = open_page(f"{member.client_url}/console#/history/live/")
    status = page.get_by_role("status").filter(has_text="revision")
    expect(status).to_contain_text("2 keys")
    call(member, "kv/deleterange", key=b64("live/a"))
    expect(status).to_contain_text("1 key")

    revision = int(call(member, "maintenance/status")["header"]["revision"]) + 1
    page.goto(f"{member.client_url}/console#/history/live/?revision={revision}")
    expect(page.get_by_text("The archive ends at")).to_be_visible()
    put(member, {"live/c": ""})
    expect(status).to_contain_text(f"revision {revision}, 2 keys")
