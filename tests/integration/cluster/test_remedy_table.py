"""Causes each finding, runs the commands that `rusd doctor` prints, and sees the finding end.

The rows run in order on one cluster from `rusd init`, and on one from flags. A row leaves its
cluster healthy, except for the last ones.
"""

import json
import os
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.cli.ctl.session import CommandSession
from rusd.cli.server import serve
from rusd.client.methods import ALARM
from rusd.diagnosis.problems import Problem
from rusd.pb import rpc_pb2 as rpc
from rusd.pki.authority import CertificateAuthority
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.setup import TIMEOUT_S, machines
from tests.support.members import wait_for
from tests.support.programs import run_command

INIT = ("init",)
FLAGS = ("flags",)
BOTH = INIT + FLAGS
ODD_PREFIX = "-a b`$x/"


class Deployment:
    """Three members. The operator works on the machine of m1, and names the cluster with flags, so
    a printed command that lacks them fails.
    """

    def __init__(self, kind, three):
        self.kind = kind
        self.machines = self.m1, self.m2, self.m3 = three
        self.flags = []
        self._ids = {}
        self._start_with_init() if kind == "init" else self._start_with_flags()
        self.wait_until_healthy()

    def _start_with_init(self):
        self.m1.init("--name=m1", "--max-txn-ops=150")
        for each in self.m2, self.m3:
            each.join(self.rusd("invite").strip(), f"--name={each.home.name}")
        (context,) = json.loads(self.rusd("context", "list", "-w=json"))
        self.rusd("context", "use", "--none")
        self.flags = [f"--context={context['name']}"]

    def _start_with_flags(self):
        for each in self.machines:
            each.url = each.url.replace("https", "http")
            each.peer_url = each.peer_url.replace("https", "http")
        peers = ",".join(f"{each.home.name}={each.peer_url}" for each in self.machines)
        for each in self.machines:
            settings = {
                "name": each.home.name,
                "data-dir": each.directory / "data",
                "initial-cluster": peers,
                **dict.fromkeys(("listen-client-urls", "advertise-client-urls"), each.url),
                **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), each.peer_url),
            }
            each.directory.mkdir()
            text = "".join(f"{name}: {value}\n" for name, value in settings.items())
            (each.directory / "rusd.yaml").write_text(text)
            each.restart(until=b"")
        self.flags = [f"--endpoints={','.join(each.url for each in self.machines)}"]

    def _invoke(self, *words):
        environment = {"HOME": str(self.m1.home), "XDG_CONFIG_HOME": None}
        end = words.index("--") if "--" in words else len(words)
        words = [*words[:end], *self.flags, *words[end:]]
        return invoke_cli(serve, list(map(str, words)), env=environment)

    def rusd(self, *words, must_work=True):
        """Runs a command inside this process, which is cheaper. A cause uses it, never a remedy."""
        result = self._invoke(*words)
        assert not (must_work and result.exit_code), result.output
        return result.stdout

    def diagnosis(self):
        return json.loads(self.rusd("doctor", "-w=json", must_work=False))

    def find(self, problem):
        return next((x for x in self.diagnosis()["findings"] if x["id"] == problem.id), None)

    def wait_until_healthy(self):
        def is_healthy():
            output = self.rusd("status", "-w=json", must_work=False)
            members = json.loads(output)["members"] if output else []
            self._ids = {each["name"]: each["id"] for each in members}
            return len(members) == 3 and all(
                each["health"] in ("ok", "warning") and each["role"] != "learner"
                for each in members
            )

        wait_for(is_healthy, TIMEOUT_S, "three healthy voters", 0.3)

    @property
    def m3_id(self):
        return self._ids["m3"]

    def restart_m3(self, change):
        self.m3.stop()
        change()
        self.m3.restart()


# The causes, and the steps of a remedy that are no command.


def nothing(_):
    pass


def archive_url(d):
    (d.m1.home / "archive").mkdir(exist_ok=True)
    return f"file://{d.m1.home}/archive"


def break_archive(d):
    (d.m1.home / "archive").rename(d.m1.home / "unmounted")
    (d.m1.home / "archive").touch()
    d.rusd("ctl", "put", "unarchived", "")


def repair_archive(d):
    (d.m1.home / "archive").unlink()
    (d.m1.home / "unmounted").rename(d.m1.home / "archive")


def turn_archive_off(d):
    d.rusd("config", "set", "archive-url", "none")


def turn_compaction_off(d):
    d.rusd("config", "set", "auto-compaction-retention", "0")
    d.rusd("ctl", "put", "key", "")


def exceed_quota(d):
    d.rusd("config", "set", "quota-backend-bytes", "1")
    d.rusd("ctl", "put", "key", "x" * 100_000, must_work=False)


