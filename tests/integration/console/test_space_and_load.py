"""What the console says about full quotas and busy keys is true of the cluster as it is now."""

import pytest
from playwright.sync_api import expect

from rusd.testing import CallFailedError
from tests.integration.console.steps import b64, call, put
from tests.support.members import wait_for

pytestmark = pytest.mark.soak


def test_advice_follows_the_recovery_from_a_full_database(member, open_page):
    """The sizes in the status are replaced, because RocksDB frees space at times of its own."""
    sizes = {"dbSizeQuota": 1000, "dbSize": 1000, "dbSizeInUse": 1000}

    def replace_sizes(route):
        response = route.fetch().json()
        response["members"][0]["status"] |= sizes
        response["alarms"] = [{"memberID": response["header"]["member_id"], "alarm": "NOSPACE"}]
        finding = {
            "id": "nospace-alarm",
            "member": member.name,
            "message": "NOSPACE",
            "remedy": "Free",
        }
        response["findings"] = [finding]
        route.fulfill(json=response)

    put(member, {"logs/all/1": "x" * 500_000, "kept/all/1": "x" * 200_000})
    revision = call(member, "maintenance/status")["header"]["revision"]
    call(member, "kv/compaction", revision=revision, physical=True)  # of earlier tests' keys
    page = open_page("about:blank")
    page.route("**/overview/members", replace_sizes)
    page.goto(f"{member.client_url}/console")
    problem = page.get_by_role("listitem").filter(has_text="NOSPACE")
    expect(problem).to_contain_text("The largest prefix is logs/all/")
    revision = call(member, "kv/deleterange", key=b64("logs/all/1"))["header"]["revision"]
    call(member, "kv/compaction", revision=revision, physical=True)
    sizes["dbSizeInUse"] = 10
    expect(problem).to_contain_text("The largest prefix is kept/all/")
    sizes["dbSize"] = 10
    expect(problem).not_to_contain_text("largest prefix")
    page.unroute_all(behavior="ignoreErrors")


def test_prefix_quota_that_rejects_writes_says_so(member, open_page):
    call(member, "quota/set", prefix=b64("team/"), max_bytes=100)
    put(member, {"team/a": "x" * 82})
    page = open_page(f"{member.client_url}/console")
    expect(page.locator(".problems")).to_contain_text("team/ uses 88% of its prefix quota")

    def total(name):
        history = page.request.get(f"{member.client_url}/metrics/recent").json()
        return sum(history["series"].get(name, ()))

    server_errors = total("server_errors")
    with pytest.raises(CallFailedError, match="prefix quota exceeded"):
        put(member, {"team/b": "x" * 82})
    expect(page.locator(".problems")).to_contain_text("Writes to team/ are being rejected")
    wait_for(lambda: total("limit_errors"), 60, "a sample of the rejection")
    assert total("server_errors") == server_errors
    call(member, "quota/delete", prefix=b64("team/"))


def test_load_names_a_busy_key_without_a_slash(member, open_page):
    page = open_page(f"{member.client_url}/console#/load")

    def is_listed():
        put(member, {"heartbeat": ""})
        return page.locator(".top").get_by_role("row", name="heartbeat").count()

    wait_for(is_listed, 30, "a row for the key")
