"""Arbitrary names stay text in what `rusd ctl` prints, and in a shell that runs its suggestions."""

import json
import os
import re
import subprocess
from contextlib import closing

import pytest

from rusd.cli.ctl import ctl
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.diagnosis.problems import Problem
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.log import Logger
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import call_member
from tests.support.members import Member, running_member, rusd_command
from tests.support.names import awkward_names
from tests.support.requirements import require_program

NAMES = awkward_names(seed=2, count=20)
TEXT_NAMES = [each.decode() for each in NAMES if b"\xff" not in each]


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    directory = tmp_path_factory.mktemp("suggestions")
    with running_member(rusd_command(), directory, ["--bcrypt-cost=4"]) as started:
        yield started


def run_ctl(member, *args):
    """Returns the output, which must have no character that controls a terminal."""
    output = invoke_cli(ctl, [f"--endpoints={member.endpoint}", *args]).output
    assert re.sub("[\n\t]", "", output).isprintable(), output
    return output


def run_in_bash(script, directory):
    """Returns the words that a script prints. Its `rusd` prints the arguments."""
    prelude = "rusd() { printf '%s\\0' \"$@\"; }\n"
    command = [require_program("bash"), "-c", prelude + script]
    output = subprocess.run(command, cwd=directory, capture_output=True, check=True).stdout
    assert not list(directory.iterdir()), "the shell ran a part of a name"
    return [os.fsdecode(each) for each in output.split(b"\0")[:-1]]


def paste(output, directory):
    """Runs the `rusd ctl` command in an output as a shell reads it, and confirms any prompt."""
    _, *args = run_in_bash(re.findall("`(rusd ctl [^`]*)`", output)[-1], directory)
    result = invoke_cli(ctl, args, input="y\n")
    assert result.exit_code == 0, result.output


def keys_of(member):
    request = rpc.RangeRequest(key=b"\0", range_end=b"\0")
    return [each.key for each in call_member(member, request, rpc.RangeResponse).kvs]


def delete_all(member):
    call_member(member, rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0"), rpc.DeleteRangeResponse)


@pytest.mark.soak
@pytest.mark.slow
def test_hint_of_history_restores_exactly_its_key(member, tmp_path):
    for key in NAMES:
        for each in key, key + b"1":
            call_member(member, rpc.PutRequest(key=each), rpc.PutResponse)
        delete_all(member)
        paste(run_ctl(member, "history", "--", os.fsdecode(key)), tmp_path)
        assert keys_of(member) == [key]
        delete_all(member)


@pytest.mark.slow
def test_hint_of_check_perf_deletes_exactly_its_prefix(member, tmp_path):
    call_member(member, rpc.PutRequest(key=b"kept"), rpc.PutResponse)
    for prefix in NAMES:
        call_member(member, rpc.PutRequest(key=prefix + b"1"), rpc.PutResponse)
        paste(run_ctl(member, "check", "perf", f"--prefix={os.fsdecode(prefix)}"), tmp_path)
        assert keys_of(member) == [b"kept"]
    delete_all(member)


@pytest.mark.slow
def test_settings_of_member_add_assign_the_name(member, tmp_path):
    url = "http://127.0.0.1:1"
    for name in TEXT_NAMES:
        added, _, *settings = run_ctl(
            member, "member", "add", "--learner", f"--peer-urls={url}", "--", name
        ).splitlines()
        run_ctl(member, "member", "remove", added.split()[1])
        script = "\n".join([*settings, 'rusd "$ETCD_NAME" "$ETCD_INITIAL_CLUSTER"'])
        assigned, initial_cluster = run_in_bash(script, tmp_path)
        assert assigned == name
        assert f"{name}={url}" in initial_cluster


@pytest.mark.slow
def test_advice_of_a_member_gets_the_users_connection_flags_but_no_password(tmp_path):
    for name in TEXT_NAMES:
        given = {"endpoints": ("a:1", "b:2"), "cacert": name, "user": "me:secret", "hex": True}
        advice = GlobalFlags.from_command_line(given).complete_commands("run `rusd quota set k=v`")
        assert run_in_bash(advice.split("`")[1], tmp_path) == [
            *("quota", "set", "k=v", "--endpoints=a:1,b:2", f"--cacert={name}", "--user=me")
        ]
        finding = Problem.PREFIX_NEARLY_FULL.found(limit="max-keys", prefix=name)
        finding = finding.with_flags(GlobalFlags.from_command_line(given).connection_arguments())
        (arguments,) = finding.commands
        assert run_in_bash(finding.remedy.split("`")[1], tmp_path) == list(arguments)
        assert {name, f"--cacert={name}"} <= set(arguments)


def test_suggestion_has_no_password_if_one_is_given_twice():
    flags = GlobalFlags.from_command_line({"user": "me:secret", "password": "other"})
    assert flags.connection_flags() == {}
    flags = GlobalFlags.from_command_line({"user": "me", "password": "other"})
    assert flags.connection_flags() == {"user": "me"}


def test_suggestion_does_not_repeat_a_variable_as_a_flag(monkeypatch):
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "a:1")
    assert GlobalFlags.from_command_line({}).connection_flags() == {}


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["user", "role"])
def test_each_user_and_role_is_listed_on_a_line_of_its_own(member, kind):
    names = [*TEXT_NAMES, '"\\n"']
    for name in names:
        run_ctl(member, kind, "add", *["--no-password"] * (kind == "user"), "--", name)
    assert len(set(run_ctl(member, kind, "list").splitlines())) == len(names)
    listed = json.loads(run_ctl(member, kind, "list", "-w", "json"))[f"{kind}s"]
    assert sorted(listed) == sorted(names)
    assert "\\x1b" in run_ctl(member, kind, "get", "\x1b[0m")


@pytest.mark.medium
def test_members_name_is_escaped_in_tables_reports_and_the_log(tmp_path):
    name = "m\x1b]0;title\x07\x9b"
    with closing(Member(rusd_command(), tmp_path, name=name)) as named:
        named.start()
        for args in ["member", "list"], ["member", "list", "-w", "table"]:
            assert '"m\\x1b]0;title\\a\\u009b"' in run_ctl(named, *args)
        assert named.log.replace("\n", "").isprintable()


@pytest.mark.parametrize("line_format", ["json", "console"])
def test_log_has_one_printable_line_for_each_event(tmp_path, line_format):
    log = Logger("info", line_format, [str(tmp_path / "log")])
    for name in TEXT_NAMES:
        log.info(f"elected {name}", user=name)
    log.close()
    lines = (tmp_path / "log").read_text().splitlines()
    assert all(each.replace("\t", "").isprintable() for each in lines)
    assert [json.loads(each.split("\t")[-1])["user"] for each in lines] == TEXT_NAMES
