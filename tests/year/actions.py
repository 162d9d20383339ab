"""The operator's commands and the faults. Each is a function and a row of `ACTIONS`.

A command's function runs it on a machine, and tells the model what it has or may have changed. If
it is run as a remedy, it also gets the arguments that were printed.
"""

import os
import shutil
from collections.abc import Callable
from typing import NamedTuple

from rusd.client import methods
from rusd.pb import rpc_pb2 as rpc
from tests.sim.violation import require
from tests.support.files import copy_consistently
from tests.year import recoveries
from tests.year.model import Credential

_USERS = ("alice", "bob")
_DERIVED_FILES = (
    *("client-ca.crt", "client.crl", "server.crt", "server.key", "root.crt", "root.key"),
    *("peer-ca.crt", "peer.crl", "peer.crt", "peer.key"),
)
_CLOCK_ERRORS_S = (-3 * 86400, -1800, 1800, 3 * 3600, 30 * 86400)


def _quota(year, site):
    return year.call(site, methods.STATUS, rpc.StatusRequest()).dbSizeQuota


def _max_request_bytes(year, site):
    """Finds the limit from the requests that the member accepts. They delete no key."""
    for limit in (20_000, 40_000):
        request = rpc.DeleteRangeRequest(key=bytes(limit + 10_000))
        if year.driver.call(site, methods.DELETE_RANGE, request) is None:
            return limit
    return None


SETTINGS = {
    "quota-backend-bytes": ((3 << 30, 5 << 30), _quota),
    "max-request-bytes": ((20_000, 40_000), _max_request_bytes),
}
"""For each setting, the values to choose from, and how a client sees which one a voter uses."""


def _place_flags(place):
    return [
        f"--{x}={y}" for x, y in zip(("address", "client-port", "peer-port"), place, strict=True)
    ]


def setup_flags(site):
    return [f"--dir={site.directory}", f"--name={site.name}", *_place_flags(site.place)]


# Commands.


def init(year, site, *_):
    flags = [f"--{name}={value}" for name, value in year.model.init_settings.items()]
    year.rusd(site, "init", *setup_flags(site), *flags, must_work=not year.model.cluster_id)
    recoveries.take_recovery_key(year, site)


def invite(year, site, *_):
    outcome = year.rusd(site, "invite", must_work=year.is_voter(site))
    if outcome.ok:
        year.model.tokens[outcome.stdout.strip()] = None
    return outcome.stdout.strip() if outcome.ok else None


def join(year, site, *_, replaces=None):
    model = year.model
    is_fresh = year.is_healing or len(model.tokens) < 2 or year.rng.random() < 0.8
    token = invite(year, year.console()) if is_fresh else year.rng.choice(list(model.tokens))
    if token is None:
        return
    flags = [f"--replace={replaces}", "--yes"] if replaces else []
    is_plain = is_fresh and not replaces and not site.directory.exists()
    outcome = year.rusd(site, "join", token, *setup_flags(site), *flags, must_work=is_plain)
    is_confirmed = outcome.ok and "it is unconfirmed" not in outcome.stdout
    if model.tokens[token] not in (None, site):
        # On a machine that is listed already, the command needs no token to succeed.
        is_admitted = is_confirmed and model.is_member[site.name].is_surely(False)
        require(not is_admitted, site, "has joined with the token of", model.tokens[token])
        return
    if outcome.ok and model.is_member[site.name].is_surely(False):
        model.tokens[token] = site
    was_out = model.is_member[site.name].is_surely(False)
    model.change_membership(site.name, is_member=True, is_certain=is_confirmed)
    if replaces:
        model.change_membership(replaces.name, is_member=False, is_certain=outcome.ok and was_out)


def join_and_replace(year, site):
    others = [each for each in year.members if each is not site] or [site]
    lost = [each for each in others if not year.driver.is_running(each)]
    join(year, site, replaces=year.rng.choice(lost or others))


def remove_member(year, site, *words):
    outcome = year.rusd(year.console(), "ctl", "member", "remove", *(words or [site.name]))
    year.model.change_membership(site.name, is_member=False, is_certain=outcome.ok)


def leave(year, site, *_):
    was_set_up = site.config_file.exists()
    can_go = site in year.members and len(year.voters) >= 3
    outcome = year.rusd(site, "leave", f"--dir={site.directory}", must_work=can_go)
    year.model.change_membership(site.name, is_member=False, is_certain=outcome.ok and was_set_up)


def reset(year, site, *words):
    model = year.model
    is_needed = model.is_member[site.name].is_surely(True) and site.name not in model.degraded
    had_data = (site.data / "member").exists()
    if "--erase-data" in words and is_needed and had_data:
        return  # The operator accepts the loss only of what the cluster no longer needs.
    outcome = year.rusd(site, "reset", f"--dir={site.directory}", *dict.fromkeys(("--yes", *words)))
    if is_needed and had_data and model.cluster_id:
        require((site.data / "member").exists(), "reset has erased the member", site)
    if outcome.ok:
        keys = *site.pki.glob("*.key*"), *site.pki.glob("authority.*")
        left = [each for each in (site.config_file, *keys, site.data / "member") if each.exists()]
        require(not left, "reset has left", *left)
    elif outcome.code and "--erase-data" in outcome.stderr and year.is_healing and not words:
        reset(year, site, "--erase-data")


