"""Runs a year in the simulator: production members, and `rusd` itself on a simulated thread.

The commands are not compiled, so their connections, clocks and supervisor can be patched.
"""

import asyncio
import io
import os
import secrets
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from queue import Empty
from random import Random
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import urlsplit

import click
from cryptography import x509
from greenlet import getcurrent

from rusd.cli.ctl import adapter, doctor
from rusd.cli.ctl.errors import CtlRequestError
from rusd.cli.server import serve
from rusd.cli.setup import cert, machine, recovering
from rusd.cli.setup.host import Host
from rusd.cli.setup.machine import Machine as MachineFiles
from rusd.cli.setup.supervisor import Supervisor
from rusd.client.errors import StatusError
from rusd.extensions.pki.extension import PkiExtension
from rusd.maintenance.diagnostics import run_checks
from rusd.membership.probe import probe
from rusd.pb.membership_pb2 import ProbeRequest
from rusd.peers.handshake import encode_position
from rusd.pki.directory import PkiDirectory
from rusd.pki.state import PkiError
from rusd.pki.token import key_digest
from rusd.tls.key_status import KeyStatus
from rusd.wire.grpc import Status
from tests.sim.archive import START_UNIX_TIME
from tests.sim.machines import Machine
from tests.sim.members import MemberSettings, SimulatedLog, SimulatedMember
from tests.sim.network import SimulatedNetwork
from tests.sim.testbed import ClusterTestbed
from tests.support.extensions import load_config
from tests.support.files import copy_consistently
from tests.year.driver import Outcome, reporting_steps
from tests.year.handshake import certificates, verify
from tests.year.judge import Year

_TIMING = {"heartbeat_interval": 0.3, "election_timeout": 1.5}
"""Idle ticks are most of a run's cost."""
_TRUST_CHECK_INTERVAL_S = {True: 5.0, False: 1.0}
"""How long the result of a handshake between two members is kept, if it succeeds and if not."""
_COMMAND_TIMEOUT_S = 600


class _Crash(BaseException):
    """Unwinds a command. Each further step raises it again, so no cleanup has any effect."""


class _Member(SimulatedMember):
    """The member of a `Site`, which starts from its configuration file.

    The database of a killed process stays open. So each process reaches the data directory through
    a link of its own, which is turned away at its death.
    """

    def __init__(self, driver, site):
        self.site = site
        log = SimulatedLog(partial(driver.check_log_line, self))
        arguments = driver.directory, [], log, MemberSettings(), lambda _: None
        super().__init__(driver.network, site.name, *arguments)

    def _load_config(self):
        config = load_config([f"--config-file={self.site.config_file}"])
        self.url = config.advertise_client_urls[0].text
        self.network.client_ports[config.advertise_client_urls[0].port] = self
        self.peer_url = config.initial_advertise_peer_urls[0].text
        self.site.data.mkdir(0o700, exist_ok=True)
        self.directory.symlink_to(self.site.data)
        return config._replace(data_dir=str(self.directory), bcrypt_cost=4, **_TIMING)

    def key_status(self, cert, port):
        """Returns what the member's port makes of the key in a certificate file."""
        trusted = certificates(self.site.pki / f"{port}-ca.crt")
        (ledger,) = [each.ledger for each in self.extensions if isinstance(each, PkiExtension)]
        # The cluster has no other CAs, so it does not matter which one has verified the file.
        return ledger.status(certificates(cert)[0], trusted[0], port)

    def start(self, restart=None):
        self.url = self.peer_url = ""
        super().start(restart)

    def _inherit_files(self, previous):
        previous.unlink()
        self.site.data.rename(previous)
        copy_consistently(previous, self.site.data)


