"""`rusd ctl` on rusd gives the same output and exit code as etcdctl on etcd, byte for byte.

Where etcdctl 3.5 and 3.7 disagree, either is right. All servers have the same IDs and get the same
commands. All output is compared except versions, lease IDs, durations, Raft indexes and client
addresses. etcdctl's log lines, and the help that it prints after a usage error, are ignored.
test_ctl_scripts.py compares what needs a shell, and checks that no command or flag is left out.
"""

import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import pytest

from rusd.cli.ctl import ctl
from rusd.pb import rpc_pb2 as rpc
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import call_member
from tests.support.members import Member, free_ports, rusd_command

TIMEOUT_S = 30.0
OUTPUT_FORMATS = ("simple", "fields", "json", "protobuf", "table")
FAST_BCRYPT_FLAGS = ("--bcrypt-cost", "4")
_TIMEOUT_FLAGS = ("--dial-timeout=20s", "--command-timeout=20s")
"""Timeouts for a busy machine. etcdctl's dial timeout, 2 s by default, also limits its login."""
_NON_JSON_FORMATS = ("simple", "fields", "protobuf", "table")


class CommandOutcome(NamedTuple):
    """The exit code and output of a command."""

    code: int
    stdout: bytes
    errors: bytes


class CommandLine(NamedTuple):
    """A command line and its standard input. `{lease}` stands for the last granted lease,
    and `{directory}` for a directory for files.
    """

    args: Sequence[str]
    stdin: str = ""

    def __str__(self) -> str:
        """Formats the command as it would be typed."""
        return " ".join(self.args) + (f" <<< {self.stdin!r}" if self.stdin else "")


def line(text: str, stdin: str = "") -> CommandLine:
    """Splits `text` into arguments at single spaces. '' stands for an empty argument."""
    return CommandLine(["" if each == "''" else each for each in text.split(" ")], stdin)


def each_format(
    *texts: str, stdin: str = "", formats: Sequence[str] = OUTPUT_FORMATS
) -> list[CommandLine]:
    """Returns each command line once for each output format."""
    return [
        line(f"{text} -w {output_format}", stdin) for output_format in formats for text in texts
    ]


@dataclass
class CtlSession:
    """A command-line client, etcdctl or `rusd ctl`, and the server that it talks to."""

    member: Member
    program: Sequence[str]
    run: Callable[[Sequence[str], str], CommandOutcome]
    lease: str = "7fffffffffffffff"

    def execute(self, command: CommandLine) -> CommandOutcome:
        """Runs a command line, and returns its outcome with server-specific values masked."""
        args = [each.replace("{lease}", self.lease) for each in command.args]
        args = [each.replace("{directory}", str(self.member.directory)) for each in args]
        outcome = self.run(
            ["--endpoints", self.member.endpoint, *_TIMEOUT_FLAGS, *args], command.stdin
        )
        if granted := re.match(rb"lease (\w{16}) granted with TTL\(\d+s\)\n", outcome.stdout):
            self.lease = granted[1].decode()
        return self.masked(outcome)

    def masked(self, outcome: CommandOutcome) -> CommandOutcome:
        """Replaces the values that are specific to this server."""
        return CommandOutcome(outcome.code, *map(self._mask, outcome[1:]))

    def _mask(self, text: bytes) -> bytes:
        text = text.replace(self.member.endpoint.encode(), b"<client>")
        text = text.replace(self.lease.encode(), b"<lease>")
        text = text.replace(str(int(self.lease, 16)).encode(), b"<lease>")
        text = text.replace(bytes(self.member.directory), b"<directory>")
        for pattern, name in _MASKS:
            text = pattern.sub(name, text)
        return text