def erase(year, site):
    is_last = year.members == [site]
    year.model.degraded.add(site.name)
    reset(year, site, "--erase-data")
    if is_last:
        year.start_over(site, [("reset", "--erase-data")])


def move(year, site, *words):
    place = (f"127.0.0.{year.rng.randint(1, 9)}", *year.driver.new_ports())
    if words or year.is_healing:
        place = year.destinations.get(site, site.place)
    year.destinations[site] = place
    year.site_by_port[place[2]] = site
    flags = f"--dir={site.directory}", *_place_flags(place)
    outcome = year.rusd(site, "move", *flags, must_work=site in year.members)
    require(not outcome.ok or site.place == place, site, "has not moved to", place)


def update_member(year, _site, *words):
    year.rusd(year.console(), "ctl", "member", "update", *words)


def discard_quarantine(_year, site):
    for each in site.data.glob("quarantine-*"):
        shutil.rmtree(each)


def set_setting(year, site, *words):
    name = year.rng.choice(list(SETTINGS))
    name, value = words or (name, str(year.rng.choice(SETTINGS[name][0])))
    outcome = year.rusd(site, "config", "set", name, value, must_work=year.is_voter(site))
    if value.isdigit():
        year.model.settings[name].change(int(value), is_certain=outcome.ok)


def unset_setting(year, site, *words):
    name = words[0] if words else year.rng.choice(list(SETTINGS))
    outcome = year.rusd(site, "config", "unset", name)
    year.model.settings[name].change(None, is_certain=outcome.ok)


def issue(year, site, *words):
    user = words[0] if words else year.rng.choice(_USERS)
    new = Credential(user, year.new_directory())
    flags = "--prefix=year/", f"--out={new.directory}"
    outcome = year.rusd(site, "cert", "issue", user, *flags, must_work=year.is_voter(site))
    for each in year.model.credentials:
        each.is_superseded |= each.user == user
    if outcome.ok:
        year.model.credentials.append(new)


def revoke(year, site, *words):
    wanted = words[0] if words else year.rng.choice(_USERS)
    outcome = year.rusd(site, "cert", "revoke", wanted)
    for each in year.model.credentials:
        if each.user == wanted:
            each.works.change(False, is_certain=outcome.ok)


def delete_user(year, site, *_):
    user = year.rng.choice(_USERS)
    outcome = year.rusd(site, "ctl", "user", "delete", user, "--command-timeout=5s")
    for each in year.model.credentials:
        if each.user == user:
            each.works.change(False, is_certain=outcome.ok)


def rotate(year, site, *_):
    outcome = year.rusd(site, "cert", "rotate-ca", "--wait=1s")
    year.model.record_rotation(is_complete=outcome.ok)


def write(year, site):
    year.write(site)


def restart(year, site):
    year.driver.kill(site)
    year.boot(site)


# Faults.


def kill(year, site):
    year.driver.kill(site)


def fail_power(year, _site):
    for each in year.sites:
        restart(year, each)


def _damage(year, site, path, image=None):
    """Replaces a directory of a machine with an old image, or with nothing."""
    year.driver.kill(site)
    year.model.degraded.add(site.name)
    shutil.rmtree(path, ignore_errors=True)
    if image is not None and image.exists():
        shutil.copytree(image, path)
    # The others notice the failure. Until then, they would accept the removal of a second member.
    year.driver.sleep(1.0)
    if year.rng.random() < 0.7:
        year.boot(site)


def lose_data(year, site):
    is_last = year.members == [site]
    _damage(year, site, site.data)
    if is_last:
        year.boot(site)
        year.driver.sleep(8.0)
        require(year.read(site) is None, site, "was the only member, and serves without its data")
        year.start_over(site, year.advice(year.driver.complaint(site)))


def lose_machine(year, site):
    _damage(year, site, site.home)


def lose_pki(year, site):
    if name := year.rng.choice(("", "", "authority.json", "machine.json")):
        year.driver.kill(site)
        _spoil(year, site.pki / name)
    _damage(year, site, site.pki / "nothing" if name else site.pki)


def spoil_derived_file(year, site):
    year.driver.kill(site)
    _spoil(year, site.pki / year.rng.choice(_DERIVED_FILES))
    year.boot(site)