class _Network(SimulatedNetwork):
    """Connects two peers only if they accept each other's certificates, and know an address."""

    def __init__(self, driver):
        super().__init__(driver.world)
        self._driver = driver
        self._handshakes = {}

    def is_partitioned(self, one, other):
        return not super().can_reach(one, other)

    def can_reach(self, one, other):
        is_trusted, until = self._handshakes.get((one, other), (False, 0.0))
        if self.world.now >= until:
            is_trusted = self._accepts(one, other) and self._accepts(other, one)
            result = is_trusted, self.world.now + _TRUST_CHECK_INTERVAL_S[is_trusted]
            self._handshakes[one, other] = self._handshakes[other, one] = result
        return is_trusted and super().can_reach(one, other)

    def _accepts(self, one, other):
        own, theirs = (self._driver.members[each.name].site.pki for each in (one, other))
        with suppress(ConnectionError):
            trusted = certificates(own / "peer-ca.crt")
            now = self._driver.time_at(one.name)
            return bool(verify(theirs / "peer.crt", theirs / "peer.key", trusted, now))
        return False

    def key_status(self, judge, peer):
        member = self._driver.members[judge.name]
        if member.machine is not judge:
            return KeyStatus.ADMITTED  # A command checks only the signature.
        try:
            return member.key_status(self._driver.members[peer.name].site.pki / "peer.crt", "peer")
        except ConnectionError:
            return KeyStatus.UNRECORDED

    def _handshake(self, one, other):
        if frozenset((one, other)) not in self.connected_pairs:
            one_url, other_url = (
                self._driver.members[x.machine.name].peer_url for x in (one, other)
            )
            if one_url not in other.urls and other_url not in one.urls:
                return False
        return super()._handshake(one, other)

    async def call_as_non_member(self, caller, urls, *arguments, **named):
        listening = {each.peer_url for each in self._driver.members.values() if each.is_running}
        urls = [each for each in urls if each in listening]
        return await super().call_as_non_member(caller, urls, *arguments, **named)


class _Connection:
    """A command's connection to a client port."""

    def __init__(self, host, member, user):
        self._host = host
        self._member = member
        self._user = user

    def call(self, path, message, timeout, metadata=()):
        responses = self._host.process.queue()
        encoded = {name.encode(): value.encode() for name, value in metadata}
        self._member.call(path, message, responses.put, timeout, self._user, encoded)
        try:
            response = responses.get(timeout)
        except Empty:
            raise StatusError("DEADLINE_EXCEEDED", "Deadline Exceeded") from None
        if isinstance(response, Status):
            raise StatusError(response.code.name, response.message)
        return response

    def close(self):
        pass


class _Host(Host):
    """The surroundings of one command, whose process is a simulated machine of its own."""

    def __init__(self, driver, site):
        self._driver = driver
        self._site = site
        self.process = Machine(driver.world, site.name)
        self.sleep = self.process.sleep
        self.monotonic = self.process.clock

    def time(self):
        return self._driver.time_at(self._site.name)

    def name(self):
        return self._site.name

    def confirm(self, _question):
        return None

    def check_ports(self, *_):
        pass

    def _reachable_members(self):
        is_partitioned = partial(self._driver.network.is_partitioned, self.process)
        running = (each for each in self._driver.members.values() if each.is_running)
        return [each for each in running if not is_partitioned(each.machine)]

    def _listener(self, url):
        if found := [each for each in self._reachable_members() if each.url == url]:
            return found[0]
        raise ConnectionError("connection refused")

    def connect(self, options):
        member = self._listener(options.endpoints[0])
        files = options.cacert, options.cert, options.key
        user = self._driver.handshake(member, files, self.time())
        if not member.is_serving:
            raise ConnectionError("the member is not serving")
        return _Connection(self, member, user)

    def accepts_certificate(self, url, *files):
        with suppress(ConnectionError):
            return bool(self._driver.handshake(self._listener(url.text), files, self.time()))
        return False

    def find_cluster(self, token):
        try:
            pki = self._listener(token.url.text).site.pki
            sent = certificates(pki / "server.crt")
            anchors = [each for each in sent if key_digest(each) == token.ca_digest]
            verify(
                pki / "server.crt", pki / "server.key", anchors, self.time(), host=token.url.host
            )
        except ConnectionError as error:
            raise PkiError(f"cannot reach {token.url}: {error}") from None
        return anchors[0], "127.0.0.1"

    def find_dialer(self, peer_urls):
        self.sleep(1.5)
        reachable = {each.machine for each in self._reachable_members()}
        peers = [x for x in self._driver.network.members.values() if x.machine in reachable]
        return "127.0.0.1" if any(peer_urls[0].text in each.urls for each in peers) else ""

    def probe(self, _config, targets, data):
        request = ProbeRequest(position=encode_position(data.position))
        call = partial(self._driver.network.call_as_non_member, self.process)
        results = self.process.queue()

        async def probe_all():
            probes = (probe(call, urls, request, data.cluster_id, data.compare) for urls in targets)
            results.put(await asyncio.gather(*probes))

        self.process.post(self.process.loop.create_task, probe_all())
        return results.get()


