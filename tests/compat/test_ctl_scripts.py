"""Shell scripts do the same with `rusd ctl` as with etcdctl: signals, child processes, standard
streams and several endpoints. The exceptions are the examples in docs/reference/ctl.md.
"""

import os
import re
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest

from tests.compat.test_ctl import (
    ALL_COMMANDS,
    OUTPUT_FORMATS,
    CommandOutcome,
    CtlSession,
    Sessions,
    describe_difference,
    error_lines,
    running_sessions,
)

_SCRIPT_TIMEOUT_S = 120.0
_REFERENCE_PAGE = Path(__file__).parents[2] / "docs/reference/ctl.md"
_HELP_COMMANDS = ("completion", "help", "options")
"""They have no output formats."""
_PRELUDE = r"""
set -m  # or background jobs would ignore SIGINT
ref() { (unset "${!ETCDCTL_@}"; "$REF" --endpoints "$URL" --command-timeout 20s "$@"); }
await() { until eval "$1" >/dev/null 2>&1; do sleep 0.1; done; }
count() { ref get "$1" --prefix --keys-only | grep -c .; }
stop() { kill -"$1" $!; wait $!; echo "status $?"; }
revision() { ref get "$1" -w fields | sed -n 's/"ModRevision" : //p'; }
without_lease() { sed -E 's|/[0-9a-f]+|/ID|; s/"(key|lease|Lease)" ?: ?[^,}]*//g'; }
without_ids() {
    sed -E 's/ *\b[0-9a-f]{12,16}\b/<hex>/g; s/[0-9]{17,}/<decimal>/g; s/:[0-9]{5}\b//g' |
        tr -s ',{}[]="' '\n' | sort
}
new_member() { ref member list | grep unstarted | cut -d, -f1; }
"""
"""Functions for the scripts. `ref` is always the real etcdctl, which prepares and inspects.

`etcdctl` is the program under test. Unless a script has --endpoints, it gets ETCDCTL_ENDPOINTS.
"""

SIGNAL_SCRIPTS = [
    # Ctrl-C stops the calling script.
    "ref put old/a 1;"
    " bash -c 'etcdctl make-mirror $URL --prefix old/ --dest-prefix new/; echo on' &"
    " await '[ $(count new/) = 1 ]'; kill -INT -$!; wait $!; echo $?",
    "ref put w 1; etcdctl watch w --rev $(revision w) >out & await 'grep 1 out'; stop TERM",
    # The lock outlasts its job, whose status is passed on.
    "etcdctl lock job -- sh -c 'touch on; until [ -e off ]; do sleep 0.1; done; echo 1; exit 3' &"
    " first=$!; await '[ -e on ]'; kill -TERM $first; kill -INT $first;"
    " ref lock job echo 2 & await '[ $(count job/) = 2 ]'; touch off; wait $!; wait $first",
    # A contender that gives up has not done its work.
    "ref put busy/a ''; etcdctl lock busy echo ran & await '[ $(count busy/) = 2 ]'; stop TERM;"
    " count busy/",
    "etcdctl elect busy me & await '[ $(count busy/) = 2 ]'; stop INT; count busy/",
    "ref put seen/a 1; etcdctl elect -l seen >out & await 'grep 1 out'; stop TERM; cat out",
    "yes | head -c 900000 | ref put big; for PYTHONUNBUFFERED in 1 ''; do export PYTHONUNBUFFERED;"
    " etcdctl get big | head -1; echo ${PIPESTATUS[0]}; done",
]

