"""`rusd ctl export` and `apply` against a real member."""

import io
import json
import os
import pty
import random
import re
import signal
import subprocess
import sys

import pytest
import yaml

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.errors import CommandError, CtlRequestError
from rusd.cli.ctl.keys import progress
from rusd.cli.ctl.keys.export_format import write_export
from rusd.cli.ctl.keys.export_reader import read_export
from rusd.cli.ctl.keys.key_table import KeyTable
from rusd.cli.ctl.keys.locks import is_lock_key
from rusd.cli.ctl.keys.sources import cluster_keys
from rusd.client.methods import TXN
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.ranges import prefix_range
from tests.support.ctl_keys import keys_of
from tests.support.members import running_member, rusd_command, wait_for

DIFFERS = 7
INVALID_INPUT = 3
FRAGMENTS = [
    *(each.encode() for each in "\0\t\n\n\r \x1b\x7f\x85\xa0\u2028\u2029\ufeff\uffffé😀a/"),
    *(each.encode() for each in "-?:,[]{}#&*!|>'\"%@`\\~=."),
    *b"no null 010 1.10 1e3 0x1f 12:30 2026-01-01 << --- ... !!binary end:".split(),
    *(b"\xff", b"\xed\xa0\x80", b"\r\n", b": ", b" #", b"\n  ", b"\nend: true\n", b"long " * 300),
]


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    with running_member(rusd_command(), tmp_path_factory.mktemp("export")) as member:  # noqa: SIM117
        with keys_of(member) as keys:
            yield keys


def arbitrary_values(seed, prefix, count):
    rng = random.Random(seed)

    def arbitrary():
        if rng.random() < 0.1:
            return rng.randbytes(rng.randrange(20))
        return b"".join(rng.choices(FRAGMENTS, k=rng.randrange(5)))

    values = {prefix + each: each for each in FRAGMENTS}
    return values | {prefix + arbitrary() or b"k": arbitrary() for _ in range(count)}


def parse(data):
    with KeyTable() as table:
        prefix, kvs, _ = read_export(io.BytesIO(data), "f", table)
        return prefix, {each.key: each.value for each in kvs}


def document(prefix, *lines):
    return f"prefix: {prefix}\nkeys:\n" + "".join(f"  {each}\n" for each in lines) + "end: true\n"


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_export_file_round_trips_every_byte(seed):
    values = arbitrary_values(seed, b"", 1500)
    output = io.BytesIO()
    write_export(b"", (KeyValue(key=key, value=each) for key, each in values.items()), output)
    data = output.getvalue()
    text = data.decode()
    assert not re.search("[\0-\t\v-\x1f\x7f-\x9f]", text)
    for saved in (
        data,
        data.replace(b"\n", b"\r\n"),
        text.encode("utf-8-sig"),
        text.encode("utf-16"),
        data.removesuffix(b"true\n") + b"True",
        re.sub(rb" +\n", b"\n", data),
        # Another program must not find a number or a boolean in it.
        yaml.dump(
            yaml.load(data, yaml.CSafeLoader), Dumper=yaml.CSafeDumper, sort_keys=False, width=-1
        ).encode(),
    ):
        assert parse(saved) == (b"", values)


def exported_file(prefix, values):
    output = io.BytesIO()
    kvs = (KeyValue(key=key, value=each, mod_revision=7) for key, each in values.items())
    write_export(prefix, kvs, output, 0xC1)
    return output.getvalue()


REWRITERS = {
    "PyYAML": yaml.safe_dump,
    "json": json.dumps,
    "sorted json": lambda tree: json.dumps(tree, indent="\t", sort_keys=True, ensure_ascii=False),
}


@pytest.mark.parametrize("dump", REWRITERS.values(), ids=REWRITERS)
def test_export_survives_a_rewrite(dump):
    values = arbitrary_values(0, b"/", 200) | {b"/prose " * 40 + b"key": b"some words " * 40 + b"."}
    tree = yaml.load(exported_file(b"/", values), yaml.CSafeLoader)
    assert parse(dump(tree).encode()) == (b"/", values)


@pytest.mark.medium
@pytest.mark.parametrize("dump", REWRITERS.values(), ids=REWRITERS)
@pytest.mark.parametrize("prefix", [b"/shop/", b"/\xff/abc", b"/my shop" * 14], ids=repr)
def test_rewritten_export_is_never_taken_for_whole_when_it_is_cut(dump, prefix):
    values = {prefix + b"a": b"1\nend: true\n", prefix + b"b": b"\xff", prefix + b"\xff": b"text"}
    whole = dump(yaml.load(exported_file(prefix, values), yaml.CSafeLoader)).encode()
    assert parse(whole) == (prefix, values)
    for size in range(len(whole) - 1):
        with pytest.raises(CommandError):
            parse(whole[:size])