class _Supervisor(Supervisor):
    """Starts and stops the simulated member. A stop is a kill, which is the harder case."""

    def __init__(self, driver, site):
        self.is_running = lambda _: driver.is_running(site)
        self._driver = driver
        self._site = site

    def start(self, settings):
        self._driver.on_step()
        was_running = self.is_running(settings)
        if not was_running:
            self._outside_of_command(self._driver.start)
        return not was_running

    def stop(self, _settings):
        self._driver.on_step()
        self._outside_of_command(self._driver.kill)

    def _outside_of_command(self, action):
        self._driver.world.call_later(0.0, action, self._site)
        getcurrent().machine.sleep(0.001)


class _CtlClient:
    """Replaces `CtlClient`. Like that, it tries the endpoints until a call may have had effects."""

    def __init__(self, host, settings, *, retry=True):
        self._host = host
        self.settings = settings
        self._retry = retry

    def for_endpoint(self, endpoint, *, retry=True):
        return _CtlClient(self._host, self.settings._replace(endpoints=(endpoint,)), retry=retry)

    def call(self, method, request, timeout_s=None):
        deadline = self._host.monotonic() + (timeout_s or self.settings.command_timeout)
        while True:
            for endpoint in self.settings.endpoints:
                options = self.settings._replace(endpoints=(endpoint,)).client_options()
                remaining_s = max(0.1, deadline - self._host.monotonic())
                try:
                    connection = self._host.connect(options)
                    body = connection.call(method.path, request.SerializeToString(), remaining_s)
                    return method.response.FromString(body)
                except ConnectionError as error:
                    reason = str(error)
                except StatusError as error:
                    reason = error.details
                    is_unsent = "learner" in reason
                    if not (is_unsent or (error.code == "UNAVAILABLE" and method.repeatable)):
                        raise CtlRequestError(reason, code=error.code) from None
            if not self._retry or self._host.monotonic() >= deadline:
                raise CtlRequestError(reason)
            self._host.sleep(1.0)

    def close(self):
        pass


@contextmanager
def _serial_executor(_threads):
    yield SimpleNamespace(map=map)


