"""Plays a year from a seed, heals the cluster after each season, and compares it with the model."""

import json
import re
import shlex
import shutil
from collections import Counter
from random import Random
from urllib.parse import urlsplit

from rusd.client import methods
from rusd.config.machine import read_machine
from rusd.pb import rpc_pb2 as rpc
from rusd.pki import state as pki
from rusd.pki.authority import Credential, generate_key
from rusd.pki.directory import PkiDirectory
from tests.sim.violation import ViolationError, require
from tests.year.actions import ACTIONS, SETTINGS
from tests.year.driver import Driver, Site
from tests.year.model import Model

_ALL_KEYS = {"key": b"year/", "range_end": b"year0"}
_CRASH_RATE = 0.25
_UNUSUAL_RATE = 0.15
_SAME_MACHINE_RATE = 0.4
"""Most bugs need several things to happen to one machine."""
_HEALING_ROUNDS = 12
_ROUND_S = 12
"""How long the operator lets the cluster heal by itself before looking for advice."""
_RENEWAL_INTERVAL_S = 61.0
_ACCEPTED_CHECKS = ("backup", "voters")
"""The operator takes no backups, and may choose an even number of voters."""


def _forge_certificates(disk):
    """Signs a certificate of root for each port, with the CAs' keys in a copy of `--pki-dir`."""
    state = PkiDirectory(disk).load()
    now = pki.decode((disk / "root.crt").read_text()).not_valid_before_utc.timestamp()
    for port in ("client", "peer"):
        key = generate_key()
        leaf = pki.sign(state, port, key.public_key(), pki.ROOT_USER, 3000 * pki.DAY_S, now=now)
        Credential(leaf, key).write(disk, f"forged-{port}")