def test_export_of_the_previous_release_applies_but_never_as_base64_text(keys):
    old = document("/old/", "/old/image: !!binary /9j/4A==", "/old/text: a")
    keys.ctl("apply", "-", "--yes", stdin=yaml.safe_dump(yaml.safe_load(old)))
    keys.ctl("apply", "-", "--dry-run", stdin=old)
    untagged = json.dumps(yaml.load(old, yaml.BaseLoader))
    shown = keys.ctl("apply", "-", "--yes", stdin=untagged, status=INVALID_INPUT).stderr
    assert "binary value of /old/image" in shown
    keys.ctl("apply", "-", "--yes", stdin=document("/old/", "/old/text: YQ=="))
    assert keys.values(b"/old/") == {b"/old/image": b"\xff\xd8\xff\xe0", b"/old/text": b"YQ=="}


def test_plan_marks_what_others_have_changed_since_the_export(keys):
    mine = {b"/m/a%02d" % number: b"exported" for number in range(60)}
    keys.put(mine | {b"/m/changed": b"1", b"/m/deleted": b"1", b"/m/removed": b"1"})
    tree = yaml.safe_load(keys.ctl("export", "/m/").stdout)
    tree["keys"] |= dict.fromkeys(map(bytes.decode, [*mine, b"/m/added", b"/m/new"]), "edited")
    del tree["keys"]["/m/removed"]

    def marks():
        shown = keys.ctl("apply", "-", "--delete", "--dry-run", stdin=json.dumps(tree), status=7)
        return dict(re.findall(r"/m/(\S+) \((\w+)", shown.stdout))

    keys.ctl("compaction", keys.put({b"/m/changed": b"2", b"/m/created": b""}) - 1)
    assert marks() == {"changed": "changed", "created": "created"}
    keys.ctl("del", "/m/deleted")
    assert marks() == {"changed": "changed", "created": "created", "deleted": "deleted"}
    keys.ctl("compaction", keys.put({b"other": b""}))
    assert marks()["deleted"] == "perhaps"
    cluster, tree["exported"]["cluster"] = tree["exported"]["cluster"], "1"
    assert marks() == {}
    tree["exported"]["cluster"] = cluster
    shown = keys.ctl("apply", "-", "--yes", "--overwrite", stdin=json.dumps(tree)).stdout
    assert "change   /m/changed (changed since the export)\n... and 10 more to change" in shown


def test_export_applies_to_a_new_cluster_that_has_the_same_id(keys):
    keys.put({b"/n/a": b"1"})
    tree = yaml.safe_load(keys.ctl("export", "/n/").stdout)
    keys.ctl("del", "/n/a")
    tree["exported"]["revision"] = str(1 << 40)
    assert "another cluster" in keys.ctl("apply", "-", "--yes", stdin=json.dumps(tree)).stdout
    assert keys.values(b"/n/") == {b"/n/a": b"1"}


@pytest.mark.medium
@pytest.mark.parametrize("change", ["put /o/open yes", "del /o/open", "put /o/new 1"])
def test_apply_undoes_a_change_since_the_export_only_on_request(keys, tmp_path, change):
    keys.ctl("del", "--prefix", "/o/")
    keys.put({b"/o/open": b"no", b"/o/price": b"1.10"})
    file = tmp_path / "keys.yaml"
    file.write_text(keys.ctl("export", "/o/").stdout.replace("1.10", "1.20"))
    keys.ctl(*change.split())
    before = keys.values(b"/o/")
    for confirmation in ["--yes"], []:
        refused = keys.ctl("apply", file, "--delete", *confirmation, stdin="y\n", status=1)
        assert "since the export)" in refused.stdout
        assert "--overwrite" in refused.stderr
        assert keys.values(b"/o/") == before
    keys.ctl("apply", file, "--delete", "--yes", "--overwrite")
    assert keys.values(b"/o/") == {b"/o/open": b"no", b"/o/price": b"1.20"}
    keys.put({b"/o/kept": b""})
    file.write_text(file.read_text().replace("keys:\n", "keys:\n  /o/added: a\n"))
    assert keys.ctl("apply", file, "--yes").stdout.endswith("wrote 1 key\n")


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(2))
def test_export_and_apply_round_trip_arbitrary_keys(keys, seed):
    prefix = b"\xff%d" % seed
    values = arbitrary_values(seed, prefix, 400)
    keys.put(values)
    exported = keys.ctl("export", os.fsdecode(prefix)).stdout_bytes
    keys.ctl("apply", "-", "--dry-run", "--delete", stdin=exported)
    keys.put(arbitrary_values(seed + 100, prefix, 400))
    keys.ctl("del", os.fsdecode(prefix + b"\n"), os.fsdecode(prefix + b"a"))
    keys.ctl("apply", "-", "--yes", "--delete", "--overwrite", stdin=exported)
    assert keys.values(prefix) == values
    again = keys.ctl("export", os.fsdecode(prefix)).stdout_bytes
    assert again.rpartition(b"\nexported:")[0] == exported.rpartition(b"\nexported:")[0] != b""
    keys.put({b"unrelated": b""})
    assert keys.ctl("export", os.fsdecode(prefix)).stdout_bytes == again