class SimulatedYear(ClusterTestbed):
    """A `Driver` in simulated time, and the run of one seed."""

    is_simulated = True

    def __init__(self, seed, on_trace=None, seasons=4, steps=5, **options):
        # A command's output is captured, so the trace must name its stream.
        super().__init__(seed, partial(print, file=sys.stdout) if on_trace is print else on_trace)
        self.network = _Network(self)
        self._length = seasons, steps
        self._options = options
        self._ports = count(2000)
        self._clock_errors_s = defaultdict(float)
        self.on_step = lambda: None

    @property
    def directory(self):
        return self._directory

    def run_scenario(self):
        # The cluster's token decides the members' IDs, and so the course of a run.
        rng = Random(self.seed)
        with (
            patch.object(secrets, "token_bytes", rng.randbytes),
            patch.object(x509, "random_serial_number", lambda: rng.getrandbits(159)),
            patch.object(tempfile, "tempdir", str(self.directory)),
        ):
            year = Year(self, self.seed, self.counts, **self._options)
            self.members.update({each.name: _Member(self, each) for each in year.sites})
            year.play(*self._length)

    def new_ports(self):
        return next(self._ports), next(self._ports)

    def time_at(self, name):
        return START_UNIX_TIME + self.world.now + self._clock_errors_s[name]

    def set_clock_error(self, site, seconds):
        self.trace("the clock of", site, "is off by", seconds)
        member = self.members[site.name]
        self._clock_errors_s[site.name] = member.wall_clock_offset_s = seconds
        if member.is_running:
            member.machine.wall_clock_offset_s = seconds

    def isolate(self, site):
        self.network.partitions |= {
            frozenset((site.name, x)) for x in self.members if x != site.name
        }

    def end_faults(self):
        self.network.partitions.clear()
        for name in [name for name, error in self._clock_errors_s.items() if error]:
            self.set_clock_error(self.members[name].site, 0.0)

    def start(self, site):
        self.members[site.name].start()

    def kill(self, site):
        self.crash(site.name)

    def is_running(self, site):
        return self.members[site.name].is_running

    def complaint(self, site):
        simulated = self.members[site.name]
        if simulated.member is not None:
            findings, _ = run_checks(simulated.member.diagnostics)
            return " ".join(f"{each.message}. {each.remedy}." for each in findings)
        return str(simulated.failure or getattr(simulated.startup_wait, "reason", ""))

    def handshake(self, member, files, client_time):
        """Returns the user as whom a client port accepts `files`. Raises ConnectionError."""
        cacert, *own = files
        pki = member.site.pki
        host = urlsplit(member.url).hostname
        verify(pki / "server.crt", pki / "server.key", certificates(cacert), client_time, host=host)
        trusted = certificates(pki / "client-ca.crt")
        user = verify(*own, trusted, self.time_at(member.name), crl=pki / "client.crl")
        if reason := member.key_status(own[0], "client").value:
            raise ConnectionError(f"tls: {reason}")
        return user

    def admits_peer(self, site, cert):
        return not self.members[site.name].key_status(cert, "peer").value

    def call(self, site, method, request, files=None):
        member = self.members[site.name]
        if not member.is_serving:
            return None
        try:
            user = self.handshake(member, files, self.time_at(site.name)) if files else "root"
        except ConnectionError:
            return None
        responses = []
        member.call(method.path, request.SerializeToString(), responses.append, 2.0, user)
        self.world.run(self.world.now + 2.0, lambda: responses)
        is_ok = responses and isinstance(responses[0], bytes)
        return method.response.FromString(responses[0]) if is_ok else None

    def run_command(self, site, words, crash_step):
        host = _Host(self, site)
        steps = count()
        streams = io.StringIO(), io.StringIO()
        codes = []

        def on_step():
            if getcurrent() is thread and crash_step is not None and next(steps) >= crash_step:
                raise _Crash

        def main():
            try:
                codes.append(serve.main(words, "rusd", standalone_mode=False) or 0)
            except click.ClickException as error:
                streams[1].write(error.format_message())
                codes.append(error.exit_code)
            except _Crash:
                codes.append(None)

        self.on_step = on_step
        thread = host.process.spawn(main)
        with self._surroundings(site, host, streams), reporting_steps(on_step, _Connection):
            try:
                self.world.run(self.world.now + _COMMAND_TIMEOUT_S, lambda: codes)
            finally:
                host.process.kill()
                host.process.close()
        assert codes, f"rusd {words[0]} does not end"
        return Outcome(codes[0], *(each.getvalue() for each in streams))

    @contextmanager
    def _surroundings(self, site, host, streams):
        """Makes this process look to a command as its machine would."""
        pki = PkiDirectory(site.pki, host.time)
        supervisor = _Supervisor(self, site)
        files = replace(
            MachineFiles.locate(site.directory), pki=pki, supervisor=supervisor, host=host
        )
        patches = (
            patch.dict(os.environ, {"HOME": str(site.home)}, clear=True),
            patch.object(sys, "argv", ["rusd"]),
            patch.object(MachineFiles, "locate", lambda _: files),
            # A crashed command would keep its lock, and only one runs at a time.
            patch.object(machine, "fcntl", SimpleNamespace(flock=lambda *_: None, LOCK_EX=0)),
            patch.object(adapter, "CtlClient", partial(_CtlClient, host)),
            patch.object(cert, "time", host),
            patch.object(doctor, "time", host),
            patch.object(
                recovering,
                "REAL_ENVIRONMENT",
                SimpleNamespace(release_time=START_UNIX_TIME - 30 * 86_400),
            ),
            patch.object(doctor, "ThreadPoolExecutor", _serial_executor),
            patch.object(doctor, "health_reason", lambda *_: ""),
            redirect_stdout(streams[0]),
            redirect_stderr(streams[1]),
        )
        with ExitStack() as stack:
            for each in patches:
                stack.enter_context(each)
            yield
