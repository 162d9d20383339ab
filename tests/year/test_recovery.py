"""The guards and the crashes of `rusd recover` and `rusd init --from`, on simulated machines."""

import shutil
from contextlib import closing, contextmanager, nullcontext
from itertools import count
from unittest.mock import AsyncMock, patch

import pytest

pytest.importorskip("rusd.extensions.pki")

from rusd.backup.local_backups import export_local_backup, list_local_backups
from rusd.backup.reader import BackupReader
from rusd.backup.salvage import salvage
from rusd.cli.setup import recovering
from rusd.cli.setup.machine import Machine
from rusd.client import methods
from rusd.config.machine import read_machine
from rusd.extensions.pki.sync import LedgerSync
from rusd.membership.reconfiguration import MembershipChanger
from rusd.node.errors import TimedOutError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pki.directory import PkiDirectory
from rusd.pki.next_steps import next_steps
from rusd.pki.recovery_key import SecretKey
from rusd.pki.state import issuer_names
from rusd.runtime.log import Logger
from rusd.statemachine.membership import Membership
from rusd.storage.engine import Engine
from tests.sim.runner import ignore_killed_coroutines
from tests.year import actions
from tests.year.judge import Year
from tests.year.recoveries import init_from_words, lose_all, save_snapshot
from tests.year.simulated import SimulatedYear

pytestmark = [pytest.mark.quick, pytest.mark.medium]


def play(script, size=3, seed=0):
    """Runs `script` with a healthy cluster of `size` machines, in which no command crashes."""

    def run(year, *_):
        sites = year.sites[:size]
        with patch("tests.year.judge._CRASH_RATE", 0):
            year.heal()
            for site in sites[1:]:
                actions.join(year, site)
            year.heal()
            year.driver.sleep(4.0)
            script(year, *sites)

    with patch.object(Year, "play", run), ignore_killed_coroutines():
        SimulatedYear(seed).run()


def recover(year, site, *words, crash_step=None):
    words = ["recover", f"--dir={site.directory}", "--yes", *map(str, words)]
    return year.driver.run_command(site, words, crash_step)


def quarantines(*sites):
    return [len(list(each.data.glob("quarantine-*"))) for each in sites]


def keys(year, site):
    request = rpc.RangeRequest(key=b"year/", range_end=b"year0")
    response = year.wait_until(lambda: year.driver.call(site, methods.RANGE, request))
    return {each.key for each in response.kvs}


@contextmanager
def unchanged(year, site):
    member = year.driver.members[site.name].member
    yield
    assert year.driver.members[site.name].member is member
    assert [each.name for each in site.data.iterdir()] == ["member"]


def test_recovery_needs_a_lost_quorum_and_the_newest_data_in_reach():
    def script(year, m1, m2, m3):
        with unchanged(year, m1):
            assert "nothing to recover" in recover(year, m1).stdout
        year.driver.kill(m1)
        assert year.wait_until(lambda: year.write(m2))
        year.driver.kill(m3)
        assert "m2 has newer data" in recover(year, m1).stderr
        assert recover(year, m2).ok
        year.heal()
        assert year.members == [m1, m2, m3]

    play(script)


def test_bad_backup_or_full_disk_changes_nothing(tmp_path):
    def save(year, m1):
        save_snapshot(year, m1)
        shutil.copy(year.snapshot.path, tmp_path / "foreign")

    def script(year, m1):
        save_snapshot(year, m1)
        content = year.snapshot.path.read_bytes()
        (tmp_path / "cut").write_bytes(content[:-32])
        (tmp_path / "flipped").write_bytes(content.replace(b"year/", b"yeah/"))
        with unchanged(year, m1):
            for name, text in {
                "cut": "truncated",
                "flipped": "corrupt",
                "foreign": "another cluster",
            }.items():
                assert text in recover(year, m1, tmp_path / name).stderr
            with patch.object(recovering, "restore_staged", side_effect=OSError(28, "No space")):
                assert "nothing was changed" in recover(year, m1, year.snapshot.path).stderr
        year.driver.kill(m1)
        shutil.rmtree(m1.data)
        assert "has no data" in recover(year, m1).stderr
        assert recover(year, m1, year.snapshot.path).ok
        assert keys(year, m1) == set(year.snapshot.writes)

    play(save, 1, seed=1)
    play(script, 1)


