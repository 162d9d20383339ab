"""`rusd join`, which redeems a token in the steps of `rusd.pki.token`."""

import secrets
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from cryptography import x509

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup import bootstrap
from rusd.cli.setup.host import Connection
from rusd.cli.setup.machine import Machine, Place, Request
from rusd.cli.setup.methods import CALL_TIMEOUT_S, JOIN
from rusd.cli.setup.survey import Survey
from rusd.client.errors import StatusError
from rusd.client.options import Options
from rusd.config.machine import MACHINE_FILE
from rusd.pb import pki_pb2 as pb
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member
from rusd.pki import state as pki
from rusd.pki.authority import Credential
from rusd.pki.directory import STANDBY_FILES, STATE_FILE
from rusd.pki.state import PkiError, key_digest
from rusd.pki.token import Token
from rusd.runtime.files import replace_owned_file

_ATTEMPT_BYTES: Final = 16
_JOIN_TIMEOUT_S: Final = 4 * CALL_TIMEOUT_S
"""The member may have to wait for a removal, and then for an addition."""
_NEW_TOKEN: Final = "Run `rusd invite` for a new one"


class _RefusedError(CommandError):
    """The cluster has refused a call, and has changed nothing."""


def join_machine(
    machine: Machine, token: Token, request: Request, replaces: str = "", *, is_sure: bool = False
) -> None:
    """Makes the machine a member of the token's cluster, and starts that member.

    `replaces` names a lost member, and `is_sure` confirms its removal.
    """
    if "standby-of" in request.flags:
        raise CommandError("--standby-of is for `rusd init`; a further machine inherits it")
    with machine.locked():
        record = machine.record()
        bootstrap.refuse_if_retired(machine, record)
        if machine.is_set_up or record.state == MachineRecord.MEMBER:
            _return(machine, record, token, request)
        else:
            _join_first_time(machine, record, token, request, replaces, is_sure=is_sure)
    bootstrap.start_member(machine)


def _join_first_time(
    machine: Machine,
    record: MachineRecord,
    token: Token,
    request: Request,
    replaces: str,
    *,
    is_sure: bool,
) -> None:
    stored = machine.stored_state()
    if stored is not None and not _knows_ca(stored, token):
        raise _other_cluster_error(machine)
    anchor, local_address = _find_cluster(machine, token)
    place = request.place(Place(local_address, *bootstrap.DEFAULT_PORTS))
    settings = {**machine.settings(place), **request.flags}
    config = machine.check_new(settings)
    call = _join_request(machine, record, settings)
    call.replaces = replaces
    call.is_read_replica = config.read_replica
    if not is_sure:
        call.may_remove = 0
    with _connect(machine, token, anchor) as connection:
        is_first = not record.attempt
        record.attempt = call.attempt
        machine.write_record(record)
        try:
            joined = _redeem(connection, token, call)
            while not joined.HasField("state"):
                _confirm_removal(machine, joined)
                call.may_remove = joined.lost.ID
                joined = _redeem(connection, token, call)
        except _RefusedError:
            if is_first and record.state == MachineRecord.NEW:
                (machine.pki.path / MACHINE_FILE).unlink()
            raise
    settings = {"name": joined.name, **_inherit_standby(machine, joined, settings), **settings}
    record.state = MachineRecord.JOINING
    state = _store(machine, record, stored, joined, settings, request.hosts)
    _record_keys(machine, record, token, anchor, call, is_supported=joined.is_admitted)
    if not joined.is_admitted:
        _add_through_previous_version(machine, token, call, joined.lost)
    url = settings["advertise-client-urls"]
    machine.host.echo(f"Joining the cluster at {token.url}: {joined.name} at {url}")
    bootstrap.report_files(machine, settings)
    if joined.lost.name:
        machine.host.echo(f"It replaces {joined.lost.name}.")
    machine.write_context(state, [url])
    machine.write_config(settings)