class Year:
    """One run. The functions in `actions.py` use its public attributes and methods."""

    def __init__(self, driver: Driver, seed, counts=None, machines=5, actions=ACTIONS):
        self.driver = driver
        self.rng = Random(seed)
        self.counts = Counter() if counts is None else counts
        self._actions = actions
        homes = (driver.directory / f"m{number + 1}" for number in range(machines))
        self.sites = [Site(home, driver.new_ports()) for home in homes]
        self.site_by_port = {each.place[2]: each for each in self.sites}
        """The machines by the peer ports that they have ever had."""
        self.destinations = {}
        """For each machine, the place in its last `move`."""
        self.has_wrong_clock = False
        self.has_partition = False
        self.is_healing = False
        self.is_calm = True
        """Whether nothing has happened since the cluster was last found healthy."""
        self._errors = []
        """The machines and the messages of the remedies that have failed."""
        self._serial = 0
        self._last_site = None
        self._new_cluster(self.sites[0])

    def _new_cluster(self, founder):
        chosen = [name for name in SETTINGS if self.rng.random() < 0.5]
        self.model = Model(founder.name, {x: self.rng.choice(SETTINGS[x][0]) for x in chosen})
        self.images = {}
        self._disks = {}
        """For each machine, copies of its keys from the times when it was a member."""
        self._retired_disks = []
        self.snapshot = None
        self.members = []
        """The machines that the cluster listed when it last had a quorum."""
        self.voters = []
        self._listed = []

    def play(self, seasons, steps):
        """Plays the year. Raises ViolationError."""
        for _ in range(seasons):
            if not self.model.cluster_id:
                self._found_cluster()
            for _ in range(self.rng.randint(1, 2 * steps - 1)):
                self._play_random_action()
            self.heal()
            self.check()

    def _found_cluster(self):
        """Creates a cluster, and mostly grows it at once, because most faults need three voters."""
        founder = next(each for each in self.sites if each.name == self.model.founder)
        self._play("init", founder)
        if self.rng.random() < 0.7:
            self.heal()
            for site in [each for each in self.sites if each is not founder][:2]:
                self._play("join", site)
            self.heal()
            if self.rng.random() < 0.5 and ACTIONS["disk images"].is_allowed(self, founder):
                self._play("disk images", founder)

    def _play_random_action(self):
        weights = [each.weight for each in self._actions.values()]
        while True:
            (name,) = self.rng.choices(list(self._actions), weights)
            action = self._actions[name]
            is_unusual = self.rng.random() < _UNUSUAL_RATE
            sites = [each for each in self.sites if is_unusual or action.is_usual(self, each)]
            if self._last_site in sites and self.rng.random() < _SAME_MACHINE_RATE:
                sites = [self._last_site]
            if sites and action.is_allowed(self, site := self.rng.choice(sites)):
                self._last_site = site
                return self._play(name, site)

    def _play(self, name, site, *words):
        self.driver.trace(
            "==", "remedy:" if self.is_healing else "action:", name, *words, "on", site
        )
        self.counts[f"{'remedies' if self.is_healing else 'actions'} | {name}"] += 1
        self._actions[name].play(self, site, *words)
        self.is_calm &= name == "a snapshot"
        self.driver.sleep(self.rng.choice((0.0, 0.01, 0.3, 2.0)))
        self.write(self.console())
        for each in self.sites:
            self.read(each)

    # What actions use.

    def rusd(self, site, *words, must_work=False):
        """Runs a command, which may crash, and is then repeated or abandoned. With `must_work`, it
        must not fail on a healthy cluster.
        """
        site.home.mkdir(exist_ok=True)
        shown = " ".join("TOKEN" if each.startswith("rusd1_") else each for each in words)
        while True:
            crashes = not self.is_healing and self.rng.random() < _CRASH_RATE
            step = self.rng.randrange(self.rng.choice((4, 12, 30))) if crashes else None
            self.driver.trace(f"{site}$ rusd {shown}")
            outcome = self.driver.run_command(site, list(words), step)
            ending = f"crashes at step {step}" if outcome.code is None else f"exits {outcome.code}"
            self.driver.trace(f"{site}$ {ending}", outcome.stderr if outcome.code else "")
            self.counts[f"{words[0]} | {'crashed' if outcome.code is None else outcome.ok}"] += 1
            if outcome.code is not None or self.rng.random() < 0.4:
                break
        if outcome.code:
            require(not (must_work and self.is_calm), "on a healthy cluster:", outcome.stderr)
            self._errors.append((site, outcome.stderr))
        return outcome

    def console(self):
        """Returns a machine on which the operator would run a command for the whole cluster."""
        running = [each for each in self.voters or self.sites if self.driver.is_running(each)]
        sound = [each for each in running if each.name not in self.model.degraded]
        return self.rng.choice(sound or running or self.sites)

    def is_voter(self, site):
        return site in self.voters

    def new_directory(self):
        self._serial += 1
        return self.driver.directory / f"files{self._serial}"

    def boot(self, site):
        """Starts a machine's member, as its service manager would."""
        if site.config_file.exists() and not self.driver.is_running(site):
            self.driver.trace("boot", site)
            self.driver.start(site)

    def call(self, site, method, request):
        """Calls a member that must respond."""
        response = self.driver.call(site, method, request)
        require(response is not None, site, "fails", method.path)
        return response

    def write(self, site):
        """Puts a new key. Returns its revision, or 0 if the write was not acknowledged."""
        self._serial += 1
        key = b"year/%d" % self._serial
        if (response := self.driver.call(site, methods.PUT, rpc.PutRequest(key=key))) is None:
            return 0
        self.model.check_cluster_id(site.name, response.header.cluster_id)
        self.model.record_write(key, response.header.revision)
        self.counts["writes"] += 1
        return response.header.revision

    def read(self, site):
        """Checks the keys that a machine serves by itself. Returns the header, or None."""
        request = rpc.RangeRequest(**_ALL_KEYS, serializable=True)
        if (response := self.driver.call(site, methods.RANGE, request)) is None:
            return None
        self.model.check_cluster_id(site.name, response.header.cluster_id)
        found = {each.key: each.mod_revision for each in response.kvs}
        self.model.check_copy(site.name, response.header.revision, found)
        return response.header

    def can_spare(self, site, *, or_is_last=False):
        """Returns whether a machine may lose its files now, without a permanent quorum loss."""
        if self.model.degraded or not self.is_healthy():
            return False
        if self.members == [site]:
            # A machine that has not learnt of its removal would be left without its cluster.
            return or_is_last and all(x is site or not x.directory.exists() for x in self.sites)
        return len(self.voters) >= 3 or site not in self.voters

    def start_over(self, site, remedies):
        """Follows the remedies for the loss of the only copy, which must make `site` new."""
        self.is_healing = True
        for name, *words in (each for each in remedies if each[0] == "reset"):
            self._actions[name].play(self, site, *words)
        self.is_healing = False
        require(not site.config_file.exists(), site, "cannot start over with", remedies)
        self._new_cluster(site)

    def replace_all_machines(self, site):
        """Forgets all that belongs to the machines before `rusd init --from` on `site`."""
        self.members = self.voters = [site]
        self.images = {}
        self.snapshot = None
        self._retired_disks += self._disks.pop(site, ())

    def advice(self, text):
        """Returns the `_known_actions` in the message of a command or of a member that does not
        serve. Such a message has its commands between backticks.
        """
        commands = map(shlex.split, re.findall(r"`rusd ([^`]+)`", text))
        return self._known_actions(commands, has_quarantine=re.search(r"/quarantine-\w+", text))

    def _known_actions(self, commands, has_quarantine):
        """Returns each known command as its key in `ACTIONS`, followed by its arguments."""
        found = [("discarding a quarantine",)] if has_quarantine else []
        for command in commands:
            words = [each for each in command if not each.startswith(("--dir=", "--context="))]
            if name := next((x for x in self._actions if x.split() == words[: len(x.split())]), ""):
                found.append((name, *words[len(name.split()) :]))
        return found

    # Healing.

    def is_healthy(self):
        """Returns whether all listed members have a new write, and all due promotions are done."""
        request = rpc.MemberListRequest(linearizable=True)
        for site in sorted(self.sites, key=lambda each: each not in self.voters):
            if listed := self.driver.call(site, methods.MEMBER_LIST, request):
                break
        else:
            return False
        self._listed = sorted(listed.members, key=lambda each: self._site_of(each).name)
        self.members = [self._site_of(each) for each in self._listed]
        self.voters = [self._site_of(each) for each in self._listed if not each.isLearner]
        count = len(self.members)
        if len(self.voters) < count - 1 + count % 2 or not (revision := self.write(site)):
            return False
        self.driver.sleep(0.05)
        # A rejoin removes its member for a moment, which must not pass for the final list.
        later = self.driver.call(site, methods.MEMBER_LIST, request)
        if later is None or later.members != listed.members:
            return False
        return all(
            (header := self.read(site))
            and header.revision >= revision
            and (header.member_id, [site.peer_url], [site.url]) == (x.ID, x.peerURLs, x.clientURLs)
            for site, x in zip(self.members, self._listed, strict=True)
        )

    def _site_of(self, member):
        return self.site_by_port[urlsplit(member.peerURLs[0]).port]

    def heal(self):
        """Ends the faults, boots every machine, and follows rusd's advice until all is well."""
        self.driver.trace("== healing")
        self.is_healing = True
        self._errors.clear()
        if self.driver.is_simulated:
            self.driver.end_faults()
        self.has_wrong_clock = False
        self.has_partition = False
        founder = next(each for each in self.sites if each.name == self.model.founder)
        if not self.model.cluster_id:
            self._play("init", founder)
        for number in range(_HEALING_ROUNDS):
            for site in self.sites:
                self.boot(site)
            is_healthy = self.wait_until(self.is_healthy)
            problems = self._problems(is_healthy=is_healthy)
            if is_healthy and not problems:
                break
            self._follow_advice(problems)
            # A member checks its certificates only once a minute.
            self.driver.sleep(2.0 * (1 + number))
        else:
            raise ViolationError(f"the cluster does not heal: {problems or self._listed}")
        self.model.degraded.clear()
        self.is_healing = False
        self.is_calm = True

    def wait_until(self, condition):
        pause_s = 0.25
        waited_s = 0.0
        while not (is_true := condition()) and waited_s < _ROUND_S:
            self.driver.sleep(pause_s)
            waited_s += pause_s
            pause_s = min(2 * pause_s, 2.0)
        return is_true

    def _problems(self, *, is_healthy):
        """Returns what failed remedies, members that do not serve, and `rusd doctor` say, each with
        the machine that it is about and its remedies.
        """
        problems = [] if is_healthy else [
            (each, self.driver.complaint(each))
            for each in self.members or self.sites
            if each.config_file.exists() and self.read(each) is None
        ]  # fmt: skip
        console = self.console()
        errors = self._errors
        self._errors = []
        outcome = self.rusd(console, "doctor", "-w", "json")
        self._errors = []
        findings = json.loads(outcome.stdout)["findings"] if outcome.stdout else []
        if not outcome.stdout:
            problems.append((console, outcome.stderr))
        by_name = {y: self._site_of(x) for x in self._listed for y in (x.name, f"{x.ID:x}") if y}
        # The others have the data, so the advice for the loss of all data does not apply.
        errors, problems = (
            [(x, text, self.advice(text.partition("If all data is lost")[0])) for x, text in each]
            for each in (errors, problems)
        )
        problems += [
            (
                by_name.get(each["member"], console),
                f"{each['message']}. {each['remedy']}",
                self._known_actions(each["commands"], each["id"] == "quarantined-data"),
            )
            for each in findings
            if each["check"] not in _ACCEPTED_CHECKS
        ]
        for site, text, _ in problems:
            self.driver.trace("problem of", site, text)
        return errors + problems if problems else []

    def _follow_advice(self, problems):
        """Runs the remedies for the whole cluster, up to the first one for a single machine."""
        done = set()
        for site, _, remedies in problems:
            for remedy in remedies:
                name, *words = remedy
                if name == "ctl member remove":
                    # Removing a member would cure anything, so it counts only for a lost machine.
                    words = [f"{each.ID:x}" for each in self._listed if self._site_of(each) is site]
                    if site.config_file.exists() or not words:
                        continue
                if name.startswith(("cert", "config")):
                    if remedy not in done:
                        done.add(remedy)
                        self._play(name, self.console(), *words)
                # `join` gets its own token, and `init` is only for starting over.
                elif name not in ("init", "invite"):
                    self._play(name, site, *words)
                    return

    # The comparison with the model.

    def check(self):
        model = self.model
        for site in self.sites:
            is_member = site in self.members
            model.is_member[site.name].settle(is_member, f"{site} is a member")
            model.change_membership(site.name, is_member=is_member, is_certain=True)
            if not is_member:
                self._check_retirement(site)
        for site in self.voters:
            for name, (values, observe) in SETTINGS.items():
                value = observe(self, site)
                model.settings[name].settle(value if value in values else None, f"{site}'s {name}")
        request = rpc.RangeRequest(**_ALL_KEYS, serializable=True, count_only=True)
        for site in self.members:
            for each in model.credentials:
                works = self.driver.call(site, methods.RANGE, request, each.files) is not None
                each.works.settle(works, f"{each.directory.name} of {each.user} works at {site}")
        self._check_retired_disks()
        model.is_rotating = False
        self.counts["seasons"] += 1

    def _check_retired_disks(self):
        """Requires that nothing on a former machine's disk opens a member, and that each member's
        own keys open all.
        """
        for site in self.sites:
            if site in self.members:
                disk = shutil.copytree(site.pki, self.new_directory())
                _forge_certificates(disk)
                self._disks.setdefault(site, []).append(disk)
            else:
                self._retired_disks += self._disks.pop(site, ())
        request = rpc.RangeRequest(**_ALL_KEYS, serializable=True, count_only=True)

        def opens(site, disk, stem):
            files = site.pki / "client-ca.crt", disk / f"{stem}.crt", disk / f"{stem}.key"
            files = tuple(map(str, files))
            return self.driver.call(site, methods.RANGE, request, files) is not None

        for site in self.voters:
            for other in self.members:
                # A certificate that was renewed on a wrong clock is replaced at the next check.
                if not opens(site, other.pki, "root") and self.driver.is_simulated:
                    self.driver.sleep(_RENEWAL_INTERVAL_S)
                require(opens(site, other.pki, "root"), site, "rejects the commands of", other)
            for disk in self._retired_disks:
                self.counts["retired disks"] += 1
                for stem in ("root", "server", "forged-client"):
                    require(not opens(site, disk, stem), site, "admits the retired", disk / stem)
        for site in self.members if self.driver.is_simulated else ():
            for path in (
                x / y for x in self._retired_disks for y in ("peer.crt", "forged-peer.crt")
            ):
                require(not self.driver.admits_peer(site, path), site, "admits the retired", path)

    def _check_retirement(self, site):
        """Requires that a former member that can reach a member stops, or asks for its reset."""
        if self.wait_until(lambda: not self.driver.is_running(site)):
            return
        complaint = self.driver.complaint(site)
        known = {url for each in read_machine(site.pki).others for url in each.peerURLs}
        ca = (site.pki / "peer-ca.crt").read_bytes()
        can_reach = any(
            each.peer_url in known
            and (each.pki / "peer-ca.crt").read_bytes() == ca
            # A machine does not believe one whose keys were recorded after it had left.
            and (
                not self.driver.is_simulated or self.driver.admits_peer(site, each.pki / "peer.crt")
            )
            for each in self.members
        )
        asks = ("reset",) in self.advice(complaint)
        require(asks or not can_reach, site, "is no member, but runs:", complaint)
        self.is_healing = True
        self._play("reset", site, "--erase-data")
        self.is_healing = False
