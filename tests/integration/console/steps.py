"""Steps that the console's tests share: another client's requests, and a user's input."""

import base64
import os
import subprocess
import sys
from pathlib import Path

from rusd.testing import Member
from rusd.testing.gateway import Gateway

MAX_TXN_OPS = 5000
SET_HIDDEN = """hidden => {
    Object.defineProperty(document, 'hidden', {value: hidden, configurable: true});
    document.dispatchEvent(new Event('visibilitychange'));
}"""


def _connect(member):
    return Gateway(member.host, member.port, 60)


def b64(text: str | bytes) -> str:
    return base64.b64encode(os.fsencode(text)).decode()


def put(member: Member, values: dict[str, str], lease: str = "0") -> None:
    pairs = list(values.items())
    with _connect(member) as gateway:
        for start in range(0, len(pairs), MAX_TXN_OPS):
            gateway.call(
                "kv/txn",
                success=[
                    {"request_put": {"key": b64(key), "value": b64(value), "lease": lease}}
                    for key, value in pairs[start : start + MAX_TXN_OPS]
                ],
            )


def get_value(member: Member, key: str) -> str | None:
    with _connect(member) as gateway:
        kvs = gateway.call("kv/range", key=b64(key)).get("kvs")
    return base64.b64decode(kvs[0].get("value", "")).decode() if kvs else None


def call(member, path, /, **request):
    with _connect(member) as gateway:
        return gateway.call(path, **request)


def list_keys(member):
    kvs = call(member, "kv/range", key=b64("\0"), range_end=b64("\0")).get("kvs", ())
    return [os.fsdecode(base64.b64decode(each["key"])) for each in kvs]


def enable_auth(member):
    """Enables authentication. The password of root is "r"."""
    call(member, "auth/user/add", name="root", password="r")
    call(member, "auth/role/add", name="root")
    call(member, "auth/user/grant", user="root", role="root")
    call(member, "auth/enable")


def log_in(page, name, password):
    form = page.get_by_role("form", name="Log in")
    form.get_by_label("Username").fill(name)
    form.get_by_label("Password").fill(password)
    form.get_by_role("button", name="Log in").click()


def click(page, name):
    """Clicks the button with exactly this name."""
    page.get_by_role("button", name=name, exact=True).click()


def submit(page, name):
    """Clicks the dialog's button with exactly this name."""
    click(page.get_by_role("dialog"), name)


def start_in_shell(command, directory, **variables):
    """Starts a command as if it were pasted into bash. The process is the command's own."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return subprocess.Popen(
        ("bash", "-c", f"exec {command}"),
        cwd=directory,
        env={**os.environ, "PATH": path, **variables},
        stdin=subprocess.DEVNULL,
    )