def fill_prefix(d):
    d.rusd("quota", "set", "--max-keys=1", "--", ODD_PREFIX)
    d.rusd("ctl", "put", "--", f"{ODD_PREFIX}1", "")


def overflow_prefix(d):
    d.rusd("quota", "set", "--max-bytes=100", "small/")
    d.diagnosis()
    d.rusd("ctl", "put", "small/1", "x" * 200, must_work=False)


def lose_audit_directory(d):
    (directory := d.m1.home / "logs").mkdir()
    d.rusd("config", "set", "audit-log", directory / "audit.log")
    d.restart_m3(lambda: shutil.rmtree(directory))


def give_m3_its_own_setting(d):
    file = d.m3.directory / "rusd.yaml"
    text = re.sub(r"(?m)^max-txn-ops:.*\n", "", file.read_text())
    d.restart_m3(lambda: file.write_text(f"{text}max-txn-ops: 200\n"))


def block_local_backups(d):
    backups = d.m3.directory / "data/member/backups"
    d.rusd("ctl", "put", "key", "")

    def block():
        shutil.rmtree(backups, ignore_errors=True)
        backups.symlink_to("missing")

    d.restart_m3(block)


def add_absent_learner(d):
    add = "ctl", "member", "add", "absent", "--learner", f"--peer-urls={wrong_url(d)}"
    wait_for(lambda: d.rusd(*add, must_work=False), TIMEOUT_S, "the learner", 0.3)


def wrong_url(d):
    return f"{d.m3.peer_url.rpartition(':')[0]}:1"


def register_wrong_url(d):
    d.rusd("ctl", "member", "update", d.m3_id, f"--peer-urls={wrong_url(d)}")


def other_url(d):
    return d.m3.peer_url.replace("127.0.0.1", "127.0.0.2")


def listen_elsewhere(d):
    file = d.m3.directory / "rusd.yaml"
    text = re.sub(
        r"(?m)^listen-peer-urls:.*", f"listen-peer-urls: {other_url(d)}", file.read_text()
    )
    d.restart_m3(lambda: file.write_text(text))


def raise_corrupt_alarm(d):
    request = rpc.AlarmRequest(action="ACTIVATE", memberID=int(d.m3_id, 16), alarm=rpc.CORRUPT)
    context = d.flags[0].partition("=")[2] if d.kind == "init" else ""
    given = {"context": context} if context else {"endpoints": (d.m1.url,)}
    home = patch.dict(os.environ, {"XDG_CONFIG_HOME": str(d.m1.home / ".config")})
    with home, CommandSession(GlobalFlags.from_command_line(given)) as session:
        session.call(ALARM, request)


def replace_data_of_m3(d):
    old_id = d.m3_id
    d.m3.stop()
    (d.m3.directory / "data").rename(d.m3.home / "corrupt")
    d.m3.restart(until=b"")
    wait_for(lambda: old_id not in d.rusd("ctl", "member", "list"), TIMEOUT_S, "the rejoin", 0.3)


def issuing(*words):
    return lambda d: d.rusd("cert", *words, "--valid-for=1d", f"--out={d.m1.home}")


def begin_rotation(d):
    d.rusd("cert", "issue", "idle", "--prefix=idle/", f"--out={d.m1.home}")
    d.rusd("cert", "rotate-ca", "--wait=1s", must_work=False)


def revoke_all_certificates(d):
    for user in "idle", "shop", "kube-apiserver":
        d.rusd("cert", "revoke", user, must_work=False)


def append_client_ca(d):
    ca = CertificateAuthority.create("other").credential.certificate_pem
    file = d.m3.pki / "client-ca.crt"
    d.restart_m3(lambda: file.write_bytes(file.read_bytes() + ca))


def kill_m3(d):
    d.m3.kill()


def lose_keys_of_m3(d):
    d.m3.kill()
    for each in d.m3.pki.glob("*.key"):
        each.unlink()


def empty_two_disks(d):
    for each in d.m2, d.m3:
        each.kill()
    for each in d.m2, d.m3:
        shutil.rmtree(each.directory / "data")
        each.restart(until=b"")


def lose_quorum(d):
    d.m2.kill()
    d.m3.kill()


@dataclass
class Row:
    problem: Problem
    kinds: tuple[str, ...]
    cause: Callable
    commands: str
    """The first words of the printed commands to run, in order and separated by commas."""
    choices: Callable = lambda _: {}
    """Returns the operator's value for each word in capitals."""
    before: Callable = nothing
    after: Callable = nothing
    """The steps of the remedy that are no command."""
    code: int = 0
    heals: bool = True


