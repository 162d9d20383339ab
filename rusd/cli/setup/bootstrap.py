"""`rusd init`, and what it shares with `rusd join`."""

import secrets
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup.machine import Machine, Place, Request, context_name
from rusd.client.contexts import context_names
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member
from rusd.pki import state as pki
from rusd.pki.directory import RECOVERY_KEY_FILE, SharedTrust
from rusd.pki.next_steps import next_steps
from rusd.runtime.files import exists

if TYPE_CHECKING:
    from rusd.cli.setup.restoring import Source

DEFAULT_PORTS: Final = 2379, 2380
_MIN_MEMBER_LIFETIME_S: Final = 5
_YEAR_S: Final = 365 * pki.DAY_S


def init_machine(
    machine: Machine,
    request: Request,
    cert_lifetime_s: int | None = None,
    source: "Source | None" = None,
    client_cas: bytes = b"",
) -> None:
    """Creates a cluster unless the machine has one, and starts its member. It has the data of
    `source`, and also admits the clients of the CAs `client_cas`.
    """
    if cert_lifetime_s is not None and cert_lifetime_s < _MIN_MEMBER_LIFETIME_S:
        raise CommandError(f"--cert-lifetime must be at least {_MIN_MEMBER_LIFETIME_S}s")
    with machine.locked():
        record = machine.record()
        refuse_if_retired(machine, record)
        if machine.is_set_up:
            # Only `init` chooses a cluster token.
            if "initial-cluster-token" not in machine.stored_settings():
                raise CommandError(
                    "this machine has joined a cluster, and nothing was changed. To create another "
                    f"one here, run {machine.suggest('leave')} and {machine.suggest('reset')} first"
                )
            # Safety: the operator would take this cluster's data for that of the backup.
            if source is not None and source.digest != record.restored_from:
                raise CommandError(
                    "this machine already has a cluster, and nothing was changed. To take that "
                    f"back to a backup, run {machine.suggest('recover')}. To start over, run "
                    f"{machine.suggest('reset')} first"
                )
            if client_cas and client_cas not in machine.pki.shared_cas():
                raise CommandError("the cluster exists: use `rusd config set client-ca`")
            if cert_lifetime_s not in (None, machine.pki.load().member_lifetime_s):
                raise CommandError("the cluster exists, and its --cert-lifetime cannot change")
            check_repetition(machine, request)
            restore_context(machine)
            machine.host.echo(f"This machine is already set up, in {machine.config_file}.")
        elif record.restored_from and not record.own.ID:
            # Safety: the stored CAs may be a backup's, whose clients would trust an empty cluster.
            if source is None:
                raise CommandError("`rusd init --from` was interrupted here: repeat that command")
            _create_cluster(machine, request, cert_lifetime_s, source, client_cas)
        # Safety: these CAs belong to a cluster that has run, whose clients would trust a new one.
        elif record.state == MachineRecord.MEMBER or record.others:
            raise CommandError(
                f"{machine.pki.path} has the keys of an existing cluster, and nothing was changed. "
                f"To be its member, run `rusd join`. To start over, run {machine.suggest('reset')}"
            )
        else:
            _create_cluster(machine, request, cert_lifetime_s, source, client_cas)
    start_member(machine)