_MASKS = (
    # rusd's suggested command keeps the user's endpoints.
    (re.compile(rb"`rusd ctl del --endpoints=<client> (.*)`"), rb"etcdctl del \1"),
    # etcdctl 3.5 draws tables in ASCII; 3.7 and rusd use box-drawing characters.
    (re.compile("│".encode()), b"|"),
    (re.compile("|".join("┌┬┐├┼┤└┴┘").encode()), b"+"),
    (re.compile(rb" *\b3\.\d+\.\d+\b *"), b"<version>"),
    (re.compile(rb"\b\d+(\.\d+)?(ms|\xc2\xb5s|s)\b"), b"<time>"),
    (re.compile(rb" *<time> *"), b"<time>"),
    # The wording of errors that etcdctl passes on from Go's libraries.
    (re.compile(rb"rpc error: code = PermissionDenied desc = "), b""),
    (
        re.compile(rb"(?i)(?<=Error: ).*no such file.*\.part.*|(?<=Error: )could not open.*"),
        b"<open>",
    ),
    (re.compile(rb"'(etcdctl del [^']*)'"), rb"\1"),
    # Titles are centered above their columns.
    (re.compile(rb"(?<=TOOK) +|(?<=HASH) +|(?<=\|) +(?=TOOK|HASH)"), b""),
    (re.compile(rb"(?<=\+)(\xe2\x94\x80|-)+"), b"-"),
    # The columns: is leader, is learner, Raft term, and two indexes.
    (re.compile(rb"((true|false)( \||,) +\d+)\3 +\d+\3 +\d+"), rb"\1<indexes>"),
    (re.compile(rb'(?i)(?<=index" : )\d+|(?<=index":)\d+'), b"<index>"),
    # What remains of a lease of 1,000 s.
    (re.compile(rb'(?i)(?<="ttl" : )9\d\d\b|(?<="ttl":)9\d\d\b'), b"<time>"),
    (re.compile(rb'(?i) *[\d.]+ [kM]?B\b|(?<=size" : )\d+'), b"<size>"),
    (re.compile(rb"\b\d{5,10}\b"), b"<hash>"),
)