# fmt: off
ROWS = [
    Row(Problem.NO_BACKUP, BOTH, nothing, "config set", lambda d: {"URL": archive_url(d)}),
    Row(Problem.ARCHIVE_FAILS, BOTH, break_archive, "archive status", after=repair_archive, code=1),
    Row(Problem.NO_BACKUP, BOTH, turn_archive_off, "snapshot save", lambda _: {"FILE": "saved.db"}),
    Row(Problem.NO_COMPACTION, BOTH, turn_compaction_off, "config set"),
    Row(Problem.SPACE_QUOTA, BOTH, exceed_quota, "config set", lambda _: {"BYTES": 1 << 30}),
    Row(Problem.NOSPACE_ALARM, BOTH, exceed_quota, "config set, ctl alarm disarm",
        lambda _: {"BYTES": 1 << 30}),
    Row(Problem.PREFIX_NEARLY_FULL, BOTH, fill_prefix, "quota set", lambda _: {"N": 10}),
    Row(Problem.PREFIX_REJECTS_WRITES, BOTH, overflow_prefix, "quota set", lambda _: {"N": 1000}),
    Row(Problem.AUDIT_LOG_UNUSABLE, BOTH, lose_audit_directory, "config set",
        lambda d: {"PATH": d.m1.home / "audit.log"}),
    Row(Problem.SETTINGS_DIFFER, FLAGS, give_m3_its_own_setting, "config set",
        lambda _: {"VALUE": 200}),
    Row(Problem.FLAG_IGNORED, INIT, give_m3_its_own_setting, "config set",
        lambda _: {"VALUE": 200}),
    Row(Problem.LOCAL_BACKUP_FAILS, INIT, block_local_backups, "config set"),
    Row(Problem.MEMBER_UNSTARTED, BOTH, add_absent_learner, "ctl member remove"),
    Row(Problem.PEER_URL_DIFFERS, FLAGS, register_wrong_url, "ctl member update"),
    Row(Problem.PEER_URL_DIFFERS, INIT, register_wrong_url, "move"),
    Row(Problem.ISSUED_CERTIFICATE_EXPIRES, INIT, issuing("issue", "shop", "--prefix=shop/"),
        "cert issue"),
    Row(Problem.ISSUED_CERTIFICATE_EXPIRES, INIT, issuing("kubeadm"), "cert kubeadm"),
    Row(Problem.ISSUED_CERTIFICATE_EXPIRES, INIT, issuing("issue", "old", "--prefix=old/"),
        "cert revoke"),
    Row(Problem.ROTATION_UNFINISHED, INIT, begin_rotation, "cert rotate-ca",
        before=revoke_all_certificates),
    # The rotation has replaced the keys of m1, on which the recovery key still is.
    Row(Problem.RECOVERY_KEY_LEFT_BEHIND, INIT, nothing, "cert recovery-key",
        lambda _: {"FILE": "new.key"}),
    Row(Problem.CLIENT_CA_UNSHARED, INIT, append_client_ca, "config set"),
    Row(Problem.ENDPOINT_FAILED, BOTH, kill_m3, "doctor",
        lambda d: {"DIR": d.m1.directory / "data"}, after=lambda d: d.m3.restart(), code=1),
    Row(Problem.CORRUPT_ALARM, BOTH, raise_corrupt_alarm, "ctl alarm disarm",
        before=replace_data_of_m3),
    Row(Problem.MEMBER_DOWN, INIT, lose_keys_of_m3, "invite, join"),
    Row(Problem.VOTERS_LOST_DATA, FLAGS, empty_two_disks, "conflict show, conflict resolve"),
    Row(Problem.VOTERS_LOST_DATA, INIT, empty_two_disks, "recover"),
    Row(Problem.PEER_URL_UNREACHABLE, FLAGS, listen_elsewhere, "ctl member update",
        lambda d: {"URL": other_url(d)}),
    Row(Problem.PEER_URL_UNREACHABLE, INIT, listen_elsewhere, "move",
        lambda _: {"HOST": "127.0.0.2"}),
    Row(Problem.MEMBER_DOWN, BOTH, kill_m3, "ctl member remove", heals=False),
    Row(Problem.QUORUM_LOST, INIT, lose_quorum, "recover", heals=False),
    Row(Problem.MEMBER_NOT_RETURNED, INIT, nothing, "ctl member remove", heals=False),
]
# fmt: on