PROCESS_SCRIPTS = [
    "printf '1\\n2\\n' | while read n; do etcdctl lock l -- sh -c \"cat; echo $n >&3\"; done 3>&1",
    "env -u LANG -u LC_ALL -u LC_CTYPE etcdctl lock l env | cut -d= -f1 | sort",
    "ref put e $'a\\tb'; echo input | etcdctl watch e --rev $(revision e)"
    " -- sh -c 'cat; env | grep ^ETCD_WATCH | sort; kill $$'",
    "mkfifo in; etcdctl watch -i <in >out & exec 3>in;"
    " echo watch e --rev $(revision e) -- echo hi >&3; await 'grep hi out';"
    " echo watch e --rev $(revision e) -- false >&3; wait $!; echo $?; cat out",
    "mkfifo in; etcdctl watch -i -w json <in >out & exec 3>in; echo watch none >&3;"
    " await 'echo progress >&3; grep notify out'; exec 3>&-; wait $!; echo $?; head -1 out",
    "ETCDCTL_WATCH_RANGE_END=z etcdctl watch",
    "etcdctl put n <&-",
    "printf 'x\\0\\xff\\r\\n\\e[31m' | etcdctl put $'k\\xff'; ref get k --prefix",
    "printf '\\nput t \\xff\\xfe\\nget t\\n\\n\\n' | etcdctl txn",
    # Each command reads only its own line.
    "printf 'password\\nrest' | { etcdctl --user unknown get none; cat; }",
    "ETCDCTL_CLUSTER=true etcdctl --endpoints localhost:${URL##*:} endpoint status | cut -d, -f1",
    "etcdctl --endpoints $DEAD --endpoints $URL --command-timeout 3s endpoint health >/dev/null",
    'etcdctl --endpoints "$DEAD,\\"$URL\\"" --command-timeout 20s get none',
    'etcdctl --endpoints "$DEAD, $URL" --command-timeout 20s get none',
    "etcdctl --endpoints= get none",
    "etcdctl --endpoints $URL,$DEAD move-leader $(ref member list | cut -d, -f1)",
    "{ etcdctl endpoint status -w json; etcdctl endpoint hashkv -w json; }"
    " | grep -oE '\"(Endpoint|Status|HashKV|member_id|hash|leader|dbSize|raftIndex)\"'",
    "ref snapshot save db; etcdctl snapshot restore db --name a --data-dir d --wal-dir w"
    " --initial-cluster a=http://a:1 --initial-advertise-peer-urls http://a:1 --skip-hash-check"
    " --initial-cluster-token t --bump-revision 9 --mark-compacted >/dev/null; echo $?; ls -d d w",
    "etcdctl snapshot restore none --initial-memory-map-size 1 >/dev/null",
    "{ etcdctl completion bash && etcdctl options && etcdctl help get && etcdctl member; } >out",
    # The first copy exceeds the size of one request, and the second starts at a revision.
    "for n in 1 2 3; do printf %600000s | ref put from/$n; done;"
    " etcdctl make-mirror $URL --prefix from/ --no-dest-prefix --dest-user u --dest-password p &"
    " await '[ $(count 3) = 1 ]'; stop TERM",
    "ref put m/a 1; ref put m/b 2; etcdctl make-mirror $URL --prefix m/ --no-dest-prefix"
    " --rev $(revision m/b) --max-txn-ops 1 & await 'ref get b | grep 2 || ! kill -0 $!';"
    " stop TERM; ref get a",
]


def _format_scripts(name: str) -> list[str]:
    """Returns scripts for the commands whose output has random IDs, or that wait for a signal."""
    shown = "without_lease" if name != "protobuf" else "head -c 20"
    return [
        f"etcdctl {command} -w {name} >out & await '[ -s out ] || ! kill -0 $!'; stop TERM;"
        f" {shown} <out; ref del held --prefix >/dev/null"
        for command in ("lock held", "elect held me")
    ]


def _membership_script(name: str) -> str:
    """Member IDs are random, so only the types of their digits are compared."""
    shown = "grep -ac 127.0.0.1:[89]" if name == "protobuf" else "without_ids"
    flags = f"-w {name} --hex"
    return (
        f"{{ etcdctl member add new --learner --peer-urls http://127.0.0.1:9 {flags}; echo $?;"
        f" etcdctl member update $(new_member) --peer-urls http://127.0.0.1:8 {flags}; echo $?;"
        f" etcdctl member promote $(new_member) {flags}; echo $?;"
        f" etcdctl member remove $(new_member) {flags}; echo $?;"
        f" etcdctl move-leader {flags} $(ref member list | cut -d, -f1); echo $?; }} | {shown}"
    )