def test_salvaged_snapshot_without_members_is_recovered_with_a_caution(tmp_path):
    def script(year, m1):
        save_snapshot(year, m1)
        year.driver.kill(m1)
        with closing(Engine(m1.data / "member")) as engine:
            for name, _ in Membership.load(engine.tables.state).rows():
                engine.tables.state.delete(name)
            engine.flush()
        salvage(m1.data, "", tmp_path / "salvaged", lambda *_: nullcontext(lambda _: None))
        with BackupReader(tmp_path / "salvaged") as salvaged:
            assert salvaged.former_members() == (set(), set())
        outcome = recover(year, m1, tmp_path / "salvaged")
        assert "may be from another cluster" in outcome.stdout, outcome.stderr
        assert keys(year, m1) == set(year.snapshot.writes)

    play(script, 1)


def test_certificate_of_a_lost_user_does_not_return_with_the_name():
    def script(year, m1):
        def works(credential):
            request = rpc.RangeRequest(key=b"year/")
            return year.driver.call(m1, methods.RANGE, request, credential.files) is not None

        actions.issue(year, m1, "kept")
        save_snapshot(year, m1)
        actions.issue(year, m1, "lost")
        assert recover(year, m1, year.snapshot.path).ok
        assert year.wait_until(lambda: year.write(m1))
        assert year.rusd(m1, "ctl", "user", "add", "lost", "--no-password").ok
        assert year.rusd(m1, "ctl", "user", "grant-role", "lost", "root").ok
        # This command issues the certificate before it creates the user.
        actions.issue(year, m1, "new")
        assert list(map(works, year.model.credentials[-3:])) == [True, False, True]
        actions.issue(year, m1, "lost")
        # The restart applies the creation of the users again.
        year.driver.kill(m1)
        year.driver.start(m1)
        assert year.wait_until(lambda: year.write(m1))
        assert list(map(works, year.model.credentials[-4:])) == [True, False, True, True]

    play(script, 1)


@pytest.mark.soak
def test_recovery_is_repeated_after_a_crash_at_each_step():
    def script(year, m1):
        save_snapshot(year, m1)
        for step in count():
            assert year.wait_until(lambda: year.write(m1))
            if recover(year, m1, year.snapshot.path, crash_step=step).ok:
                break
            assert recover(year, m1, year.snapshot.path).ok
            assert keys(year, m1) == set(year.snapshot.writes)
            actions.discard_quarantine(year, m1)
        assert step > 5

    play(script, 1)


@pytest.mark.soak
def test_new_machines_join_at_the_addresses_of_the_lost_ones():
    def script(year, m1, *lost):
        recover_without(year, m1, *lost)
        for each in lost:
            shutil.rmtree(each.home)
            actions.join(year, each)
        year.heal()
        assert year.voters == [m1, *lost]

    play(script)


def test_lost_machines_retire_when_they_return():
    def script(year, m1, *_):
        actions.issue(year, m1, "alice")
        actions.issue(year, m1, "bob")
        actions.revoke(year, m1, "bob")
        lose_all(year, m1)
        lose_all(year, year.sites[3])

    play(script)


@pytest.mark.soak
def test_restore_changes_nothing_on_bad_input_and_is_repeated_after_a_crash(tmp_path):
    def script(year, m1):
        new = year.sites[1]
        save_snapshot(year, m1)
        year.driver.kill(m1)
        snapshot, (key,) = year.snapshot.path, year.model.recovery_keys

        def restore(file=snapshot, key=key, crash_step=None):
            return year.driver.run_command(new, init_from_words(new, file, key), crash_step)

        content = snapshot.read_bytes()
        (tmp_path / "cut").write_bytes(content[:-32])
        (tmp_path / "flipped").write_bytes(content.replace(b"year/", b"yeah/"))
        (tmp_path / "cut.key").write_bytes(key.read_bytes()[:-9])
        SecretKey.generate().write(tmp_path / "other.key", "")
        assert "truncated" in restore(tmp_path / "cut").stderr
        assert "corrupt" in restore(tmp_path / "flipped").stderr
        assert "corrupt" in restore(key).stderr
        assert "No such file" in restore(tmp_path / "missing").stderr
        assert "truncated" in restore(key=tmp_path / "cut.key").stderr
        assert "does not open" in restore(key=tmp_path / "other.key").stderr
        assert "has no key" in restore(key=snapshot).stderr
        with patch.object(recovering, "restore_staged", side_effect=OSError(28, "No space")):
            assert "nothing was changed" in restore().stderr
        assert not new.directory.exists()
        for step in count(step=5):
            if restore(crash_step=step).ok:
                break
            if read_machine(new.pki, is_set_up=False).restored_from:
                plain = init_from_words(new, "", "")[:-2]
                outcome = year.driver.run_command(new, plain, None)
                assert new.config_file.exists() or "was interrupted" in outcome.stderr
            assert restore().ok
            assert quarantines(new) == [0]
            assert keys(year, new) == set(year.snapshot.writes)
            assert (new.pki / "client-ca.crt").read_text() == (m1.pki / "client-ca.crt").read_text()
            year.driver.kill(new)
            shutil.rmtree(new.home)
        assert step > 10

    play(script, 1)