def _spoil(year, path):
    is_cut = year.rng.random() < 0.5
    year.driver.trace("cut" if is_cut else "delete", path)
    if is_cut and path.exists():
        os.truncate(path, path.stat().st_size // 2)
    else:
        path.unlink(missing_ok=True)


def take_images(year, _site):
    for site in year.members:
        year.images[site] = year.new_directory()
        copy_consistently(site.home, year.images[site])


def restore_data_image(year, site):
    _damage(year, site, site.data, year.images[site] / site.data.relative_to(site.home))


def restore_machine_image(year, site):
    _damage(year, site, site.home, year.images[site])


def isolate(year, site):
    year.has_partition = True
    year.driver.isolate(site)


def set_wrong_clock(year, site):
    year.has_wrong_clock = True
    year.driver.set_clock_error(site, year.rng.choice(_CLOCK_ERRORS_S))


# Where an action usually happens, and where it may happen at all.


def _anywhere(_year, _site):
    return True


def _member(year, site):
    return not year.model.is_member[site.name].is_surely(False)


def _outsider(year, site):
    return not year.model.is_member[site.name].is_surely(True) or not site.config_file.exists()


def _former_member(year, site):
    return site.directory.exists() and not year.model.is_member[site.name].is_surely(True)


def _right_clocks(year, _site):
    """A client's certificate is dated by a single clock."""
    return not year.has_wrong_clock


def _no_second_cluster(year, site):
    """On a new machine, `init` rightly creates another cluster, unless a member is dialing it."""
    is_founder = site.name == year.model.founder and not year.model.cluster_id
    if year.has_wrong_clock or is_founder or site.config_file.exists():
        return not year.has_wrong_clock
    listed = year.driver.call(year.console(), methods.MEMBER_LIST, rpc.MemberListRequest())
    is_dialed = listed and any(site.peer_url in each.peerURLs for each in listed.members)
    return is_dialed and not year.has_partition


def _spare(year, site):
    return site.config_file.exists() and year.can_spare(site)


def _spare_or_last(year, site):
    return site.config_file.exists() and year.can_spare(site, or_is_last=True)


def _has_image(year, site):
    return site in year.images and year.can_spare(site)


def _has_data_image(year, site):
    return site.config_file.exists() and _has_image(year, site)


def _one_of_several(year, site):
    """The image of a sole voter would serve by itself, and could not know that it is old."""
    return site.config_file.exists() and len(year.voters) >= 3 and year.can_spare(site)


def _simulated(year, _site):
    return year.driver.is_simulated


class Action(NamedTuple):
    """A command or a fault."""

    play: Callable
    weight: int
    is_usual: Callable = _member
    """Whether a machine is a sensible place for it. It sometimes happens on the others too."""
    is_allowed: Callable = _anywhere
    """Whether it may happen on a machine now. The cluster must be able to survive it."""


ACTIONS = {
    "init": Action(init, 2, is_allowed=_no_second_cluster),
    "invite": Action(invite, 1),
    "join": Action(join, 12, _outsider),
    "join --replace": Action(join_and_replace, 3, _outsider),
    "ctl member remove": Action(remove_member, 3),
    "leave": Action(leave, 4),
    "reset": Action(reset, 5, _former_member),
    "reset --erase-data": Action(erase, 1, is_allowed=_spare_or_last),
    "move": Action(move, 4),
    "ctl member update": Action(update_member, 0),
    "discarding a quarantine": Action(discard_quarantine, 0),
    "config set": Action(set_setting, 4),
    "config unset": Action(unset_setting, 1),
    "cert issue": Action(issue, 3, is_allowed=_right_clocks),
    "cert revoke": Action(revoke, 2),
    "cert rotate-ca": Action(rotate, 3),
    "ctl user delete": Action(delete_user, 1),
    "a snapshot": Action(recoveries.save_snapshot, 8, is_allowed=recoveries.is_calm_member),
    "a lost quorum": Action(recoveries.lose_quorum, 3, is_allowed=recoveries.has_cluster),
    "going back": Action(recoveries.go_back, 2, is_allowed=recoveries.has_cluster),
    "cert recovery-key": Action(recoveries.replace_recovery_key, 1),
    "losing all machines": Action(recoveries.lose_all, 2, is_allowed=recoveries.has_cluster),
    "a write": Action(write, 1),
    "a restart": Action(restart, 2, _anywhere),
    "a kill": Action(kill, 3),
    "a power failure": Action(fail_power, 1),
    "a lost data disk": Action(lose_data, 12, _anywhere, _spare_or_last),
    "a lost machine": Action(lose_machine, 7, is_allowed=_spare),
    "a lost pki directory": Action(lose_pki, 7, is_allowed=_spare),
    "a spoilt derived file": Action(spoil_derived_file, 2),
    "disk images": Action(take_images, 8, is_allowed=_one_of_several),
    "an old data disk": Action(restore_data_image, 24, _anywhere, _has_data_image),
    "an old machine": Action(restore_machine_image, 24, _anywhere, _has_image),
    "a partition": Action(isolate, 2, is_allowed=_simulated),
    "a wrong clock": Action(set_wrong_clock, 2, _anywhere, _simulated),
}
"""A command's key is its words, by which a printed remedy is recognized."""
