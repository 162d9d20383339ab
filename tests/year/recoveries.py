"""The disasters that end with `rusd recover` or `rusd init --from`. Each lasts until the old
machines have returned.
"""

import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import NamedTuple

from rusd.backup.export_file import export_to_file
from rusd.backup.writer import attach_seal
from rusd.client import methods
from rusd.config.machine import read_machine
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.machine_pb2 import MachineRecord
from tests.sim.violation import require

_MAX_ATTEMPTS = 20


class Snapshot(NamedTuple):
    """A snapshot file, with the writes and the credentials that the model had at that time."""

    path: Path
    writes: dict
    credentials: list


def _choose_member(year, site):
    """Heals the cluster, because the model must know exactly what it has. Returns a member."""
    year.heal()
    year.check()
    return site if site in year.members else year.rng.choice(year.members)


def save_snapshot(year, site):
    directory = year.new_directory()
    directory.mkdir()
    simulated = year.driver.members[site.name]
    sealing = simulated.machine.loop.create_task(simulated.member.consensus.credentials.seal())
    year.wait_until(sealing.done)
    simulated.member.storage.engine.checkpoint(directory / "checkpoint")
    attach_seal(directory / "checkpoint", sealing.result())
    file = directory / "backup.db"
    export_to_file(directory / "checkpoint", file, lambda *_: nullcontext(lambda _: None))
    year.snapshot = Snapshot(file, dict(year.model.writes), list(year.model.credentials))


def run_recover(year, site, *words):
    """Repeats the command after each crash, at which the member may also boot. Returns plans."""
    plans = ""
    for _ in range(_MAX_ATTEMPTS):
        outcome = year.rusd(site, "recover", f"--dir={site.directory}", "--yes", *words)
        plans += outcome.stdout
        if outcome.ok:
            return plans
        require(outcome.code is None or "repeat this" in outcome.stderr, outcome.stderr)
        if year.rng.random() < 0.3:
            year.boot(site)
            year.driver.sleep(year.rng.choice((0.1, 5.0)))
    raise AssertionError("rusd recover does not succeed")


def _bring_back(year, site, others):
    """Lets the recovered machine serve, and then the others return, each at its own time."""
    require(year.wait_until(lambda: year.write(site)), site, "does not serve after its recovery")

    def serves_old_data(each):
        response = year.driver.call(each, methods.RANGE, rpc.RangeRequest(key=b"year/"))
        return response is not None and response.header.revision < year.model.latest_revision

    # Until a running machine hears of the recovery, it accepts writes, whose loss the plan names.
    has_spread = year.wait_until(lambda: not any(map(serves_old_data, others)))
    require(has_spread, "a machine continues to serve beside the recovered one")
    for each in year.rng.sample(others, len(others)):
        year.driver.sleep(year.rng.choice((0.0, 0.0, 3.0, 20.0)))
        year.write(site)
        year.boot(each)
    if year.rng.random() < 0.3:
        year.driver.sleep(year.rng.choice((0.3, 2.0)))
        year.driver.kill(site)
    year.heal()
    require({site, *others} == set(year.members), "not all machines are back:", year.members)


def lose_quorum(year, site):
    """All other machines fail, and some lose their data. The survivor may lag behind them."""
    site = _choose_member(year, site)
    model = year.model
    others = [each for each in year.members if each is not site]
    if not any(each in year.voters for each in others):
        return
    kept = dict(model.writes)
    if len(year.voters) >= 3 and year.rng.random() < 0.5:
        year.driver.kill(site)
        year.driver.sleep(4.0)
        year.write(next(each for each in others if each in year.voters))
    for each in others:
        year.driver.kill(each)
    if year.rng.random() < 0.5:
        year.boot(site)
    rival = year.rng.choice(others) if year.rng.random() < 0.3 else None
    if rival is not None:
        # Another operator recovers another machine at the same time, behind a partition.
        year.driver.isolate(rival)
        run_recover(year, rival)
    for each in others:
        if each is not rival and year.rng.random() < 0.4:
            shutil.rmtree(each.data)
    plans = run_recover(year, site)
    for each in others:
        is_named = any(f"only {name} has" in plans for name in (each, each.peer_url))
        require(is_named, "the plan omits the loss of", each, plans)
    model.record_recovery(kept)
    year.driver.end_faults()
    _bring_back(year, site, others)