def _snapshot_script(name: str) -> str:
    """Rusd's status has the version, as etcdutl 3.7's has. test_backup.py compares the values."""
    return (
        f"ref snapshot save db; etcdctl snapshot status db -w {name} >/dev/null; echo $?;"
        f" etcdctl snapshot restore db -w {name} >/dev/null; echo $?; ls -d *.etcd"
    )


def _lease_script(name: str) -> str:
    shown = "head -c 20" if name == "protobuf" else "sed -E 's/[0-9a-f]{15,}/<id>/g'"
    return f"etcdctl lease grant 1000 -w {name} | {shown}; echo ${{PIPESTATUS[0]}}"


def _scripts_in(*formats: str) -> list[str]:
    makers = (_membership_script, _snapshot_script, _lease_script)
    return [
        each
        for name in formats
        for each in (*_format_scripts(name), *(make(name) for make in makers))
    ]


JSON_SCRIPTS = _scripts_in("json")
OTHER_FORMAT_SCRIPTS = _scripts_in(*(each for each in OUTPUT_FORMATS if each != "json"))
WAITING_SCRIPTS = [
    f"timeout 8 etcdctl --endpoints $DEAD {command}"
    for command in (
        "watch a --command-timeout 1s",
        "lock a true --command-timeout 1s",
        "elect -l a",
        "make-mirror $URL",
        "txn <<<$'\\n\\n'",
        "user list",
        "role list",
        "lease list",
        "lease timetolive 1",
    )
]
"""These are still waiting for a member after the default --command-timeout."""
DATASCALE_SCRIPT = (
    "etcdctl check datascale --auto-compact --auto-defrag | tr -d '0-9.-'; count /etcdctl-check"
)
KNOWN_DIFFERENCES = re.findall(r"^\| `(.*etcdctl .*?)` \|", _REFERENCE_PAGE.read_text(), re.M)


@pytest.fixture
def sides(
    etcd_command: Sequence[str], etcd37_command: Sequence[str], tmp_path: Path
) -> Iterator[Sessions]:
    with running_sessions((etcd_command, etcd37_command), tmp_path) as sessions:
        yield sessions


def run_script(side: CtlSession, reference: CtlSession, script: str) -> CommandOutcome:
    """Runs a script in a new directory, and then kills what it has left running."""
    directory = Path(tempfile.mkdtemp(dir=side.member.directory))
    program = directory / "etcdctl"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(side.program)} "$@"\n')
    program.chmod(0o755)
    environment = {
        **os.environ,
        "PATH": f"{directory}:{os.environ['PATH']}",
        "REF": reference.program[0],
        "URL": side.member.client_url,
        "DEAD": "127.0.0.1:1",
    }
    if "--endpoints" not in script:
        environment["ETCDCTL_ENDPOINTS"] = side.member.client_url
    with (directory / "stdout").open("wb") as out, (directory / "stderr").open("wb") as errors:
        process = subprocess.Popen(
            ["bash", "-c", _PRELUDE + script],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=errors,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
    try:
        process.wait(_SCRIPT_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        pytest.fail(f"{side.program[0]} did not finish: {script}")
    finally:
        _kill_session(process.pid)
        process.wait()
    output, error_text = ((directory / name).read_bytes() for name in ("stdout", "stderr"))
    return side.masked(CommandOutcome(process.returncode, output, error_lines(error_text)))


def _kill_session(leader: int) -> None:
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(ProcessLookupError):
            if os.getsid(pid) == leader:
                os.kill(pid, signal.SIGKILL)


def difference(sides: Sessions, script: str) -> str:
    """Runs a script on all sides at once, and describes how `rusd ctl` differs, if it does."""
    with ThreadPoolExecutor(len(sides)) as threads:
        outcomes = list(threads.map(lambda side: run_script(side, sides[0], script), sides))
    return describe_difference(script, outcomes)


@pytest.mark.soak
@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param(SIGNAL_SCRIPTS, id="signals"),
        pytest.param(PROCESS_SCRIPTS, id="processes"),
        pytest.param(JSON_SCRIPTS, id="json"),
        pytest.param(OTHER_FORMAT_SCRIPTS, id="other-formats", marks=pytest.mark.soak),
        pytest.param([DATASCALE_SCRIPT], id="datascale", marks=pytest.mark.soak),
    ],
)
def test_scripts_do_the_same_as_with_etcdctl(sides: Sessions, scripts: Sequence[str]) -> None:
    differences = "".join(difference(sides, each) for each in scripts)
    assert not differences, differences