@pytest.mark.parametrize("changed", ["nothing", "the backup", "the WAL"])
def test_repeated_restore_keeps_the_first_copy_only_if_it_may_differ(changed):
    def script(year, m1):
        new = year.sites[1]
        save_snapshot(year, m1)
        path = year.snapshot.path
        assert year.write(m1)
        save_snapshot(year, m1)
        year.driver.kill(m1)
        words = init_from_words(new, path, year.model.recovery_keys[0])
        wal = new.home / "wal"
        words.append(f"--wal-dir={wal}")
        with patch.object(Machine, "write_config", side_effect=OSError(28, "No space")):
            assert not year.driver.run_command(new, words, None).ok
        if changed == "the backup":
            shutil.copy(year.snapshot.path, path)
        elif changed == "the WAL":
            shutil.rmtree(wal)
        assert year.driver.run_command(new, words, None).ok
        assert quarantines(new) == [changed != "nothing"]
        assert any(wal.glob("quarantine-*")) == (changed == "the backup")

    play(script, 1)


@pytest.mark.interpreted
@pytest.mark.parametrize("reason", ["serves on", "has another key"])
def test_stray_restore_does_not_retire_a_cluster_that(reason):
    def script(year, m1):
        new = year.sites[1]
        save_snapshot(year, m1)
        words = init_from_words(new, year.snapshot.path, year.model.recovery_keys[0])
        if reason == "has another key":
            assert year.rusd(m1, "cert", "recovery-key", str(year.new_directory())).ok
        year.driver.isolate(new)
        assert year.rusd(new, *words).ok
        if reason == "serves on":
            year.driver.sleep(20.0)
            assert year.write(m1)
            year.driver.sleep(20.0)
        year.driver.end_faults()
        year.driver.sleep(20.0)
        assert year.write(m1)
        assert f"still runs at {m1.peer_url}" in year.driver.complaint(new)

    with (
        patch("rusd.membership.probe.RECOVERY_GRACE_S", 10),
        patch("rusd.membership.prober.RECOVERY_GRACE_S", 10),
    ):
        play(script, 1)


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("is_moved", [False, True])
def test_recovery_key_that_leaves_with_its_machine_retires_no_member(is_moved):
    def script(year, m1, m2, m3):
        key = shutil.copy(m1.pki / "recovery.key", year.new_directory())
        if is_moved:
            (m1.pki / "recovery.key").unlink()
            year.driver.sleep(3.0)
        save_snapshot(year, m2)
        assert remove(year, m2, m1).ok
        year.driver.sleep(6.0)
        assert ("cert recovery-key" in year.driver.complaint(m3)) != is_moved
        new = year.sites[3]
        year.driver.isolate(new)
        assert year.rusd(new, *init_from_words(new, year.snapshot.path, key)).ok
        year.driver.end_faults()
        year.driver.sleep(20.0)
        assert year.driver.is_running(m2) != is_moved
        if not is_moved:
            assert year.rusd(m2, "cert", "recovery-key", str(year.new_directory())).ok
            assert "cert recovery-key" not in year.driver.complaint(m3)

    with patch("tests.year.recoveries.take_recovery_key"):
        play(script)


def test_removed_machines_stay_out():
    def script(year, m1, m2, m3):
        save_snapshot(year, m1)
        year.driver.kill(m3)
        year.driver.sleep(6.0)
        actions.remove_member(year, m3)
        year.driver.sleep(1.0)
        year.driver.kill(m2)
        assert "m3" not in recover(year, m1, year.snapshot.path).stdout
        assert year.wait_until(lambda: year.write(m1))
        (remedy,) = [x for x in year.advice(year.driver.complaint(m1)) if "remove" in x[0]]
        assert year.rusd(m1, "ctl", "member", "remove", remedy[1]).ok
        for each in m2, m3:
            year.boot(each)
        assert year.wait_until(lambda: not any(map(year.driver.is_running, (m2, m3))))
        assert len(year.call(m1, methods.MEMBER_LIST, rpc.MemberListRequest()).members) == 1
        assert quarantines(m2, m3) == [0, 0]
        assert not recover(year, m3).ok
        assert read_machine(m1.pki).state == MachineRecord.MEMBER

    play(script)


