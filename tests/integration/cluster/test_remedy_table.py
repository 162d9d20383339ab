"""Causes each finding, runs the commands that `rusd doctor` prints, and sees the finding end.

The rows of each list run in order on one cluster from `rusd init`, and on one from flags. A row
leaves its cluster healthy, except for the last ones. `tests/year/test_remedy_table.py` has the rows
that need simulated machines.
"""

import json
import os
import re
import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

import rusd.extensions.pki
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.cli.ctl.session import CommandSession
from rusd.cli.server import serve
from rusd.client.methods import ALARM
from rusd.diagnosis.problems import Problem
from rusd.pb import rpc_pb2 as rpc
from rusd.pki.authority import CertificateAuthority
from tests.integration.upgrade.test_machines import extract_release
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import call_member
from tests.support.cluster.setup import TIMEOUT_S, login, machines
from tests.support.members import running_member, rusd_command, wait_for
from tests.support.programs import run_command
from tests.support.proxy import FaultProxy
from tests.support.remedies import BOTH, FLAGS, INIT, Row, follow_rows, nothing
from tests.year import test_remedy_table as simulated

ODD_PREFIX = "-a b`$x/"


class Deployment:
    """One or three members. The operator works on the machine of m1, and names the cluster with
    flags, so a printed command that lacks them fails.
    """

    def __init__(self, kind, members, **settings):
        self.kind = kind
        self.machines = members
        self.m1, self.m2, self.m3 = (*members, None, None)[:3]
        self._settings = {name.replace("_", "-"): value for name, value in settings.items()}
        self._ids = {}
        self.start_with_init() if kind == "init" else self._start_with_flags()
        if "standby-of" not in self._settings:
            self.wait_until_healthy()

    def start_with_init(self):
        self.flags = []
        flags = (f"--{name}={value}" for name, value in self._settings.items())
        # A standby is not ready until it has a copy.
        until = b"serving client traffic" if "standby-of" in self._settings else b"ready to serve"
        self.m1.start(
            "init", *self.m1.options, "--name=m1", "--max-txn-ops=150", *flags, until=until
        )
        for each in self.machines[1:]:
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
                **self._settings,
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

    def diagnosis(self, member=""):
        flags = [f"--data-dir={getattr(self, member).directory / 'data'}"] if member else []
        output = self.rusd("doctor", "-w=json", *flags, must_work=False)
        return json.loads(output) if output else {"findings": []}

    def wait(self, condition, what):
        wait_for(condition, TIMEOUT_S, what, 0.3)

    def run_printed(self, finding, words, code):
        """Runs a command of the remedy in a new process, and confirms it if it asks."""
        assert read_as_shell(finding["remedy"]) == finding["commands"]
        match words:
            case ["move", *_]:
                self.m3.start(*words)
            case ["join", *_]:
                # The cluster cannot know the --dir and the ports of a machine that is down.
                self.m3.start(*words, *self.m3.options)
            case ["recover", *_]:
                self.m1.start(*words, "--yes")
            case ["reset", *_]:
                self.m1.rusd(*words, "--yes")
            case ["archive", "delete", *_]:
                # Without --force, the timeline must have been idle for five minutes.
                self.m1.rusd(*words, "--force", input="y\n")
            case _:
                return self.m1.rusd(*words, code=code, input="y\n").strip()
        return ""

    def wait_until_healthy(self):
        def is_healthy():
            output = self.rusd("status", "-w=json", must_work=False)
            members = json.loads(output)["members"] if output else []
            self._ids = {each["name"]: each["id"] for each in members}
            return len(members) == len(self.machines) and all(
                each["health"] in ("ok", "warning") and each["role"] != "learner"
                for each in members
            )

        self.wait(is_healthy, "healthy voters")

    def id_of(self, machine):
        return self._ids[machine.home.name]

    def restart_m3(self, change):
        self.m3.stop()
        change()
        self.m3.restart()


def read_as_shell(remedy):
    """Returns the arguments of the commands in a remedy, as a shell reads them."""
    texts = re.findall(r"`rusd ([^-][^`]*)`", remedy)
    script = "for x; do printf '%s\\0' \"$x\"; done"
    outputs = (run_command("sh", "-c", f"set -- {each}; {script}").stdout for each in texts)
    return [each.split("\0")[:-1] for each in outputs]