@pytest.mark.soak
def test_commands_wait_for_a_member_as_etcdctl_does(sides: Sessions) -> None:
    with ThreadPoolExecutor(len(WAITING_SCRIPTS)) as threads:
        differences = "".join(threads.map(lambda each: difference(sides, each), WAITING_SCRIPTS))
    assert not differences, differences


@pytest.mark.soak
def test_each_documented_difference_exists(sides: Sessions) -> None:
    assert KNOWN_DIFFERENCES
    setup = "ref put a 1; ref snapshot save db; LEASE=$(ref lease grant 100 | cut -d' ' -f2); "
    assert [each for each in KNOWN_DIFFERENCES if not difference(sides, setup + each)] == []


def _completions(etcdctl: Path, *words: str) -> list[str]:
    output = subprocess.check_output([etcdctl, "__complete", *words], stderr=subprocess.DEVNULL)
    return [each.split("\t")[0] for each in output.decode().splitlines() if "\t" in each]


def _command_tree(etcdctl: Path, *path: str) -> Iterator[tuple[tuple[str, ...], list[str]]]:
    """Yields each command of etcdctl with its long flags, from its shell completion."""
    children = [] if path == ("help",) else _completions(etcdctl, *path, "")
    for name in children:
        yield from _command_tree(etcdctl, *path, name)
    if not children:
        yield path, _completions(etcdctl, *path, "--")


def _compared_lines() -> list[list[str]]:
    """Returns the words of each compared invocation, with `=` split off."""
    scripts = (
        *SIGNAL_SCRIPTS,
        *PROCESS_SCRIPTS,
        *JSON_SCRIPTS,
        *OTHER_FORMAT_SCRIPTS,
        *KNOWN_DIFFERENCES,
    )
    texts = [text for each in scripts for text in re.findall(r"etcdctl ([^;&|]*)", each)]
    texts += [" ".join(each.args) for each in ALL_COMMANDS]
    return [re.split("[ =]", each) for each in texts]


def test_comparison_covers_every_command_flag_and_format(
    etcd_command: Sequence[str], etcd37_command: Sequence[str]
) -> None:
    old, new = (Path(each[0]).with_name("etcdctl") for each in (etcd_command, etcd37_command))
    lines = _compared_lines()
    global_flags = {"--help", *_completions(old, "--")}
    global_flags |= set(re.findall(r"--[a-z-]+", subprocess.getoutput(f"{new} options")))
    missing = {flag for flag in global_flags if not any(flag in each for each in lines)}
    for path, flags in (*_command_tree(old), *_command_tree(new)):
        own = [each for each in lines if tuple(each[: len(path)]) == path]
        used = {word for each in own for word in each}
        used |= {" ".join(pair) for each in own for pair in pairwise(each)}
        formats = () if path[0] in _HELP_COMMANDS else OUTPUT_FORMATS
        needed = {path[-1], *flags, *(f"-w {name}" for name in formats)} - global_flags
        missing |= {f"{' '.join(path)}: {each}" for each in needed - used}
    assert not missing, "\n".join(sorted(missing))