def _return(machine: Machine, record: MachineRecord, token: Token, request: Request) -> None:
    """Asks the cluster whether a machine that has joined before is its member. If so, it replaces
    the machine's lost or outdated files.
    """
    stored = None
    with suppress(PkiError):
        stored = machine.stored_state()
    if machine.is_set_up:
        bootstrap.check_repetition(machine, request)
        if stored is not None and _is_spent(stored, token):
            survey = Survey.take(machine, machine.stored_settings())
            if survey.members is not None and survey.own is None:
                raise _not_listed_error(machine)
            bootstrap.restore_context(machine)
            machine.host.echo(f"This machine is already set up, in {machine.config_file}.")
            if survey.members is None:
                machine.host.echo("No quorum responds, so it is unconfirmed that it is a member.")
            return
    anchor, local_address = _find_cluster(machine, token)
    if machine.is_set_up:
        settings = machine.stored_settings()
    else:
        place = request.place(Place(local_address, *bootstrap.DEFAULT_PORTS))
        settings = {**machine.settings(place), **request.flags}
    call = _join_request(machine, record, settings)
    call.is_returning = True
    call.cluster_id = record.cluster_id or _cluster_of_data(machine, settings)
    with _connect(machine, token, anchor) as connection:
        joined = _redeem(connection, token, call)
    is_listed = call.peer_url in joined.lost.peerURLs
    is_foreign = stored is not None and (
        not pki.is_same_cluster(stored, joined.state)
        if joined.HasField("state")
        else not _knows_ca(stored, token) and call.cluster_id != joined.header.cluster_id
    )
    if is_foreign:
        raise _other_cluster_error(machine)
    if not is_listed or call.cluster_id not in (0, joined.header.cluster_id):
        raise _not_listed_error(machine, has_keys=stored is not None)
    if not joined.HasField("state"):
        if not machine.supervisor.is_running(settings) or stored is None:
            raise CommandError(
                f"the member {joined.lost.name} at {call.peer_url} is running, so this machine "
                "cannot take its place: stop that member first or, on a copy of its machine, run "
                f"{machine.suggest('reset')}"
            )
        bootstrap.restore_context(machine)
        machine.host.echo(f"This machine has already joined, with {machine.config_file}.")
        return
    machine.supervisor.stop(settings)
    settings = {"name": joined.name, **_inherit_standby(machine, joined, settings), **settings}
    record.own.ID = joined.lost.ID
    state = _store(machine, record, stored, joined, settings, request.hosts)
    _record_keys(machine, record, token, anchor, call, is_supported=joined.is_admitted)
    machine.host.echo(f"This machine is the member {joined.name}. Its keys are up to date again.")
    machine.write_context(state, settings["advertise-client-urls"].split(",")[:1])
    if not machine.is_set_up:
        machine.write_config(settings)


def _inherit_standby(
    machine: Machine, joined: pb.JoinResponse, settings: Mapping[str, str]
) -> dict[str, str]:
    """Stores the inviting member's login for a standby's source, and returns its flags."""
    flags = {}
    for name, value in sorted(joined.standby_flags.items()):
        path = machine.pki.path / name
        if name not in STANDBY_FILES:
            flags[name] = value.decode()
        elif settings.get(name, str(path)) == str(path):
            machine.host.before_change(path)
            replace_owned_file(path, value)
            flags[name] = str(path)
    return flags


def _cluster_of_data(machine: Machine, settings: Mapping[str, str]) -> int:
    # Imported here because it loads RocksDB, which a new machine does not need yet.
    from rusd.membership.local import summarize_stored_data

    return summarize_stored_data(machine.check_settings(settings)).cluster_id


def _store(
    machine: Machine,
    record: MachineRecord,
    stored: pb.State | None,
    joined: pb.JoinResponse,
    settings: Mapping[str, str],
    hosts: Sequence[str],
) -> pb.State:
    """Writes the files of `--pki-dir`. Returns the CAs' state."""
    state = pki.merge(stored or pb.State(), joined.state)
    record.cluster_id = joined.header.cluster_id
    record.own.clientURLs[:] = settings["advertise-client-urls"].split(",")
    record.ClearField("others")
    record.others.extend(joined.members)
    # The list of members is stored first, so that `init` never takes these CAs for its own.
    machine.write_record(record)
    machine.write_certificates(state, settings["name"], (Place.of(settings).address, *hosts))
    return state