def go_back(year, site):
    """The operator goes back to the last snapshot, while any of the members run."""
    site = _choose_member(year, site)
    if year.snapshot is None:
        save_snapshot(year, site)
        year.write(site)
    snapshot = year.snapshot
    year.driver.sleep(4.0)  # The settings stay as the database has them, which lags by 3 s.
    others = [each for each in year.members if each is not site]
    for each in (site, *others):
        if year.rng.random() < 0.4:
            year.driver.kill(each)
            if each is not site and year.rng.random() < 0.3:
                shutil.rmtree(each.data)
    require("LOST: all later changes" in run_recover(year, site, str(snapshot.path)), "no warning")
    model = year.model
    model.record_recovery(snapshot.writes)
    # The users of later certificates may be gone. A revocation must last in any case.
    model.credentials = [
        each
        for each in model.credentials
        if any(each is x for x in snapshot.credentials) or each.works.is_surely(False)
    ]
    _bring_back(year, site, others)


def take_recovery_key(year, site):
    """Moves away the key that a completed `init` has left on its machine."""
    if site.config_file.exists() and (site.pki / "recovery.key").exists():
        _record_key(year, shutil.move(site.pki / "recovery.key", year.new_directory()), True)


def replace_recovery_key(year, site, *_):
    file = year.new_directory()
    outcome = year.rusd(site, "cert", "recovery-key", str(file))
    if file.exists():
        _record_key(year, file, outcome.ok)


def _record_key(year, file, is_certain):
    model = year.model
    if is_certain:
        model.replaced_keys += model.recovery_keys
        model.recovery_keys = []
    model.recovery_keys.append(file)


def _joined(year, files):
    (file := year.new_directory()).write_bytes(b"".join(each.read_bytes() for each in files))
    return file


def init_from_words(site, snapshot, key):
    place = zip(("address", "client-port", "peer-port"), site.place, strict=True)
    flags = {"dir": site.directory, "name": site.name, **dict(place)}
    flags |= {"from": snapshot, "recovery-key-file": key}
    return ["init", *(f"--{name}={value}" for name, value in flags.items())]


def lose_all(year, site):
    """All machines fail, and `site` is installed afresh. Some of the others return later."""
    model = year.model
    save_snapshot(year, _choose_member(year, site))
    snapshot = year.snapshot
    year.write(year.console())
    lost = [each for each in year.members if each is not site]
    for each in year.sites:
        year.driver.kill(each)
        if each not in lost or year.rng.random() < 0.3:
            shutil.rmtree(each.home, ignore_errors=True)
    year.is_calm = False
    if model.replaced_keys:
        words = init_from_words(site, snapshot.path, _joined(year, model.replaced_keys))
        outcome = year.rusd(site, *words)
        require(outcome.code is None or "does not open" in outcome.stderr, "a replaced key works")
    words = init_from_words(site, snapshot.path, _joined(year, model.recovery_keys))
    for _ in range(_MAX_ATTEMPTS):
        outcome = year.rusd(site, *words)
        require(not outcome.code, outcome.stderr)
        if outcome.ok:
            break
    take_recovery_key(year, site)
    model.record_recovery(snapshot.writes)
    model.cluster_id = 0
    model.tokens.clear()
    for each in year.sites:
        model.change_membership(each.name, is_member=each is site, is_certain=True)
    year.replace_all_machines(site)
    require(year.wait_until(lambda: year.write(site)), site, "does not serve after its restore")
    returning = [each for each in lost if each.config_file.exists()]
    for each in returning:
        year.driver.sleep(year.rng.choice((0.0, 0.0, 20.0)))
        year.boot(each)
    year.wait_until(lambda: not any(map(year.driver.is_running, returning)))
    for each in returning:
        require(read_machine(each.pki).state == MachineRecord.RETIRED, each, "is not retired")
        require((each.data / "member").exists(), each, "has lost its data")
    require(year.write(site), "the lost machines have stopped", site)
    year.heal()
    year.check()


def has_cluster(year, _site):
    return year.driver.is_simulated and year.model.cluster_id


def is_calm_member(year, site):
    return year.driver.is_simulated and year.is_calm and site in year.members