# The causes, and the steps of a remedy that are no command.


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
    d.restart_m3(lambda: (shutil.rmtree(directory), directory.touch()))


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
    d.rusd("ctl", "member", "update", d.id_of(d.m3), f"--peer-urls={wrong_url(d)}")


def other_url(d):
    return d.m3.peer_url.replace("127.0.0.1", "127.0.0.2")


def listen_elsewhere(d):
    file = d.m3.directory / "rusd.yaml"
    text = re.sub(
        r"(?m)^listen-peer-urls:.*", f"listen-peer-urls: {other_url(d)}", file.read_text()
    )
    d.restart_m3(lambda: file.write_text(text))


def raise_corrupt_alarm(d):
    request = rpc.AlarmRequest(
        action="ACTIVATE", memberID=int(d.id_of(d.m3), 16), alarm=rpc.CORRUPT
    )
    context = d.flags[0].partition("=")[2] if d.kind == "init" else ""
    given = {"context": context} if context else {"endpoints": (d.m1.url,)}
    home = patch.dict(os.environ, {"XDG_CONFIG_HOME": str(d.m1.home / ".config")})
    with home, CommandSession(GlobalFlags.from_command_line(given)) as session:
        session.call(ALARM, request)


def replace_data_of_m3(d):
    old_id = d.id_of(d.m3)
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


def force_new_cluster(machine):
    file = machine.directory / "rusd.yaml"
    text = file.read_text()
    machine.stop()
    (machine.directory / "data/member/FORCED").unlink(missing_ok=True)
    file.write_text(f"{text}force-new-cluster: true\n")
    machine.restart(until=b"forced a new cluster")
    file.write_text(text)


def split_off_m3(d):
    if d.flags[0].startswith("--context"):
        # Once it is alone, m3 rejects the keys of the other machines.
        d.rusd("cert", "issue", "admin", "--role=root", f"--out={d.m1.home}")
        endpoints = ",".join(each.url for each in d.machines)
        d.flags = [f"--endpoints={endpoints}", *login(d.m1, "admin", d.m1)[1:]]
    force_new_cluster(d.m3)


def change_peer_address(machine):
    file = machine.directory / "rusd.yaml"
    old, machine.peer_url = machine.peer_url, machine.peer_url.replace("127.0.0.1", "127.0.0.2")
    file.write_text(file.read_text().replace(old, machine.peer_url))


def move_all_while_m3_is_down(d):
    """Afterwards, neither m3 nor the others know where to reach the other side."""
    d.m3.stop()
    for each in d.m1, d.m2:
        change_peer_address(each)
        update = "ctl", "member", "update", d.id_of(each), f"--peer-urls={each.peer_url}"
        d.wait(lambda update=update: d.rusd(*update, must_work=False), "the new peer URL")
        each.stop()
        each.restart()
    change_peer_address(d.m3)
    d.m3.restart(until=b"")


def block_m2_and_lose_m3(d):
    lose_quorum(d)
    shutil.rmtree(d.m2.directory / "data")
    d.m2.restart(until=b"")


def continue_with_m1(d):
    d.m2.kill()
    force_new_cluster(d.m1)
    d.flags = [f"--endpoints={d.m1.url}"]


def wait_until_archived(d):
    revision = json.loads(d.rusd("ctl", "put", "key", "", "-w=json"))["header"]["revision"]

    def is_archived():
        status = json.loads(d.rusd("archive", "status", "-w=json", must_work=False) or "{}")
        return status.get("healthy") and (status["revision"] or 0) >= revision

    d.wait(is_archived, "the archived write")


def share_archive(d):
    url = archive_url(d)
    # The leader lists the timelines at least once per retention period.
    d.rusd("config", "set", "archive-keep", "2s")
    d.rusd("config", "set", "archive-url", url)
    wait_until_archived(d)
    with running_member(rusd_command(), d.m1.home / "other") as other:
        call_member(other, rpc.PutRequest(key=b"key"), rpc.PutResponse)
        words = ["config", "set", "archive-url", url, f"--endpoints={other.client_url}"]
        assert not invoke_cli(serve, words).exit_code
        d.wait(lambda: "has a new base" in other.log, "the other cluster's backup")


