"""The charts of the Load page."""

from typing import Any

import pytest
from playwright.sync_api import expect

from rusd.testing import Member
from tests.integration.console.conftest import OpenPage
from tests.support.members import wait_for


@pytest.mark.soak
def test_charts_show_latency_and_errors_with_a_y_axis(member: Member, open_page: OpenPage) -> None:
    """Takes the series names from the member, and replaces the values with known ones."""
    page = open_page(f"{member.client_url}/console")

    def fetch_history() -> Any:
        return page.request.get(f"{member.client_url}/metrics/recent").json()

    wait_for(lambda: bool(fetch_history()["series"]), 60, "the first sample")
    history = fetch_history()
    values = {
        "write_99": [0.04, 0.007],
        "write_mean": [0.02, 0.003],
        "server_errors": [17, 2.5],
        "client_errors": [0, 12],
        "size": [3 << 20, 3 << 20],
    }
    assert {*values, "read_99", "read_mean"} <= history["series"].keys()
    history["series"] = {name: values.get(name, [0, 0]) for name in history["series"]}
    del history["series"]["lag_99"]  # a member of another version may lack a series
    page.route("**/metrics/recent*", lambda route: route.fulfill(json=history))
    page.get_by_role("link", name="Load").click()

    for title, ticks, legend in (
        ("Write latency", ["40 ms", "20 ms", "0"], ["p99 7.0 ms", "mean 3.0 ms"]),
        (
            "Errors per second",
            ["20", "10", "0"],
            ["server errors 2.5", "client errors 12", "over a quota or limit 0"],
        ),
        ("DB size", ["4 MiB", "2 MiB", "0"], ["total 3.0 MiB", "in use 0 B"]),
        ("Linearizable read", ["1 ms", "500 µs", "0"], ["p99 no data", "mean no data"]),
        ("Event loop lag", ["1 ms", "500 µs", "0"], ["p99 no data", "mean no data"]),
    ):
        chart = page.locator("figure", has_text=title)
        expect(chart.locator(".y-axis span")).to_have_text(ticks)
        expect(chart.locator(".legend span")).to_have_text(legend)