def recover_without(year, site, *lost):
    for each in lost:
        year.driver.kill(each)
    year.driver.sleep(6.0)
    assert recover(year, site).ok
    assert year.wait_until(lambda: year.write(site))


def remove(year, console, site):
    return year.rusd(console, "ctl", "member", "remove", f"{read_machine(site.pki).own.ID:x}")


def test_absent_machine_holds_up_a_rotation_until_its_removal_ends_its_access():
    def script(year, m1, m2, m3):
        recover_without(year, m1, m2, m3)
        year.boot(m2)
        year.driver.sleep(15.0)
        rotation = year.rusd(m1, "cert", "rotate-ca", "--wait=1s")
        assert "m3 has not returned" in rotation.stdout + rotation.stderr
        assert remove(year, m1, m3).ok
        year.driver.isolate(m3)
        assert recover(year, m3).ok
        year.driver.end_faults()
        year.driver.sleep(15.0)
        assert quarantines(m1) == [0]
        assert year.write(m1)
        assert year.rusd(m1, "cert", "rotate-ca").ok

    play(script)


@pytest.mark.parametrize("keeps_address", [False, True])
def test_new_machine_replaces_one_that_has_not_returned(keeps_address):
    def script(year, m1, m2, m3):
        recover_without(year, m1, m2, m3)
        assert "awaits m2 and m3" in next_steps(str(m1.pki))
        new = m3 if keeps_address else year.sites[3]
        shutil.rmtree(new.home, ignore_errors=True)
        token = actions.invite(year, m1)
        joined = year.rusd(new, "join", token, *actions.setup_flags(new), "--replace=m3")
        assert "It replaces m3" in joined.stdout, joined.stderr
        year.driver.sleep(5.0)
        assert "m2 has not returned" in year.driver.complaint(m1)
        assert "m3 has not returned" not in year.driver.complaint(m1)
        actions.join(year, year.sites[4])
        year.driver.sleep(5.0)
        assert "The cluster has 3 members" in next_steps(str(year.sites[4].pki))
        listed = year.call(m1, methods.MEMBER_LIST, rpc.MemberListRequest()).members
        assert {x.name for x in listed if not x.isLearner} == {"m1", new.name, "m5"}

    play(script)


def test_members_that_rejoin_after_a_recovery_log_no_conflict():
    def script(year, m1, m2, m3):
        save_snapshot(year, m1)
        year.driver.kill(m3)
        with patch.object(Logger, "error", autospec=True) as error:
            assert recover(year, m1, year.snapshot.path).ok
            year.driver.sleep(10.0)
            year.boot(m3)
            year.driver.sleep(10.0)
        assert quarantines(m2, m3) == [1, 1]
        assert "conflict show" not in str(error.call_args_list)

    play(script)


def test_local_backups_have_the_present_cas_and_recovery_key():
    def script(year, m1):
        def sealed_issuers(key):
            (backup,) = list_local_backups(m1.data)
            export_local_backup(backup, file := year.new_directory())
            with BackupReader(file) as reader:
                state = SecretKey.read_all(key)[0].unseal(reader.seal())
            return state and issuer_names(state)

        assert year.wait_until(lambda: year.write(m1))
        assert year.wait_until(lambda: list_local_backups(m1.data))
        assert year.rusd(m1, "cert", "recovery-key", str(key := year.new_directory())).ok
        year.driver.sleep(2.0)
        assert sealed_issuers(key) == issuer_names(PkiDirectory(m1.pki).load())
        assert year.rusd(m1, "cert", "rotate-ca").ok
        year.driver.kill(m1)
        year.boot(m1)
        year.driver.sleep(4.0)
        assert sealed_issuers(key) == issuer_names(PkiDirectory(m1.pki).load())

    play(script, 1)


def test_machine_that_has_moved_without_data_is_not_retired_by_a_recovery():
    def script(year, m1, m2, m3):
        place = m2.place
        year.driver.kill(m3)
        year.driver.kill(m2)
        shutil.rmtree(m2.data)
        actions.move(year, m2)
        assert m2.place != place
        recover_without(year, m1)
        year.driver.sleep(15.0)
        advice = year.advice(year.driver.complaint(m2))
        assert ("move", f"--address={place[0]}", f"--peer-port={place[2]}") in advice
        assert year.rusd(m2, *advice[0], f"--dir={m2.directory}").ok
        year.heal()
        assert year.members == [m1, m2, m3]

    play(script)