_ONE_KIND = "only a cluster of the other kind can have the problem"
_CONFLICT = "it needs a cluster of its own, with conflicting histories or disks"
_STANDBY = "it needs a second cluster, and `rusd init` makes no standby"
_FAULTS = "it needs an exact sequence of faults"
NOT_RUN = {
    Problem.SETTINGS_DIFFER: _ONE_KIND,
    Problem.LOCAL_BACKUP_FAILS: _ONE_KIND,
    Problem.FLAG_IGNORED: _ONE_KIND,
    Problem.ROTATION_UNFINISHED: _ONE_KIND,
    Problem.CLIENT_CA_UNSHARED: _ONE_KIND,
    Problem.ISSUED_CERTIFICATE_EXPIRES: "only two of its renewals have rows",
    Problem.MEMBER_NOT_RETURNED: _ONE_KIND,
    Problem.ENDPOINTS_DIFFER: _CONFLICT,
    Problem.HISTORY_CONFLICT: _CONFLICT,
    Problem.LOG_DIVERGED: _CONFLICT,
    Problem.DISK_MISPLACED: _CONFLICT,
    Problem.MEMBER_UNLISTED: _FAULTS,
    Problem.MEMBER_UNSTARTED: f"for `invite` and `join`, {_FAULTS}",
    Problem.PEER_BLOCKED: _FAULTS,
    Problem.REMOVED_MEMBER_RETURNED: _FAULTS,
    Problem.STANDBY_STOPPED: _STANDBY,
    Problem.STANDBY_COPYING: _STANDBY,
    Problem.OLD_PRIMARY_UNFENCED: _STANDBY,
    Problem.UPGRADE_UNFINALIZED: "it needs two releases: see ../upgrade/test_doctor.py",
    Problem.KEYS_UNRECORDED: "it needs certificates that version 0.4.0 has issued",
    Problem.RECOVERY_KEY_LEFT_BEHIND: _ONE_KIND,
    Problem.NO_RECOVERY_KEY: "it needs a cluster that version 0.4.0 has created",
    Problem.CA_EXPIRES: "it needs clocks that are nine years ahead",
    Problem.ARCHIVE_HAS_OTHER_TIMELINES: "it needs a second cluster on the same archive",
}
"""The problems with a command that no row runs on one kind of cluster, or on both, and why."""


def printed_commands(finding):
    """Returns the arguments of the commands in a remedy, as a shell reads them."""
    texts = re.findall(r"`rusd ([^`]+)`", finding["remedy"])
    script = "for x; do printf '%s\\0' \"$x\"; done"
    outputs = (run_command("sh", "-c", f"set -- {each}; {script}").stdout for each in texts)
    commands = [each.split("\0")[:-1] for each in outputs]
    assert commands == finding["commands"]
    return commands


def follow(d, row):
    row.cause(d)
    found = []

    def is_printed():
        found[:] = filter(None, [d.find(row.problem)])
        return found and found[0]["commands"]

    wait_for(is_printed, TIMEOUT_S, "the finding", 0.3)
    commands = printed_commands(found[0])
    row.before(d)
    choices = {name: str(value) for name, value in row.choices(d).items()}
    for start in map(str.split, row.commands.split(",")):
        (words,) = (each for each in commands if each[: len(start)] == start)
        words = [re.sub(r"\b[A-Z]+$", lambda x: choices.get(x[0], x[0]), each) for each in words]
        if start == ["move"]:
            d.m3.start(*words)
        elif start == ["join"]:
            # The cluster cannot know the --dir and the ports of a machine that is down.
            d.m3.start(*words, *d.m3.options)
        elif start == ["recover"]:
            d.m1.start(*words, "--yes")
        elif start == ["conflict", "resolve"]:
            d.m1.rusd(*words, input="y\n")
        else:
            choices["TOKEN"] = d.m1.rusd(*words, code=row.code).strip()
    row.after(d)

    def has_ended():
        diagnosis = d.diagnosis()
        (check,) = (each for each in diagnosis["checks"] if each["id"] == found[0]["check"])
        remains = any(each["id"] == row.problem.id for each in diagnosis["findings"])
        return not remains and check["status"] != "unknown"

    wait_for(has_ended, TIMEOUT_S, "the end of the finding", 0.3)
    if row.heals:
        d.wait_until_healthy()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", BOTH)
def test_printed_commands_end_their_findings(tmp_path, kind):
    with machines(tmp_path, 3) as three:
        deployment = Deployment(kind, three)
        for row in (each for each in ROWS if kind in each.kinds):
            try:
                follow(deployment, row)
            except Exception as error:
                error.add_note(f"in the row of {row.problem.id}: {row.commands}")
                raise


@pytest.mark.quick
def test_each_command_of_a_remedy_has_a_row_or_a_reason():
    lacking = set()
    for problem in Problem:
        remedies = {"flags": problem.value.remedy}
        remedies["init"] = problem.value.machine_remedy or problem.value.remedy
        for kind, remedy in remedies.items():
            rows = [each for each in ROWS if each.problem is problem and kind in each.kinds]
            starts = tuple(start for each in rows for start in each.commands.split(", "))
            commands = re.findall(r"`rusd ([^-][^`]*)`", remedy)
            if not all(each.startswith(starts) for each in commands):
                lacking.add(problem)
    assert lacking == NOT_RUN.keys()