def test_apply_keeps_typed_values_as_text():
    typed = ["no", "010", "1.10", "null", "~", "1e3", "12:30", "2026-01-01"]
    _, values = parse(document("''", *(f"{each}: {each}" for each in typed)).encode())
    assert values == {each.encode(): each.encode() for each in typed}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (document("/", "/b: 1", "/a: 1", "'/b': 2"), "line 5: duplicate key /b, .* on line 3"),
        (document("/", "/a: 1", "b: 1"), "line 4: the key b does not begin with the prefix /"),
        (document("b", "a: 1", "b: 1"), "line 3: the key a does not begin"),
        (document("/", "/a: #fff"), "line 3: the value is missing"),
        (document("/", "/a: &x1 y"), "line 3: expected text"),
        (document("/", "/a: *x1"), "line 3: expected text"),
        (document("/", '/a: {"b": 1}'), "line 3: expected text"),
        (document("/", "/a: !%C0%80 b"), "tag"),
        (document("/", "/a: !x1"), "line 3: only the tag !!binary"),
        (document("/", "/a: !!binary YQ=*="), "line 3: .* not valid base64"),
        (document("/", "/a: 'b"), "invalid YAML.* line 3"),
        (document("''", "'': a"), "line 3: a key cannot be empty"),
        (document("", "/a: 1"), "line 1: the value is missing"),
        (document("/") + "/a: 1\n", "line 4: unknown field /a"),
        (document("/") * 2, "line 4: duplicate field prefix"),
        (document("/") + "---\n" + document("/"), "line 4: a second YAML document"),
        ("prefix: /\nend: true\n", "the field keys is missing"),
        ("end: true\nkeys: {}\nprefix: /", "line 3: the file may be cut here"),
        ("prefix: /\nend: true\nkeys:\n  /a: 1", "line 3: the file may be cut here"),
        (document("/", "/a: {base64: YQ==, b: c}"), "line 3: expected text"),
        (document("/", "/a: {base64: }"), "line 3: expected text in base64"),
        (document("/", "/a:", *["  " + "A" * 76] * 3), "line 4: the text continues on line 6"),
        ("exported: {revision: 1}\n" + document("/"), "line 1: the field exported is not as"),
        ('{"prefix": "", "keys": {"a": [], "b": ""}, "end": true}', "f, key a: expected text"),
        ('{"prefix": "", "keys": {"a": "", "a": ""}, "end": true}', "f: duplicate key a$"),
        ('{"prefix": "", "keys": {"a": "\\ud83c"}, "end": true}', "key a: .* surrogate"),
        (document("/", "/a: 1", " /b:2"), "line 3: the text continues on line 4"),
        (document("/", "/a:", "  BEGIN", "  END"), "line 4: the text continues on line 5"),
        (document("/", "/a: caf\xe9"), "must be text in UTF-8"),
    ],
)
def test_apply_names_the_fault_in_a_file(text, message):
    with pytest.raises(CommandError, match=message):
        parse(text.encode("latin-1"))


def test_apply_accepts_a_value_on_its_own_line_and_a_wrapped_one_in_quotes():
    text = document("/", "/a:", "  one", "/b: 'two", "  words'", "/c: !!binary", "  YW", "  Jj")
    assert parse(text.encode())[1] == {b"/a": b"one", b"/b": b"two words", b"/c": b"abc"}


def test_rejected_apply_gives_an_exact_count_and_does_not_advise_a_mere_repetition(keys):
    text = document("/r/", *(f"/r/{number}: a" for number in range(200)))
    shown = keys.ctl("apply", "-", "--yes", "--max-txn-ops=200", stdin=text, status=1).stderr
    assert "wrote 0 of 200 keys; lower --max-txn-ops, and repeat" in shown
    text = document("/r/", "/r/a: 1", f"/r/b: {'x' * 1_600_000}")
    shown = keys.ctl("apply", "-", "--yes", stdin=text, status=1).stderr
    assert re.search("too large\nwrote 1 of 2 keys .*; remove the cause, and repeat", shown)


