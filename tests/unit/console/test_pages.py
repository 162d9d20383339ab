"""The console's static files: references, caching and security headers."""

import gzip
import re

import pytest

from rusd.console.pages import ConsoleHandler
from rusd.wire.http import HttpRequest, HttpResponse
from tests.unit.api.http.test_gateway import Exchange


@pytest.fixture(scope="module")
def console() -> ConsoleHandler:
    return ConsoleHandler()


def ask(console: ConsoleHandler, path: str, method: str = "GET", **headers: str) -> HttpResponse:
    exchange = Exchange()
    named = {name.replace("_", "-"): text for name, text in headers.items()}
    console.handle(HttpRequest(method, path, headers=named), exchange)
    assert exchange.response is not None
    return exchange.response


def test_the_page_names_only_files_that_are_there(console: ConsoleHandler) -> None:
    page = ask(console, "/console").body.decode()
    names = set(re.findall(r'(?:href|src)="([^"#]+)"', page))
    scripts = {name for name in names if name.endswith(".js")}
    for name in scripts:
        text = ask(console, f"/{name}").body.decode()
        names |= {f"console/{other}" for other in re.findall(r"'\./([\w.]+)'", text)}
    assert len(names) > 10
    for name in names:
        assert ask(console, f"/{name}").status == 200, name


def test_a_file_is_sent_once(console: ConsoleHandler) -> None:
    first = ask(console, "/console/app.js")
    tag = dict(first.headers)["ETag"]
    again = ask(console, "/console/app.js", if_none_match=tag)
    assert (again.status, again.body) == (304, b"")
    assert ask(console, "/console/app.js", if_none_match='W/"other"').status == 200
    packed = ask(console, "/console/app.js", accept_encoding="gzip, br")
    assert dict(packed.headers)["Content-Encoding"] == "gzip"
    assert gzip.decompress(packed.body) == first.body


@pytest.mark.parametrize("name", ["", "app.js", "style.css"])
def test_nothing_from_elsewhere_is_run(console: ConsoleHandler, name: str) -> None:
    policy = dict(ask(console, f"/console/{name}".removesuffix("/")).headers)
    assert "default-src 'none'; script-src 'self';" in policy["Content-Security-Policy"]
    assert "unsafe" not in policy["Content-Security-Policy"]


def test_other_requests_are_refused(console: ConsoleHandler) -> None:
    assert ask(console, "/console/none").status == 404
    assert ask(console, "/console/../pages.py").status == 404
    assert ask(console, "/console", "POST").status == 405
    assert ask(console, "/console/").status == 308  # relative URLs resolve against /console