def other_timeline(d):
    own = json.loads(d.rusd("archive", "status", "-w=json"))["timeline"]
    listed = json.loads(d.rusd("archive", "status", archive_url(d), "-w=json", must_work=False))
    (name,) = {each["name"] for each in listed["timelines"]} - {own}
    return {"URL": archive_url(d), "NAME": name}


def roll_back_disk(d):
    data = d.m1.directory / "data"
    d.rusd("config", "set", "archive-keep", "1d")
    d.m1.stop()
    image = shutil.copytree(data, d.m1.home / "image")
    d.m1.restart()
    d.rusd("ctl", "put", "archived", "yes")
    wait_until_archived(d)
    d.m1.kill()
    shutil.rmtree(data)
    image.rename(data)
    d.m1.restart(until=b"")


def discard_data(d):
    d.m1.kill()
    shutil.rmtree(d.m1.directory / "data")


def read_archived_key(d):
    if d.kind == "flags":
        d.m1.restart()
    assert "yes" in d.rusd("ctl", "get", "archived")


def replace_source(d):
    d.wait(lambda: "following" in d.rusd("standby", "status", must_work=False), "the copy")
    d.source.kill()
    shutil.rmtree(d.source.data_dir)
    d.source.start()


def create_standby_again(d):
    d.m1.kill()
    d.start_with_init()


def write_to_source(d):
    call_member(d.source, rpc.PutRequest(key=b"key"), rpc.PutResponse)


def upgrade(d):
    if d.kind == "init":
        d.rusd("cert", "issue", "shop", "--prefix=shop/", f"--out={d.m1.home}")
    d.m1.stop()
    d.m1.use_source(None)
    d.m1.restart()


def add_and_remove_machine(d):
    d.spare.join(d.rusd("invite").strip(), "--name=spare")
    d.spare.local("leave")


def finish_rotation(d):
    """Does what the first `rusd cert rotate-ca` has asked for."""
    d.rusd("cert", "issue", "shop", f"--out={d.m1.home}")
    d.rusd("cert", "rotate-ca", "--wait=1m")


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
_RESOLVE = "conflict show, conflict resolve"
CONFLICT_ROWS = [
    Row(Problem.HISTORY_CONFLICT, BOTH, split_off_m3, _RESOLVE, member="m1"),
    Row(Problem.ENDPOINTS_DIFFER, BOTH, split_off_m3, _RESOLVE,
        lambda d: {"DIR": d.m1.directory / "data"}),
    Row(Problem.LOG_DIVERGED, BOTH, split_off_m3, _RESOLVE, member="m3"),
    Row(Problem.DISK_MISPLACED, FLAGS, move_all_while_m3_is_down, "ctl member update",
        lambda d: {"URL": d.m3.peer_url}, member="m3", is_local=True),
    Row(Problem.PEER_BLOCKED, FLAGS, block_m2_and_lose_m3, "", after=continue_with_m1,
        member="m1", heals=False),
]
ARCHIVE_ROWS = [
    Row(Problem.ARCHIVE_HAS_OTHER_TIMELINES, BOTH, share_archive, "archive delete", other_timeline),
    Row(Problem.LOST_HISTORY, FLAGS, roll_back_disk, "archive restore",
        lambda d: {"DIR": d.m1.directory / "data"}, before=discard_data, after=read_archived_key,
        heals=False),
    Row(Problem.LOST_HISTORY, INIT, roll_back_disk, "recover", after=read_archived_key),
]
STANDBY_ROWS = [
    Row(Problem.STANDBY_COPYING, BOTH, nothing, "standby status",
        after=lambda d: d.link.restore()),
    Row(Problem.STANDBY_STOPPED, INIT, replace_source, "reset", before=write_to_source,
        after=create_standby_again),
    Row(Problem.STANDBY_STOPPED, BOTH, replace_source, "standby promote",
        before=lambda d: d.source.kill()),
    Row(Problem.OLD_PRIMARY_UNFENCED, BOTH, nothing, "standby abort"),
]
UPGRADE_ROWS = [
    Row(Problem.UPGRADE_UNFINALIZED, BOTH, upgrade, "upgrade status, upgrade finalize"),
    Row(Problem.NO_RECOVERY_KEY, INIT, nothing, "cert recovery-key", lambda _: {"FILE": "new.key"}),
    Row(Problem.KEYS_UNRECORDED, INIT, add_and_remove_machine, "cert rotate-ca",
        after=finish_rotation, code=1),
]
# fmt: on