@pytest.mark.medium
def test_apply_rejects_a_file_that_is_cut_anywhere(keys):
    keys.put({b"/cut/a": b"1\nend: true\n", b"/cut/b": b"\xff", b"/cut/c": b"text"})
    whole = keys.ctl("export", "/cut/").stdout_bytes
    revision = keys.put({b"/cut/a": b"new"})
    for size in range(len(whole) - 1):
        keys.ctl("apply", "-", "--yes", "--delete", stdin=whole[:size], status=INVALID_INPUT)
    assert keys.range(b"/cut/").header.revision == revision


def test_apply_writes_only_what_differs_and_deletes_only_on_request(keys, tmp_path):
    extra = {b"/p/x%02d" % number: b"" for number in range(60)}
    revision = keys.put({b"/p/same": b"1", b"/p/changed": b"1", b"/q": b"1", **extra})
    file = tmp_path / "keys.yaml"
    file.write_text(document("/p/", "/p/same: 1", "/p/changed: 2", "/p/added: 3"))
    assert keys.ctl("apply", file, "--dry-run", "--diff", status=DIFFERS).stdout == (
        "keeping 60 keys that the file lacks (see --delete)\n"
        "change   /p/changed\n  - 1\n  + 2\nadd      /p/added\n  + 3\n"
        "plan: 1 to add, 1 to change, 0 to delete\n"
    )
    shown = keys.ctl("apply", file, "--delete", stdin="n\n", status=1).stdout.splitlines()
    assert shown[:60] == [f"delete   {each.decode()}" for each in extra]
    assert keys.range(b"/p/").header.revision == revision
    keys.ctl("apply", file, stdin="y\n")
    wanted = {b"/p/added": b"3", b"/p/changed": b"2", b"/p/same": b"1"}
    assert keys.values(b"/p/") == wanted | extra
    assert keys.range(b"/p/same").kvs[0].mod_revision == revision
    keys.ctl("apply", file, "--dry-run")
    keys.ctl("apply", file, "--dry-run", "--delete", status=DIFFERS)
    keys.ctl("apply", file, "--yes", "--delete")
    assert (keys.values(b"/p/"), keys.values(b"/q")) == (wanted, {b"/q": b"1"})


def test_keys_with_leases_become_permanent_only_on_request(keys):
    lease = keys.grant()
    keys.put({b"/l/edited": b"1", b"/l/service": b"1", b"/l/lock/%x" % lease: b""}, lease)
    exported = keys.ctl("export", "/l/")
    assert parse(exported.stdout_bytes) == (b"/l/", {})
    assert "skip     /l/service (it has a lease)" in exported.stderr
    dropped = keys.ctl("export", "/l/", "--drop-leases").stdout_bytes
    assert parse(dropped)[1].keys() == {b"/l/edited", b"/l/service"}
    keys.ctl("apply", "-", "--dry-run", "--delete", stdin=dropped)
    keys.ctl("apply", "-", "--yes", "--delete", stdin=document("/l/", "/l/edited: 2"))
    assert [(each.value, each.lease) for each in keys.range(b"/l/").kvs] == [
        (value, lease) for value in (b"2", b"", b"1")
    ]


def test_export_reads_one_revision(keys):
    revision = keys.put({b"/one/a": b"1"})
    found = cluster_keys(keys.client, prefix_range(b"/one/"))
    keys.put({b"/one/a": b"2", b"/one/b": b"2"})
    assert [each.value for each in found.kvs] == [b"1"]
    exported = keys.ctl("export", "/one/", f"--at={revision}").stdout_bytes
    assert parse(exported)[1] == {b"/one/a": b"1"}


def test_export_fails_if_the_cluster_sends_fewer_keys_than_it_counted(keys, monkeypatch):
    keys.put({b"/few/a": b"1"})
    monkeypatch.setattr(CtlClient, "stream", lambda *_: iter(()))
    result = keys.ctl("export", "/few/", status=1)
    assert "counted 1 keys, but sent 0" in result.stderr
    assert "end:" not in result.stdout


@pytest.mark.medium
def test_export_keeps_the_password_prompt_out_of_the_file(keys):
    exported = keys.ctl("export", "/none/", "--user=root", stdin="secret\n")
    assert parse(exported.stdout_bytes) == (b"/none/", {})
    assert "Password" in exported.stderr