def _record_keys(
    machine: Machine,
    record: MachineRecord,
    token: Token,
    anchor: x509.Certificate,
    call: pb.JoinRequest,
    *,
    is_supported: bool,
) -> None:
    """Has the cluster record the machine's keys, and then marks the token as used. Version 0.4.0
    needs no records.
    """
    state = machine.pki.load()
    if is_supported:
        keys = machine.pki.own_keys()
        own = [each for each in state.records if each.key in keys]
        second = pb.JoinRequest(attempt=call.attempt, peer_url=call.peer_url, records=own)
        with _connect(machine, token, anchor) as connection:
            record.own.ID = _redeem(connection, token, second).member_id
        machine.write_record(record)
    used = pb.Record(serial=pki.serial_of(token.certificate), is_revoked=True)
    machine.host.before_change(machine.pki.path / STATE_FILE)
    machine.pki.save(pki.with_records(state, used))


def _confirm_removal(machine: Machine, plan: pb.JoinResponse) -> None:
    """Fails unless the operator wants to remove the member that the machine would replace.

    Without a terminal, the command line is that confirmation, unless other members are down too.
    """
    lost = f"{plan.lost.name} at {plan.lost.peerURLs[0]}"
    others = " and ".join(plan.unreachable)
    caution = f" {others} cannot be reached either." if others else ""
    agrees = machine.host.confirm(f"{lost} cannot be reached.{caution} Remove it for good?")
    if agrees is False:
        raise _RefusedError("nothing was changed")
    if agrees is None and others:
        raise _RefusedError(
            f"{lost} cannot be reached, but neither can {others}, so it may not be the lost one. "
            "Nothing was changed. To remove it for good, add --yes"
        )


def _not_listed_error(machine: Machine, *, has_keys: bool = True) -> CommandError:
    # Without keys, `rusd reset` cannot prove that the cluster has the machine's data.
    reset = machine.suggest("reset" if has_keys else "reset --erase-data")
    return CommandError(
        "this machine has been a member, but the token's cluster does not have that member: it "
        "was removed, or the cluster was restored without it. Nothing was changed. Run "
        f"{reset}, and `rusd join` with an unused token"
    )


def _other_cluster_error(machine: Machine) -> CommandError:
    return CommandError(
        "this machine belongs to another cluster than the token, and nothing was changed. Choose "
        f"another directory with --dir, or run {machine.suggest('reset')}"
    )


def _knows_ca(state: pb.State, token: Token) -> bool:
    """Returns whether a token is from one of these CAs."""
    own = (pki.decode(each.certificate) for each in pki.authorities(state, "client"))
    return token.ca_digest in map(key_digest, own)


def _is_spent(state: pb.State, token: Token) -> bool:
    """Returns whether the machine knows a token as used, as when a script repeats its command."""
    serial = pki.serial_of(token.certificate)
    is_ca_retired = pki.common_name(token.certificate.issuer) not in pki.issuer_names(state)
    is_used = any(each.serial == serial and each.is_revoked for each in state.records)
    return _knows_ca(state, token) and (is_used or is_ca_retired)


def _find_cluster(machine: Machine, token: Token) -> tuple[x509.Certificate, str]:
    certificate = token.certificate
    now = machine.host.time()
    if now >= pki.expiry(certificate):
        expired_at = f"{certificate.not_valid_after_utc:%Y-%m-%d %H:%M:%S} UTC"
        clock = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(now))
        raise CommandError(
            f"the token has expired, at {expired_at}; this machine's clock shows {clock}. "
            f"{_NEW_TOKEN}"
        )
    return machine.host.find_cluster(token)