@pytest.mark.interpreted
def test_interrupted_rejoin_is_completed_although_the_only_voter_has_moved():
    def script(year, m1, m2):
        year.driver.kill(m2)
        shutil.rmtree(m2.data)
        with patch.object(MembershipChanger, "add_replacement", side_effect=TimedOutError):
            year.boot(m2)
            request = rpc.MemberListRequest()
            assert year.wait_until(
                lambda: len(year.call(m1, methods.MEMBER_LIST, request).members) == 1
            )
            actions.move(year, m1)
        year.driver.sleep(3.0)
        year.heal()
        assert year.members == [m1, m2]

    play(script, 2)


def test_machine_that_has_just_moved_returns_without_data_after_a_recovery():
    def script(year, m1, m2, m3):
        # The records follow a move only at the next poll, which the failure prevents.
        with patch.object(LedgerSync, "confirm", AsyncMock(return_value=False)):
            actions.move(year, m3)
            year.driver.sleep(2.0)
            for each in m1, m2, m3:
                year.driver.kill(each)
        shutil.rmtree(m3.data)
        assert recover(year, m1).ok
        year.heal()
        assert year.members == [m1, m2, m3]

    play(script)


def test_two_voters_do_not_move_at_once():
    def script(year, m1, m2, m3):
        assert year.rusd(m1, "leave", f"--dir={m1.directory}").ok
        year.heal()
        follower, leader = sorted(
            (m2, m3), key=lambda x: year.driver.members[x.name].member.consensus.replica.is_leader
        )
        year.is_calm = False
        place = leader.place
        actions.move(year, follower)
        actions.move(year, leader)
        assert leader.place == place
        year.heal()
        actions.move(year, leader)
        assert leader.place != place
        year.heal()

    play(script)


def test_leader_is_removed_beside_a_learner():
    def script(year, *voters):
        actions.join(year, year.sites[3])
        year.heal()
        leader = next(
            x for x in voters if year.driver.members[x.name].member.consensus.replica.is_leader
        )
        changer = year.driver.members[leader.name].member.consensus.membership_changer
        assert remove(year, leader, leader).ok
        assert not changer.is_healthy(read_machine(year.sites[3].pki).own.ID)

    play(script)


def test_reset_is_repeated_after_a_crash_at_each_step():
    def script(year, m1, m2):
        reset = ["reset", f"--dir={m2.directory}", "--yes"]
        assert year.rusd(m2, "leave", f"--dir={m2.directory}").ok
        year.driver.sleep(1.0)
        assert year.write(m1)
        copy = shutil.copytree(m2.directory, year.new_directory())
        for step in count():
            if year.driver.run_command(m2, reset, step).ok:
                break
            if read_machine(m2.pki).is_being_erased:
                shutil.rmtree(m2.data / "member" / "wal", ignore_errors=True)
                for each in m2.data.glob("member/keyspace*/MANIFEST*"):
                    each.unlink()
            assert year.driver.run_command(m2, reset, None).ok
            shutil.copytree(copy, m2.directory, dirs_exist_ok=True)
        assert step > 5

    play(script, 2)


@pytest.mark.soak_except("True")
@pytest.mark.interpreted
@pytest.mark.parametrize("serves_on", [False, True])
def test_stray_recovery_replaces_a_quorum_only_if_that_has_not_served_on(serves_on):
    def script(year, m1, m2, m3):
        year.driver.isolate(m3)
        year.driver.sleep(5.0)
        assert recover(year, m3).ok
        year.driver.sleep(2.0)
        year.driver.kill(m3)
        year.driver.sleep(20.0)
        if serves_on:
            assert year.write(m1)
        year.driver.sleep(20.0)
        year.driver.end_faults()
        year.boot(m3)
        year.driver.sleep(15.0)
        assert quarantines(m1, m2, m3) == ([0, 0, 0] if serves_on else [1, 1, 0])
        assert bool(year.write(m3)) is not serves_on
        assert year.write(m1)

    with (
        patch("rusd.membership.probe.RECOVERY_GRACE_S", 10),
        patch("rusd.membership.prober.RECOVERY_GRACE_S", 10),
    ):
        play(script)