pytestmark = pytest.mark.timeout(600)


@pytest.mark.soak
@pytest.mark.parametrize("kind", BOTH)
def test_printed_commands_end_their_findings(tmp_path, kind):
    with machines(tmp_path, 3) as three:
        follow_rows(Deployment(kind, three), ROWS)


@pytest.mark.soak
@pytest.mark.parametrize("kind", BOTH)
def test_printed_commands_end_conflicts(tmp_path, kind):
    with machines(tmp_path, 3) as three:
        follow_rows(Deployment(kind, three), CONFLICT_ROWS)


@pytest.mark.soak
@pytest.mark.parametrize("kind", BOTH)
def test_printed_commands_end_the_findings_of_an_archive(tmp_path, kind):
    with machines(tmp_path, 1) as one:
        follow_rows(Deployment(kind, one), ARCHIVE_ROWS)


@pytest.mark.soak
@pytest.mark.parametrize("kind", BOTH)
def test_printed_commands_end_the_findings_of_a_standby(tmp_path, kind):
    with (
        running_member(rusd_command(), tmp_path / "source") as source,
        closing(FaultProxy("127.0.0.1", source.port)) as link,
        machines(tmp_path, 1) as one,
    ):
        call_member(source, rpc.PutRequest(key=b"key"), rpc.PutResponse)
        link.fail_at(b"Maintenance/Snapshot", link.hold_responses)
        deployment = Deployment(kind, one, standby_of=link.url)
        deployment.source, deployment.link = source, link
        follow_rows(deployment, STANDBY_ROWS)


@pytest.mark.soak
@pytest.mark.parametrize("kind", BOTH)
def test_printed_commands_end_the_findings_of_an_upgrade(tmp_path, kind):
    with machines(tmp_path, 2) as (m1, spare):
        m1.use_source(extract_release(tmp_path))
        deployment = Deployment(kind, [m1])
        deployment.spare = spare
        follow_rows(deployment, UPGRADE_ROWS)


def possible_kinds():
    """Returns the kinds of cluster that can have each problem, where those are not both."""
    sources = (each.read_text() for each in Path(rusd.extensions.pki.__path__[0]).glob("*.py"))
    of_pki = re.findall(r"Problem\.([A-Z_]+)", "".join(sources))
    return {
        **{Problem[name]: INIT for name in of_pki},
        # A cluster from flags has neither local backups nor `rusd recover`.
        Problem.LOCAL_BACKUP_FAILS: INIT,
        Problem.MEMBER_NOT_RETURNED: INIT,
        # Only a cluster from `rusd init` turns the flags of one member into the cluster's settings.
        Problem.FLAG_IGNORED: INIT,
        Problem.SETTINGS_DIFFER: FLAGS,
    }


@pytest.mark.quick
def test_each_command_of_a_remedy_has_a_row():
    rows = ROWS + CONFLICT_ROWS + ARCHIVE_ROWS + STANDBY_ROWS + UPGRADE_ROWS
    rows += simulated.ROWS + simulated.SINGLE_MACHINE_ROWS
    renewals = "cert issue", "cert kubeadm", "cert console", "cert member", "context export"
    kinds = possible_kinds()
    lacking = []
    for problem in Problem:
        remedies = {"flags": problem.value.remedy}
        remedies["init"] = problem.value.machine_remedy or problem.value.remedy
        for kind in kinds.get(problem, BOTH):
            own = [each for each in rows if each.problem is problem and kind in each.kinds]
            starts = tuple(" ".join(start) for each in own for start in each.starts)
            for printed in re.findall(r"`rusd ([^-][^`]*)`", remedies[kind]):
                commands = renewals if printed == "{renewal}" else [printed]
                lacking += [(problem.id, kind, x) for x in commands if not x.startswith(starts)]
    assert not lacking