def test_apply_reports_the_progress_of_long_work(keys, monkeypatch):
    monkeypatch.setattr(progress, "_INTERVAL_S", 0)
    text = document("/n/", *(f"/n/{number}: a" for number in range(1100)))
    shown = keys.ctl("apply", "-", "--yes", stdin=text).stderr
    assert "reading standard input: 1,000 keys\n" in shown
    assert "writing: 128 of 1,100 keys\n" in shown


@pytest.mark.soak_except("2")
@pytest.mark.medium
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_apply_says_what_it_wrote_and_a_second_run_finishes(keys, tmp_path, number):
    prefix = f"/i/{number.name}/"
    file = tmp_path / "keys.yaml"
    file.write_text(document(prefix, *(f"{prefix}{each:05}: a" for each in range(10_000))))
    command = [*rusd_command(), "ctl", *keys.flags, "apply", file, "--yes", "--max-txn-ops=1"]
    with subprocess.Popen(
        command,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        # A background job inherits an ignored SIGINT.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        wait_for(lambda: keys.values(prefix.encode()), 60, "the first write")
        process.send_signal(number)
        _, error = process.communicate()
    written = keys.values(prefix.encode())
    assert process.returncode == -number
    assert f"interrupted: wrote {len(written)} of 10000 keys" in error
    assert f"up to {max(written).decode()};" in error
    assert keys.ctl("apply", file, "--yes").stdout.endswith(f"wrote {10_000 - len(written)} keys\n")
    keys.ctl("apply", file, "--dry-run")


SIGNAL_INSIDE_A_FUTURE = """
import signal, sys, threading
from concurrent.futures import Future
from rusd.cli import main

def signal_once_locked(frame, event, _):
    if event == "c_return" and frame.f_code is threading.Condition.__enter__.__code__:
        caller = frame.f_back
        if caller.f_code is Future.result.__code__ and caller.f_locals["self"]._state == "RUNNING":
            sys.setprofile(None)
            signal.raise_signal(signal.SIGTERM)

sys.setprofile(signal_once_locked)
main()
"""


@pytest.mark.medium
def test_apply_ends_if_a_signal_arrives_while_it_holds_a_lock(keys):
    """A handler that raises at that point would keep the lock from the thread that writes."""
    text = document("/h/", *(f"/h/{each:04}: a" for each in range(1000)))
    command = [sys.executable, "-c", SIGNAL_INSIDE_A_FUTURE, "ctl", *keys.flags, "apply", "-"]
    ended = subprocess.run(
        [*command, "--yes", "--max-txn-ops=1"],
        input=text,
        text=True,
        capture_output=True,
        timeout=60,
        check=False,
    )
    written = len(keys.values(b"/h/"))
    assert ended.returncode == -signal.SIGTERM
    assert 0 < written < 1000
    assert f"interrupted: wrote {written} of 1000 keys" in ended.stderr


@pytest.mark.medium
def test_apply_from_a_pipe_asks_on_the_terminal(keys):
    command = [*rusd_command(), "ctl", *keys.flags, "apply", "-"]
    options = {"input": document("/t/", "/t/a: 1"), "text": True, "capture_output": True}
    detached = subprocess.run(command, start_new_session=True, check=False, **options)
    assert "pass --yes" in detached.stderr
    assert not keys.values(b"/t/")
    keyboard, terminal = pty.openpty()
    name = os.ttyname(terminal)
    os.write(keyboard, b"y\n")
    # The first terminal that a new session opens becomes its controlling terminal.
    opening = ["sh", "-c", 'exec 3<>"$0"; exec "$@"', name]
    subprocess.run([*opening, *command], start_new_session=True, check=True, **options)
    os.close(keyboard)
    os.close(terminal)
    assert keys.values(b"/t/") == {b"/t/a": b"1"}


def test_apply_gives_a_lower_bound_if_the_outcome_of_a_write_is_unknown(keys, monkeypatch):
    call = CtlClient.call

    def lose_response(client, method, request, *args, **options):
        response = call(client, method, request, *args, **options)
        if method is TXN and request.success[0].HasField("request_put"):
            raise CtlRequestError("context deadline exceeded")
        return response

    monkeypatch.setattr(CtlClient, "call", lose_response)
    shown = keys.ctl("apply", "-", "--yes", stdin=document("/u/", "/u/a: 1"), status=1).stderr
    assert "wrote at least 0 of 1 key; repeat the command to finish" in shown
    assert keys.values(b"/u/") == {b"/u/a": b"1"}


def test_lock_with_a_negative_lease_id_is_recognized():
    assert is_lock_key(KeyValue(key=b"l/-5", lease=-5))
    assert is_lock_key(KeyValue(key=b"l/-5-1", lease=-5))
    assert not is_lock_key(KeyValue(key=b"l/-5", lease=5))
