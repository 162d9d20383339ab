"""Keys and values keep their bytes in the editor, in comparisons, in searches and in commands."""

import base64
import os

import pytest
from playwright.sync_api import expect

from rusd.runtime.shell import format_command
from tests.integration.console.steps import b64, call, click, get_value, put, submit
from tests.support.names import awkward_names
from tests.unit.kubernetes.test_kubernetes import compress, encode_object

pytestmark = pytest.mark.soak


def test_editor_keeps_pasted_line_ends_and_those_of_other_lines(member, open_page):
    permissions = ["clipboard-read", "clipboard-write"]
    page = open_page(f"{member.client_url}/console#/keys", permissions=permissions)
    pasted = "a\r\n\n\r\nb\nb\rc"
    page.evaluate("text => navigator.clipboard.writeText(text)", pasted)
    click(page, "New key")
    page.get_by_role("dialog").get_by_label("Key").fill(r"ends\x00")
    page.get_by_role("dialog").get_by_label("Value").press("Control+v")
    expect(page.get_by_text("Line ends: 2 CRLF, 2 LF, 1 CR.")).to_be_visible()
    submit(page, "Put")
    expect(page.get_by_text("Created.")).to_be_visible()
    assert get_value(member, "ends\0") == pasted

    click(page, "Edit")
    undone = ("Delete", "Control+z")
    for key in ("Control+Home", "End", *undone, "Control+Home", "ArrowDown", "Delete", "ArrowDown"):
        page.keyboard.press(key)
    page.keyboard.type("x")
    submit(page, "Put")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert get_value(member, "ends\0") == "a\r\n\r\nxb\nb\rc"


def test_comparison_shows_line_ends_and_says_where_it_is_cut(member, open_page):
    long = "x" * 5000
    for value in (long + "1", long + "2", "token", "token\n", "token\r\n"):
        put(member, {"compared": value})
    page = open_page(f"{member.client_url}/console#/keys/compared")
    page.get_by_role("tab", name="History").click()
    added = page.locator(".diff .added")
    cut = f"+ [4,880 characters not shown]{'x' * 120}2"
    expect(added).to_have_text(["+ tokenCRLF", "+ tokenLF", "+ token", cut])
    expect(page.locator(".history .value")).to_have_text(long + "1")


def test_search_finds_keys_as_the_tree_shows_them_and_follows_changes(member, open_page):
    binary = "bin/\0\x13"
    others = ("/registry/services/specs/default/api", "/mesh/service/api", "/de/Über", r"/x/\x41")
    put(member, dict.fromkeys((binary, *others), ""))
    page = open_page(f"{member.client_url}/console#/keys")
    labels = page.locator(".tree .label")
    for text, found in (
        (r"bin/\x00\x13", [r"bin/\x00\x13"]),
        (r"\x5cx41", [r"/x/\x5cx41"]),
        ("service/api", others[:2]),
        ("über", ["/de/Über"]),
    ):
        page.get_by_label("Search keys").fill(text)
        expect(labels).to_have_text(found)
    put(member, {"/at/ÜBERALL": "", "/at/other": ""})
    call(member, "kv/deleterange", key=b64("/de/Über"))
    expect(labels).to_have_text(["/at/ÜBERALL"])


def test_commands_are_quoted_as_by_the_command_line(member, open_page):
    """The tests of `format_command` run its output in real shells."""
    names = [b"", b"a\0b", *awkward_names(seed=1, count=500)]
    page = open_page(f"{member.client_url}/console")
    commands = page.evaluate(
        """async names => {
            const { formatCommand } = await import('./console/shell.js');
            return names.map(atob).map(name => formatCommand('x', {a: name, b: true}, name));
        }""",
        [base64.b64encode(name).decode() for name in names],
    )
    assert commands == [format_command("x", name, flags={"a": name, "b": True}) for name in names]


def test_keys_that_differ_in_a_space_at_an_end_look_different(member, open_page):
    put(member, dict.fromkeys((" a b", "a b", "a b "), ""))
    page = open_page(f"{member.client_url}/console#/keys")
    labels = page.locator(".tree .label")
    expect(labels).to_have_text([r"\x20a b", "a b", r"a b\x20"])
    page.get_by_label("Search keys").fill(r"a b\x20")
    expect(labels).to_have_text([r"a b\x20"])
    labels.click()
    click(page, "Delete")
    expect(page.get_by_role("dialog")).to_contain_text(r"a b\x20 has 0 B")


def test_editor_keeps_line_ends_that_are_copied_or_cut(member, open_page):
    put(member, {"ends": "a\r\nb\n"})
    page = open_page(f"{member.client_url}/console#/keys/ends")
    click(page, "Edit")
    copy_line = ("Control+Home", "Shift+ArrowDown", "Control+c", "Control+End", "Control+v")
    for key in (*copy_line, "Control+a", "Control+x"):
        page.keyboard.press(key)
    expect(page.get_by_role("dialog").get_by_label("Value")).to_have_value("")
    page.keyboard.press("Control+v")
    submit(page, "Put")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert get_value(member, "ends") == "a\r\nb\na\r\n"


def test_editor_keeps_crlf_when_the_only_line_end_is_typed_again(member, open_page):
    put(member, {"line": "a\r\n"})
    page = open_page(f"{member.client_url}/console#/keys/line")
    click(page, "Edit")
    for key in ("Control+End", "Backspace", "b", "Enter"):
        page.keyboard.press(key)
    submit(page, "Put")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert get_value(member, "line") == "ab\r\n"


def test_comparison_hides_no_change(member, open_page):
    filler = ", ".join(f'"field{n}": {n}' for n in range(300))
    for first, last in ("one", "two"), ("ONE", "TWO"):
        put(member, {"json": f'{{"first": "{first}", {filler}, "last": "{last}"}}\n'})
    for value in ("a ", "a\t", "x" * 30_000 + "end", "".join(f"{n}\n" for n in range(2500))):
        put(member, {"text": value})
    page = open_page(f"{member.client_url}/console#/keys/json")
    page.get_by_role("tab", name="History").click()
    marks = page.locator(".diff .added mark")
    expect(marks).to_contain_text(["ONE", "TWO"])
    assert len("".join(marks.all_inner_texts())) < 20

    page.goto(f"{member.client_url}/console#/keys/text")
    page.get_by_role("tab", name="History").click()
    lines, long_line, tab = (page.locator(".diff").nth(n) for n in range(3))
    expect(tab).to_contain_text("+ aTAB")
    for diff, end in (lines, "+ 2499"), (long_line, "xend"):
        diff.get_by_role("button").last.click()
        expect(diff).to_contain_text(end)


def test_compressed_kubernetes_object_is_shown_as_yaml(member, open_page):
    put(member, {"object": os.fsdecode(compress(encode_object(b"v1", b"ConfigMap", b"")))})
    page = open_page(f"{member.client_url}/console#/keys/object")
    expect(page.locator("pre.value")).to_contain_text("kind: ConfigMap")