def _etcdctl_runner(program: Path) -> Callable[[Sequence[str], str], CommandOutcome]:
    def run(args: Sequence[str], stdin: str) -> CommandOutcome:
        result = subprocess.run(
            [program, *args],
            input=stdin.encode(),
            capture_output=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        out = b"" if result.stdout.startswith((b"NAME:", b"Usage:")) else result.stdout
        return CommandOutcome(result.returncode, out, error_lines(result.stderr))

    return run


def _run_rusd_ctl(args: Sequence[str], stdin: str) -> CommandOutcome:
    result = invoke_cli(ctl, list(args), input=stdin)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return CommandOutcome(result.exit_code, result.stdout_bytes, error_lines(result.stderr_bytes))


def error_lines(text: bytes) -> bytes:
    """Returns each distinct error line, without log lines or the program name."""
    text = re.sub(rb'for "(etcdctl|ctl)', rb'for "', text)
    lines = dict.fromkeys(each for each in text.splitlines() if each.startswith(b"Error: "))
    return b"\n".join(lines)


Sessions = Sequence[CtlSession]
"""etcdctl 3.5 and 3.7, and then `rusd ctl`."""


@contextmanager
def running_sessions(etcd_commands: Sequence[Sequence[str]], directory: Path) -> Iterator[Sessions]:
    """Yields the clients, each with a fresh server. All servers have the same IDs."""
    (peer_port,) = free_ports(1)
    with ExitStack() as stack:
        sides = []
        for number, command in enumerate((*etcd_commands, rusd_command())):
            listen = f"--listen-peer-urls=http://127.0.0.1:{free_ports(1)[0]}"
            member = Member(command, directory / str(number), (*FAST_BCRYPT_FLAGS, listen))
            member.peer_port = peer_port  # the peer URL is printed, and determines the member ID
            stack.enter_context(closing(member)).launch()
            if command == rusd_command():
                sides.append(CtlSession(member, (*command, "ctl"), _run_rusd_ctl))
            else:
                etcdctl = Path(command[0]).with_name("etcdctl")
                sides.append(CtlSession(member, (str(etcdctl),), _etcdctl_runner(etcdctl)))
        for each in sides:
            each.member.wait_ready()
        yield sides


@pytest.fixture(scope="module")
def sessions(
    etcd_command: Sequence[str],
    etcd37_command: Sequence[str],
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Sessions]:
    with running_sessions((etcd_command, etcd37_command), tmp_path_factory.mktemp("ctl")) as sides:
        yield sides


def describe_difference(title: object, outcomes: Sequence[CommandOutcome]) -> str:
    """Returns "" if the last outcome, which is that of `rusd ctl`, equals one of the others."""
    old, new, actual = outcomes
    if actual in (old, new):
        return ""
    return f"{title}\n  3.5:  {old}\n  3.7:  {new}\n  rusd: {actual}\n"


def assert_same_outcomes(sides: Sessions, lines: Sequence[CommandLine]) -> None:
    """Runs each command line with all clients, and reports all that differ."""
    differences = "".join(
        describe_difference(each, [side.execute(each) for side in sides]) for each in lines
    )
    assert not differences, differences


KV_COMMANDS = [
    line("put a 1"),
    line("put a b c"),
    line("put a"),
    line("put"),
    line("put a", "from stdin\n"),
    line("put --ignore-value a"),
    line("put --ignore-value a x"),
    line("put --ignore-lease a 5 --prev-kv"),
    line("put b ''"),
    line("put a 1 --lease=xyz"),
    line("put a 1 --lease=123"),
    line("put a 1 --lease"),
    line("put a 1 --prev-kv=maybe"),
    line("put a 1 --bogus"),
    line("put -- a -b"),
    line("put a 1 -w=json"),
    line("put a 1 -wjson"),
    line("put a 1 -w xml"),
    CommandLine(["put", "c\u00e4\u20ac", 'tab\t"q"\\ \u2028<&>\x7f']),
    *each_format("put a 2", "put a 2 --prev-kv", "put a 3 --prev-kv --hex"),
    *each_format(
        "get a",
        "get b --hex",
        "get '' --prefix",
        "get '' --from-key --sort-by=value --order=descend",
        "get a z --limit 1",
        "get a --prefix --keys-only",
        "get none",
        "get a --count-only",
        "get a --print-value-only",
    ),
    line("get a z --sort-by version --order ascend"),
    line("get a z --sort-by create"),
    line("--prefix=true get a"),
    line("--prefix --keys-only=true get a"),
    line("--limit 1 --hex -w fields get a z --limit 2"),
    line("--prefix get zzz"),  # takes `get` for the flag's value
    line("--bogus=1 get a"),
    line("--peer-urls http://127.0.0.1:1 member update 1"),
    line("member --learner=true add a"),
    line("get a z --sort-by key --order DESCEND"),
    line("get a --sort-by=x"),
    line("get a --order=x"),
    line("get a --consistency=s"),
    line("get a --consistency=x"),
    line("get a --from-key --prefix"),
    line("get a b --prefix"),
    line("get a b --from-key"),
    line("get a b c"),
    line("get"),
    line("get ''"),
    line("get --keys-only a --count-only"),
    line("get a --rev=1000"),
    line("get a --rev=2"),
    line("get a --rev=-1"),
    line("get a --limit=x"),
    line("get a --limit=0x10"),
    line("get a --limit=99999999999999999999"),
    line("get --prefix=false a"),
    line("get -Z"),
    line("ge a"),
    line("get a --command-timeout=x"),
    line("bogus"),
    *each_format("compaction 3"),
    line("compaction 5 --physical"),
    line("compaction 5000"),
    line("compaction x"),
    line("compaction"),
    line("get a --rev=2"),
    line("put d1 1"),
    line("put d2 2"),
    *each_format("del d --prefix --prev-kv", "del d", "put d1 1"),
    line("del a b --prefix"),
    line("del --from-key z"),
    line("del --from-key --prefix z"),
    line("del"),
    line("del a b c"),
    line("del a z --range"),
    line("put r1 1"),
    line("put r2 2"),
    line("get r --prefix --stream"),
    *(
        line(f"get r --prefix --{bound}-{kind}-rev={revision}")
        for bound in ("min", "max")
        for kind in ("mod", "create")
        for revision in (1, 1000)
    ),
    line("get r1 --keys-only --print-value-only"),
    line("get r1 ''"),
    line("get r1 --limit -1"),
    line("get r1 --write-out JSON"),
    line("get r1 --help=false"),
    line("put '' v"),
    line("put r1 v --lease="),
    line("put r1 v --lease=ffffffffffffffff"),
    line("get r1 --command-timeout=0"),
    line("get r1 --dial-timeout=0 --keepalive-time=0 --keepalive-timeout=0"),
    line("get r1 --max-request-bytes=1000 --max-recv-bytes=1000"),
    line(
        "get r1 --insecure-transport --insecure-discovery --discovery-srv= --discovery-srv-name=a"
    ),
    line("get r1 --insecure-skip-tls-verify=false --debug=false --auth-jwt-token="),
    *(line(f"get r1 --{name}=") for name in ("cacert", "cert", "key")),
    line("get r1 --cacert=/none"),
    line("get r1 --cert=/none"),
]

LEASE_COMMANDS = [
    line("lease list"),
    line("lease grant 1000"),
    line("put leased v --lease={lease}"),
    *each_format(
        "lease timetolive {lease}",
        "lease timetolive {lease} --keys",
        "lease keep-alive {lease} --once",
        "lease timetolive 1234",
        "lease keep-alive 1234 --once",
        "lease keep-alive 1234",
        "lease list",
    ),
    *each_format("get leased", formats=("simple", "fields", "json")),
    line("lease revoke {lease}"),
    line("lease revoke {lease}"),
    line("lease revoke"),
    line("lease revoke xx"),
    line("lease grant"),
    line("lease grant x"),
    line("lease grant -1"),
    line("lease grant 99999999999"),
    line("lease timetolive"),
    line("lease timetolive xx"),
    line("lease keep-alive"),
    line("lease keep-alive xx"),
    line("lease list x"),
]

CLUSTER_COMMANDS = [
    *each_format("member list", "endpoint health", "alarm list"),
    # A newer server has JSON fields that etcdctl 3.5 does not know.
    *each_format("endpoint status", "endpoint hashkv", formats=_NON_JSON_FORMATS),
    line("endpoint health --cluster"),
    line("endpoint status --cluster"),
    line("endpoint --cluster health"),
    line("endpoint --cluster status"),
    line("endpoint hashkv --cluster --rev 2"),
    line("endpoint hashkv --rev 3000"),
    line("member add"),
    line("member add x"),
    line("member add x --peer-urls=bogus"),
    line("member add x http://127.0.0.1:9"),
    line("member list --consistency=s"),
    *each_format("member list --hex"),
    line("member remove"),
    line("member remove xx"),
    line("member remove 1234"),
    line("member update"),
    line("member update 1234"),
    line("member update 1234 --peer-urls=http://127.0.0.1:9"),
    line("member promote 1234"),
    line("member list -w simple x"),
    line("alarm disarm"),
    line("version"),
    line("alarm list x"),
    line("defrag"),
    line("defrag --cluster"),
    line("move-leader"),
    line("move-leader xx"),
    line("move-leader 1234"),
]


def test_kv_commands_match_etcdctl(sessions: Sessions) -> None:
    """Covers the flags, output formats and errors of `get`, `put`, `del` and `compaction`."""
    assert_same_outcomes(sessions, KV_COMMANDS)


@pytest.mark.soak
def test_lease_commands_match_etcdctl(sessions: Sessions) -> None:
    assert_same_outcomes(sessions, LEASE_COMMANDS)


def test_cluster_commands_match_etcdctl(sessions: Sessions) -> None:
    """Covers `member`, `endpoint`, `alarm`, `defrag` and `move-leader`."""
    assert_same_outcomes(sessions, CLUSTER_COMMANDS)


TXN_WITH_COMPARES = (
    'mod("a") > "0"\ncreate("a") = "0"\nver("a") != "5"\nval("a") < "x"\n\n'
    "put a 1\nget b\n\n"
    'put q 1 --prev-kv\nget zz --prefix\nput b "x y"\ndel dd --prev-kv\n\n'
)
TXN_COMMANDS = [
    *each_format("txn", stdin=TXN_WITH_COMPARES),
    *each_format("txn", stdin='\nput c 1 \nget "a"\nget q\ndel b --prev-kv\n\n\n'),
    line("txn --hex", 'value("a") = "q"\n\n\nget q --keys-only\nget c\n\n'),
    line("txn -i", '\nput "a\\nb" "c\\td"\nget "a\\nb"\nput k \'x y\'\nget k\n\n\n'),
    line("txn -i", 'version("none") = "0"\n\nput a 1\n\nget a\n\n'),
    line("txn", 'val("\\x61\\u00e4") = "\\""\n\n\n\n'),
    line("txn", "\n\n"),
    line("txn"),
    line("txn", "foo\n\n"),
    line("txn", "mod(a) > 0\n\n"),
    line("txn", 'mod(a) > "x"\n\n'),
    line("txn", 'xxx("a") > "0"\n\n'),
    line("txn", "\nfoo a\n\n"),
    line("txn", "\nput a\n\n"),
    line("txn", "\nget\n\n"),
    line("txn", "\nget a --consistency=x\n\n\n"),
    line("txn", "\nget a --bogus\n\n\n"),
    line("txn", "\nput same 1\nput same 2\n\n\n"),
    line("txn x"),
    line("txn", '  mod("a") > "0"\n  \n  get a\n\t\n  \n'),
    line("txn --interactive", 'mod("a") > "0"\r\n\r\nput a 1\r\nget a\r\n\r\n\r\n'),
    line("txn", "\n\n "),
    *(
        line("txn", f"{compare}\n\n\n\n")
        for compare in (
            'ver("a") < "08"',
            'ver("a") < "0x10"',
            'ver("a") < "1_0"',
            'value("a")="1"',
            'value("a") ="1"',
            'value( "a")  =  "1" # comment',
            "value(`a`) = `1`",
            'value("a") = 1',
        )
    ),
    *(
        line("txn", f"\nput t {value}\ng t\n\n\n")
        for value in (
            "10\u00a0000",
            "a\u3000b\vc",
            '{"a":"b"}',
            '""',
            '"\\U0001F600 \\\\U0001F600 \\xff \\101"',
            '"C:\\dir"',
            "v -w json",
        )
    ),
]

AUTH_COMMANDS = [
    *each_format("user list", "role list", "auth status"),
    line("user add"),
    line("user add alice:pw"),
    line("user add alice:pw"),
    line("user add bob --no-password"),
    line("user add carol --new-user-password=pp"),
    line("user add dave --interactive=false", "pw1\n"),
    line("user add erin", "one\n"),
    line("user add erin", "one\none\n"),
    line("user add ''", ""),
    line("user add :x"),
    line("user passwd"),
    line("user passwd dave --interactive=false", "pw2\n"),
    line("user passwd none --interactive=false", "pw2\n"),
    line("user get"),
    line("user get none"),
    line("role add"),
    line("role add r1"),
    line("role add r1"),
    line("role add r2"),
    line("role grant-permission"),
    line("role grant-permission r1 read"),
    line("role grant-permission r1 bad foo"),
    line("role grant-permission r1 read foo"),
    line("role grant-permission r1 readwrite a b"),
    line("role grant-permission r1 write p --prefix"),
    line("role grant-permission r1 write q --from-key"),
    line("role grant-permission r1 write q z --from-key"),
    line("role grant-permission r1 write q z --prefix"),
    line("role grant-permission r1 write q --from-key --prefix"),
    line("role grant-permission r1 write '' --prefix"),
    line("role grant-permission r1 read '' --from-key"),
    line("role grant-permission none read x"),
    line("role add empty"),
    line("role grant-permission empty read ''"),
    line("role grant-permission empty write '' z"),
    line("role get empty"),
    line("role revoke-permission empty ''"),
    line("role grant-permission empty read '' --prefix"),
    line("role revoke-permission empty '' --prefix"),
    line("user grant-role"),
    line("user grant-role alice r1"),
    line("user grant-role alice none"),
    line("user grant-role none r1"),
    *each_format("role get r1", "user get alice", "user list", "role list"),
    *each_format("user get alice --detail", formats=("simple", "fields", "json")),
    *each_format(
        "role add x",
        "user add x:pw",
        "user grant-role x x",
        "role grant-permission x read y",
        "role revoke-permission x y",
        "user revoke-role x x",
        "user delete x",
        "role delete x",
        formats=("fields", "json", "protobuf"),
    ),
    line("role get r2"),
    line("role get none"),
    line("role get"),
    line("user revoke-role alice"),
    line("user revoke-role alice r2"),
    line("user revoke-role alice r1"),
    line("role revoke-permission r1"),
    line("role revoke-permission r1 foo"),
    line("role revoke-permission r1 none"),
    line("role revoke-permission r1 a b"),
    line("role revoke-permission r1 p --prefix"),
    line("role revoke-permission r1 q --from-key"),
    line("role revoke-permission r1 q z --from-key"),
    line("user delete none"),
    line("role delete none"),
    line("role delete r2"),
    line("auth enable"),
    line("auth enable x"),
    line("user add root:rp"),
    line("auth enable"),
    line("get a"),
    line("get a --user root:rp"),
    line("get a --user root --password rp"),
    line("get a --user root", "rp\n"),
    line("get a --user root:bad"),
    line("put a 1 --user alice:pw"),
    line("get a --user alice:"),
    line("txn --user root", "rp\n\nget a\n\n\n"),
    line("role get root --user root:rp"),
    *each_format("endpoint health --user root:bad", formats=("simple", "json")),
    line("lease timetolive 1 --keys"),
    line("watch a --user alice:pw"),
    line("lock a true --user alice:pw"),
    line("snapshot save {directory}/db --user alice:pw"),
    line("snapshot save {directory}/db --user alice:bad"),
    line("auth status --user root:rp -w json"),
    line("endpoint health --user alice:pw"),
    line("auth disable --user root:rp"),
    line("auth disable"),
    line("get a --user root:rp"),
]

LONG_RUNNING_COMMANDS = [
    line("watch"),
    line("watch -- echo"),
    line("watch a --"),
    line("watch -i", "watch w --rev 5000\nbogus\n\nwatch\ncancel 1\n"),
    line("lock"),
    line("lock l1 --ttl=x"),
    line("lock l1 -- true"),
    CommandLine(["lock", "l1", "--", "sh", "-c", "exit 7"]),
    line("elect"),
    line("elect e"),
    line("elect -l e x"),
    line("snapshot save"),
    line("make-mirror"),
    line("check perf --load=zz"),
    line("lock l1 none"),
    line("lock l1 ./none"),
    CommandLine(["lock", "l1", "--ttl=0", "--", "sh", "-c", "kill -9 $$"]),
    line("elect --listen"),
    line("watch --interactive", "watch a b --prefix\nwatch a --bogus\n"),
    line("watch a b --prefix"),
    line("snapshot save {directory}/none/db"),
    line("snapshot save {directory}/./db"),
    line("make-mirror a --dest-prefix=a --no-dest-prefix"),
    line("make-mirror a --dest-cacert=/none --dest-insecure-transport=false"),
    line("make-mirror a --dest-cert=/none --dest-key=/none"),
    line("put in-use 1"),
    line("check perf --prefix=in-use --auto-compact --auto-defrag"),
    line("check datascale --prefix=in-use --load=s --auto-compact --auto-defrag"),
]


def _remaining_commands(output_format: str) -> list[CommandLine]:
    """Returns the commands that the lists above do not have in each format, in a working order."""
    flag = f"-w {output_format}"
    return [
        line(f"put {output_format} 1"),
        line(f"watch {output_format} {flag} --rev=1 --prev-kv --progress-notify -- false"),
        line("lease grant 1000"),
        line(f"lease revoke {{lease}} {flag}".removesuffix(" -w protobuf")),  # a known difference
        line(f"alarm disarm {flag}"),
        line(f"defrag {flag}"),
        line(f"role add x {flag}"),
        line(f"user add x:x {flag}"),
        line(f"user grant-role x x {flag}"),
        line(f"role grant-permission x read y {flag}"),
        line(f"role revoke-permission x y {flag}"),
        line(f"user revoke-role x x {flag}"),
        line(f"user delete x {flag}"),
        line(f"role delete x {flag}"),
        line("user add root:one"),
        line(f"user passwd root --interactive=false {flag}", "two\n"),
        line(f"auth enable {flag}"),
        line(f"auth disable --user=root:two {flag}"),
        line(f"snapshot save {{directory}}/db {flag}"),
        line(f"version {flag}"),
        line(f"downgrade validate '' {flag}"),
        line(f"downgrade enable {flag}"),
        # These have no output formats, and run for a minute or forever.
        line(f"make-mirror {flag}"),
        line(f"check perf --load=zz {flag}"),
        line(f"check datascale --load=zz {flag}"),
    ]


REMAINING_COMMANDS = [each for name in OUTPUT_FORMATS for each in _remaining_commands(name)]
ETCD_ONLY_COMMANDS = each_format("downgrade validate 3.6", "downgrade cancel", "alarm list")
ALL_COMMANDS = [
    *ETCD_ONLY_COMMANDS,
    *KV_COMMANDS,
    *LEASE_COMMANDS,
    *CLUSTER_COMMANDS,
    *TXN_COMMANDS,
    *AUTH_COMMANDS,
    *LONG_RUNNING_COMMANDS,
    *REMAINING_COMMANDS,
]


@pytest.mark.soak
def test_remaining_commands_match_etcdctl_in_each_format(
    etcd_command: Sequence[str], etcd37_command: Sequence[str], tmp_path: Path
) -> None:
    with running_sessions((etcd_command, etcd37_command), tmp_path) as sides:
        assert_same_outcomes(sides, REMAINING_COMMANDS)


@pytest.mark.soak
def test_alarms_and_downgrades_match_etcdctl_on_etcd(sessions: Sessions) -> None:
    """All clients use etcd 3.7, because rusd clears a false alarm, and has no downgrades."""
    etcd = sessions[1].member
    sides = [replace(each, member=etcd) for each in sessions]
    member_id = call_member(etcd, rpc.StatusRequest(), rpc.StatusResponse).header.member_id
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member_id, alarm="NOSPACE")

    def execute(side: CtlSession, command: CommandLine) -> CommandOutcome:
        call_member(etcd, alarm, rpc.AlarmResponse)
        return side.execute(command)

    lines = [*ETCD_ONLY_COMMANDS, line("endpoint health -w json")]
    lines += each_format("alarm disarm", formats=("json", "simple"))
    differences = "".join(
        describe_difference(each, [execute(side, each) for side in sides]) for each in lines
    )
    assert not differences, differences