def _join_request(
    machine: Machine, record: MachineRecord, settings: Mapping[str, str]
) -> pb.JoinRequest:
    return pb.JoinRequest(
        attempt=record.attempt or secrets.token_bytes(_ATTEMPT_BYTES),
        peer_url=Place.of(settings).flags()["initial-advertise-peer-urls"],
        name=settings.get("name", ""),
        host_name=machine.host.name(),
    )


@contextmanager
def _connect(machine: Machine, token: Token, anchor: x509.Certificate) -> Iterator[Connection]:
    """Connects to the inviting member with the token's certificate."""
    with tempfile.TemporaryDirectory() as scratch:
        ca_file = Path(scratch, "ca.crt")
        ca_file.write_text(pki.encode(anchor))
        cert, key = Credential(token.certificate, token.key).write(Path(scratch), "invitation")
        files = str(ca_file), str(cert), str(key)
        try:
            connection = machine.host.connect(_options(token, *files))
        except ConnectionError as error:
            if machine.host.accepts_certificate(token.url, *files):
                raise CommandError(
                    f"{token.url}, the member that issued the token, is not ready. Repeat this "
                    "command once `rusd status` there shows a healthy member"
                ) from None
            raise CommandError(
                "the cluster rejects the token: it has already been used, or was revoked. "
                f"{_NEW_TOKEN}. (The connection failed with: {error})"
            ) from None
    with closing(connection):
        yield connection


def _options(token: Token, cacert: str, cert: str, key: str) -> Options:
    endpoints = (token.url.text,)
    return Options(endpoints, cacert=cacert, cert=cert, key=key, dial_timeout=CALL_TIMEOUT_S)


def _redeem(connection: Connection, token: Token, request: pb.JoinRequest) -> pb.JoinResponse:
    try:
        body = connection.call(JOIN.path, request.SerializeToString(), _JOIN_TIMEOUT_S)
    except StatusError as error:
        reason = error.details.removeprefix("rusd: ")
        if error.code == "FAILED_PRECONDITION" and reason != error.details:
            raise _RefusedError(reason) from None
        raise CommandError(f"{token.url}: {reason}. Then repeat this command") from None
    return pb.JoinResponse.FromString(body)


def _add_through_previous_version(
    machine: Machine, token: Token, request: pb.JoinRequest, lost: Member
) -> None:
    """Changes the members as root, because an inviting member of 0.4.0 only hands over the CAs."""
    # Imported here because they load much of the server.
    from rusd.client.methods import MEMBER_ADD, MEMBER_REMOVE
    from rusd.membership.reconfiguration import ADD_READ_REPLICA_METHOD, JOIN_METADATA_KEY
    from rusd.pb.rpc_pb2 import MemberAddRequest, MemberRemoveRequest

    if request.peer_url in lost.peerURLs:
        return
    # The request of the other method has the same first field, and ignores the second.
    addition = MemberAddRequest(peerURLs=[request.peer_url], isLearner=True).SerializeToString()
    calls = [(ADD_READ_REPLICA_METHOD if request.is_read_replica else MEMBER_ADD.path, addition)]
    if lost.ID:
        calls.insert(0, (MEMBER_REMOVE.path, MemberRemoveRequest(ID=lost.ID).SerializeToString()))
    metadata = ((JOIN_METADATA_KEY.decode(), "true"),)
    options = _options(token, *machine.pki.root_credentials())
    with closing(machine.host.connect(options)) as connection:
        # The cluster counts a member only once it has been connected for 5 s.
        deadline = machine.host.time() + CALL_TIMEOUT_S
        while calls:
            try:
                connection.call(*calls[0], CALL_TIMEOUT_S, metadata)
                del calls[0]
            except StatusError as error:
                if error.code != "UNAVAILABLE" or machine.host.time() > deadline:
                    raise CommandError(
                        f"cannot change the members: {error.details}. Repeat this command"
                    ) from None
                machine.host.sleep(1)