def _create_cluster(
    machine: Machine,
    request: Request,
    lifetime_s: int | None,
    source: "Source | None",
    client_cas: bytes,
) -> None:
    # Imported here because a Python that only runs the client commands lacks the age library.
    from rusd.pki.recovery_key import (
        RECOVERY_KEY_PURPOSE,
        WHERE_TO_KEEP,
        SecretKey,
        with_recovery_key,
    )

    if request.address is None:
        raise CommandError(
            "--address is required: the IP address or host name at which the other machines reach "
            "this one. To try rusd on one machine, use 127.0.0.1"
        )
    if "read-replica" in request.flags:
        raise CommandError("the first member cannot be a read replica")
    host = machine.host
    settings = {
        "name": host.name(),
        **machine.settings(request.place(Place(request.address, *DEFAULT_PORTS))),
        "initial-cluster-token": f"rusd-{secrets.token_hex(8)}",
        "auto-compaction-retention": "1h",
        **request.flags,
    }
    url = settings["advertise-client-urls"]
    if source is None:
        _check_empty_start(machine, settings)
        state = machine.stored_state()
        own = Member(clientURLs=[url])
        machine.write_record(MachineRecord(state=MachineRecord.JOINING, own=own))
    elif "standby-of" in settings:
        raise CommandError("a standby copies its source: give --from or --standby-of, but not both")
    else:
        # Imported here because it loads much of the server.
        from rusd.cli.setup.restoring import restore_machine

        state = restore_machine(machine, source, settings, request.flags)
        # An interrupted command may have left the files of other CAs, which would stay trusted.
        for path in filter(exists, machine.pki.own_files()):
            host.before_change(path)
            path.unlink()
    has_previous_key = source is not None and state is not None
    key_file = machine.pki.path / RECOVERY_KEY_FILE
    # The operator may have copied the key that an interrupted command has left.
    key = SecretKey.read_all(key_file)[0] if exists(key_file) else SecretKey.generate()
    state = state or pki.create_state(_YEAR_S, host.time())
    if state.recovery_key.recipient != key.public().recipient:
        state = with_recovery_key(state, key)
    state.member_lifetime_s = lifetime_s or state.member_lifetime_s
    shared = SharedTrust(request.hosts, client_cas)
    machine.write_certificates(state, settings["name"], (request.address,), shared)
    state = machine.pki.load()
    own_keys = machine.pki.own_keys()
    (peer_key,) = (x.key for x in state.records if x.file == "peer" and x.key in own_keys)
    state.recovery_key.left_with = peer_key
    host.before_change(key_file)
    machine.pki.save(state)
    key.write(key_file, RECOVERY_KEY_PURPOSE)
    host.echo(f"Created a cluster with mutual TLS and authentication: {settings['name']} at {url}")
    report_files(machine, settings)
    host.echo(f"  recovery key   {key_file}")
    caution = " The previous key opens only the earlier backups." if has_previous_key else ""
    host.echo(
        "Move the recovery key away now. With it, a backup also brings back the certificates. "
        f"{WHERE_TO_KEEP}.{caution}"
    )
    machine.write_context(state, [url])
    machine.write_config(settings)


def _check_empty_start(machine: Machine, settings: Mapping[str, str]) -> None:
    config = machine.check_new(settings)
    # Safety: a reinstalled machine would serve a second, empty cluster beside its own.
    if dialer := machine.host.find_dialer(config.listen_peer_urls):
        raise CommandError(
            f"an existing cluster has a member at {settings['initial-advertise-peer-urls']}, which "
            f"{dialer} keeps dialing, and nothing was changed. To be that member again, run `rusd "
            "invite` on one of the cluster's machines, and `rusd join` here. To create another "
            "cluster, run `rusd ctl member remove` there first"
        )


def refuse_if_retired(machine: Machine, record: MachineRecord) -> None:
    """Fails on a retired machine."""
    if record.state == MachineRecord.RETIRED:
        raise CommandError(
            "this machine is retired: its member was removed from the cluster. Run "
            f"{machine.suggest('reset')}, which erases its data and its keys, and repeat this "
            "command"
        )


def check_repetition(machine: Machine, request: Request) -> None:
    """Fails if a repeated command asks for anything else than the machine has."""
    stored = machine.stored_settings()
    place = Place.of(stored)
    changed = [name for name, value in request.flags.items() if stored.get(name) != value]
    # A machine that has lost its certificate can be given names again.
    known = machine.pki.hosts()
    missing = [each for each in request.hosts if known and each not in known]
    if (wanted := request.place(place)) != place:
        move = machine.suggest(
            "move",
            address=wanted.address,
            client_port=wanted.client_port != place.client_port and str(wanted.client_port),
            peer_port=wanted.peer_port != place.peer_port and str(wanted.peer_port),
        )
        difference = f"another address or port. To change that, run {move}"
    elif changed:
        difference = (
            f"another {changed[0]}. Change a setting that `rusd config show` lists with `rusd "
            f"config set`. For any other, edit {machine.config_file} and restart the member"
        )
    elif missing:
        difference = f"a certificate that lacks {missing[0]}. Add it with `rusd config set hosts`"
    else:
        return
    raise CommandError(
        f"nothing was changed, because this machine is already set up, with {difference}. For a "
        "further member on this machine, choose another directory with --dir"
    )


def restore_context(machine: Machine) -> None:
    """Stores the machine's context, if this user lacks it."""
    state = machine.pki.load()
    if context_name(state) not in context_names():
        urls = machine.stored_settings()["advertise-client-urls"]
        machine.write_context(state, urls.split(",")[:1])


def start_member(machine: Machine) -> None:
    """Starts the member. In the foreground, it prints the next steps itself."""
    if machine.supervisor.start(machine.stored_settings()):
        machine.host.echo(f"\n{next_steps(str(machine.pki.path))}")
    else:
        machine.host.echo("The member is already running; `rusd status` shows its health.")


def report_files(machine: Machine, settings: Mapping[str, str]) -> None:
    """Says where the member's files are."""
    machine.host.echo(f"  configuration  {machine.config_file}")
    machine.host.echo(f"  certificates   {machine.pki.path}")
    machine.host.echo(f"  data           {settings['data-dir']}")