@pytest.mark.soak
def test_txn_command_matches_etcdctl(sessions: Sessions) -> None:
    """Covers comparisons, quoted requests and syntax errors."""
    assert_same_outcomes(sessions, TXN_COMMANDS)


@pytest.mark.soak
def test_auth_commands_match_etcdctl(sessions: Sessions) -> None:
    """Covers `auth`, `user` and `role`, including rejections once auth is enabled."""
    assert_same_outcomes(sessions, AUTH_COMMANDS)


@pytest.mark.soak
def test_usage_errors_of_long_running_commands_match_etcdctl(
    sessions: Sessions,
) -> None:
    """Covers invocations of `watch`, `lock`, `elect`, `make-mirror` and `check` that exit early."""
    assert_same_outcomes(sessions, LONG_RUNNING_COMMANDS)


@pytest.mark.soak_except("standby status")
@pytest.mark.parametrize("command", ["standby status", "quota list"])
def test_rusd_only_command_says_that_its_endpoint_is_etcd(reference: Member, command: str) -> None:
    arguments = (*command.split(), f"--endpoints={reference.endpoint}", *_TIMEOUT_FLAGS)
    result = subprocess.run((*rusd_command(), *arguments), capture_output=True, check=False)
    assert result.returncode == 1
    assert b"set --endpoints to a rusd member" in result.stderr
