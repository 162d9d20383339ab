"""`rusd cert`: issues, lists and revokes certificates, and rotates the CAs."""

import ipaddress
import os
import re
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.serialization import PrivateFormat, pkcs12

from rusd.cli.ctl.base import command, group, reject_arguments
from rusd.cli.ctl.errors import CommandError, CtlRequestError, bad_arguments_error
from rusd.cli.ctl.flags import LIST, REPEATED, SECONDS, TEXT, flag, switch
from rusd.cli.ctl.session import CommandSession
from rusd.cli.setup import methods
from rusd.cli.table import TextTable
from rusd.client import methods as etcd
from rusd.pb import auth_pb2
from rusd.pb import pki_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end
from rusd.pki import state as pki
from rusd.pki.authority import LOCAL_HOSTS, encode_key, write_file
from rusd.pki.directory import CERTIFICATE_FILES, STATE_FILE
from rusd.runtime.files import exists
from rusd.runtime.shell import format_command, quote_word
from rusd.runtime.terminal import escape_unprintable

_VALID_FOR: Final = flag("valid-for", methods.LIFETIME, "365d", "The certificate's lifetime.")
_KUBERNETES_FILES: Final = {
    "caFile": "pki/etcd/ca.crt",
    "certFile": "pki/apiserver-etcd-client.crt",
    "keyFile": "pki/apiserver-etcd-client.key",
}
"""The files below /etc/kubernetes, by their key in kubeadm's `etcd.external`."""
_PASSWORD_BYTES: Final = 12
_PKCS12_ENCRYPTION: Final = (
    PrivateFormat.PKCS12.encryption_builder()
    .key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC)
    .hmac_hash(SHA1())
)
"""macOS's Keychain reports a wrong password for AES and SHA-256 (pyca/cryptography#7293). The
password is random, so the older algorithms do not make it guessable.
"""
_HOST_NAME: Final = re.compile(r"(\*\.)?[\w-]{1,63}(\.[\w-]{1,63})*", re.ASCII)
_POLL_INTERVAL_S: Final = 1.0
_KINDS: Final = {
    pb.Record.USER: "client",
    pb.Record.MACHINE: "commands on {}",
    pb.Record.INVITATION: "token",
    pb.Record.MEMBER: "member {}",
    pb.Record.FOREIGN: "client of the source",
}
_PORTS: Final = {"server": "client port of {}", "peer": "peer port of {}"}


def _one_argument(args: Sequence[str], what: str) -> str:
    if len(args) != 1:
        raise bad_arguments_error(f"give exactly one {what}")
    return args[0]


def _user_argument(args: Sequence[str]) -> str:
    user = _one_argument(args, "user")
    if "/" in user or user == "rusd-ca":
        raise bad_arguments_error(
            "the user's files are named after it, so it cannot contain a slash or be rusd-ca"
        )
    if not 0 < len(user.encode()) <= pki.MAX_NAME_BYTES:
        raise bad_arguments_error(f"a name must have 1 to {pki.MAX_NAME_BYTES} bytes")
    return user


def _check_host(host: str) -> None:
    """Raises CommandError unless a certificate can name `host`."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        if not _HOST_NAME.fullmatch(host):
            raise bad_arguments_error(
                f"--host {quote_word(host)} is neither a host name nor an IP address: give it "
                "without a scheme, a port or brackets, such as m4.example.com or 2001:db8::4"
            ) from None


def _echo(text: str) -> None:
    """Prints a line. If the reader has exited, as in `| head -1`, the command must still finish,
    or it would lose the key of a certificate that the cluster has recorded.
    """
    try:
        click.echo(escape_unprintable(text, keep="\n"))
    except BrokenPipeError:
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), sys.stdout.fileno())


def _format_expiry(record: pb.Record) -> str:
    return f"{datetime.fromtimestamp(record.expires_at, UTC):%Y-%m-%d %H:%M} UTC"


def _prepare_output(directory: Path, *names: str) -> None:
    """Creates the directories of the files `names`, before a certificate is issued. Raises
    CommandError if writing them would destroy anything but earlier results of `rusd cert`.
    """
    if exists(directory / STATE_FILE):
        raise CommandError(f"{directory} is a member's --pki-dir: choose another with --out")
    for path in (directory / name for name in names):
        certificate = path.with_suffix(".crt")
        # Safety: a certificate or a key of another CA could not be issued again.
        if exists(path) and not (
            exists(certificate) and pki.is_from_init(certificate.read_bytes())
        ):
            raise CommandError(
                f"{path} is not from `rusd cert`, and would be overwritten: move it away, or "
                "choose another directory with --out"
            )
        path.parent.mkdir(parents=True, exist_ok=True)


def _write_files(directory: Path, files: Mapping[str, str | bytes], record: pb.Record) -> None:
    for name, content in files.items():
        is_secret = name.endswith((".key", ".p12"))
        data = content.encode() if isinstance(content, str) else content
        write_file(directory / name, data, 0o600 if is_secret else 0o644)
    owner = record.holder or record.user
    _echo(f"Issued a certificate for {owner}, valid until {_format_expiry(record)}:")
    for name in files:
        _echo(f"    {directory / name}")


def _write_browser_files(
    session: CommandSession,
    directory: Path,
    user: str,
    key: ec.EllipticCurvePrivateKey,
    response: pb.IssueResponse,
    password: str,
    *,
    is_new: bool,
) -> None:
    """Writes a PKCS #12 file, and prints the steps to the console. If the user `is_new`, the file's
    `password` is also that of the login.
    """
    leaf, *cross = pki.decode_all(response.certificate)
    bundle = pkcs12.serialize_key_and_certificates(
        user.encode(), key, leaf, cross, _PKCS12_ENCRYPTION.build(password.encode())
    )
    _write_files(directory, {"rusd-ca.crt": response.ca, f"{user}.p12": bundle}, response.record)
    passwd = session.suggest("rusd ctl user passwd", user)
    how = "the same password" if is_new else f"its own password, which `{passwd}` sets"
    _echo(
        "On the computer with the browser:\n"
        f"    1. Import {user}.p12 as your certificate, with the password {password}\n"
        "    2. Import rusd-ca.crt as a trusted authority.\n"
        f"    3. Open {response.endpoints[0]}/console and log in as {user}, with {how}."
    )


def _ensure_user(
    session: CommandSession, user: str, roles: Sequence[str], password: str = ""
) -> bool:
    """Creates a user unless it exists, and grants it `roles`. Returns whether it is new."""
    is_new = user not in session.call(etcd.USER_LIST, rpc.AuthUserListRequest()).users
    if is_new:
        options = auth_pb2.UserAddOptions(no_password=not password)
        request = rpc.AuthUserAddRequest(name=user, password=password, options=options)
        session.call(etcd.USER_ADD, request)
        _echo(f"Created the user {user}.")
    held = session.call(etcd.USER_GET, rpc.AuthUserGetRequest(name=user)).roles
    for role in roles:
        if role not in held:
            session.call(etcd.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user=user, role=role))
            _echo(f"Granted the role {role} to {user}.")
    if not held and not roles:
        _echo(f"{user} has no permissions yet: repeat this command with --prefix or --role.")
    return is_new


def _ensure_prefix_role(session: CommandSession, role: str, prefix: bytes, *, is_new: bool) -> None:
    if is_new:
        session.call(etcd.ROLE_ADD, rpc.AuthRoleAddRequest(name=role))
    permission = auth_pb2.Permission(
        permType=auth_pb2.Permission.READWRITE, key=prefix, range_end=prefix_end(prefix)
    )
    session.call(etcd.ROLE_GRANT, rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission))


@command(
    "issue",
    "USER",
    flag("prefix", REPEATED, "", "Let the user read and write keys with this prefix. Repeatable."),
    flag("role", REPEATED, "", "Grant the user this existing role, such as root. Repeatable."),
    switch("browser", "Write one file for a browser (PKCS #12), and print its password."),
    flag("out", TEXT, ".", "The directory for the files."),
    _VALID_FOR,
)
def issue(
    session: CommandSession,
    args: tuple[str, ...],
    prefix: tuple[str, ...],
    role: tuple[str, ...],
    browser: bool,
    out: str,
    valid_for: int,
) -> None:
    """Issue a certificate with which a client logs in as USER.

    It writes USER.crt, USER.key and rusd-ca.crt, and creates the user if necessary. To renew a
    certificate, repeat the command. The previous one stays valid until it expires or is revoked.
    """
    user = _user_argument(args)
    directory = Path(out)
    _prepare_output(directory, "rusd-ca.crt", f"{user}.crt", f"{user}.key")
    existing = session.call(etcd.ROLE_LIST, rpc.AuthRoleListRequest()).roles
    # The role root can be granted without having been created, so an etcd's data often lacks it.
    if missing := [each for each in role if each not in (*existing, "root")]:
        raise CommandError(f"there is no role {missing[0]}; the roles are {', '.join(existing)}")
    key, response = methods.issue(session, pb.IssueRequest(name=user, lifetime_s=valid_for))
    # Each prefix has a role of its own, so that no existing role gains permissions for other users.
    prefix_roles = {f"readwrite:{each}": each for each in prefix if each}
    for name, each in prefix_roles.items():
        _ensure_prefix_role(session, name, each.encode(), is_new=name not in existing)
    # The console and the JSON gateway ignore the name in a certificate, because a browser also
    # presents it for other sites' requests. A user that is created without a password can never
    # get one, so each gets a random one, which is shown only for a browser.
    login = secrets.token_hex(_PASSWORD_BYTES)
    is_new = _ensure_user(session, user, (*role, *prefix_roles), login)
    if browser:
        _write_browser_files(session, directory, user, key, response, login, is_new=is_new)
        return
    files: dict[str, str | bytes] = {
        "rusd-ca.crt": response.ca,
        f"{user}.crt": response.certificate,
        f"{user}.key": encode_key(key),
    }
    _write_files(directory, files, response.record)
    paths = {x: str(directory / y) for x, y in zip(("cacert", "cert", "key"), files, strict=True)}
    flags = {"endpoints": ",".join(response.endpoints), **paths}
    example = format_command("rusd ctl member list", flags=flags)
    _echo(f"Try it, or give etcdctl the same flags:\n    {example}")
    if is_new:
        _echo(
            "A client of the JSON gateway, such as curl or Patroni, also needs a password:\n"
            f"    {session.suggest('rusd ctl user passwd', user)}"
        )


@command("console", "USER", flag("out", TEXT, ".", "The directory for the files."), _VALID_FOR)
def console(session: CommandSession, args: tuple[str, ...], out: str, valid_for: int) -> None:
    """Let an administrator use the web console.

    It gives USER the root role, and creates that user if necessary. The browser gets a certificate
    with which USER can also invite machines and issue certificates from the page, while it has that
    role. For a user with fewer permissions, run `rusd cert issue --browser`.
    """
    user = _user_argument(args)
    directory = Path(out)
    _prepare_output(directory, "rusd-ca.crt")
    holder = pki.CONSOLE_HOLDER_PREFIX + user
    request = pb.IssueRequest(name=user, holder=holder, lifetime_s=valid_for)
    key, response = methods.issue(session, request)
    password = secrets.token_hex(_PASSWORD_BYTES)
    is_new = _ensure_user(session, user, [pki.ROOT_USER], password)
    _write_browser_files(session, directory, user, key, response, password, is_new=is_new)


@command(
    "kubeadm",
    "",
    flag("out", TEXT, "kubernetes", "The directory that stands for /etc/kubernetes."),
    _VALID_FOR,
)
def kubeadm(session: CommandSession, args: tuple[str, ...], out: str, valid_for: int) -> None:
    """Write kubeadm's certificate files and etcd settings.

    Copy the contents of the directory to /etc/kubernetes on the control plane node, and run
    `kubeadm init --config /etc/kubernetes/kubeadm-rusd.yaml`. The user kube-apiserver gets the root
    role, because an API server also compacts. To renew the certificate, repeat the command.
    """
    reject_arguments(args)
    directory = Path(out)
    _prepare_output(directory, *_KUBERNETES_FILES.values())
    request = pb.IssueRequest(name=pki.KUBERNETES_USER, lifetime_s=valid_for)
    key, response = methods.issue(session, request)
    _ensure_user(session, pki.KUBERNETES_USER, [pki.ROOT_USER])
    contents: tuple[str | bytes, ...] = response.ca, response.certificate, encode_key(key)
    files = dict(zip(_KUBERNETES_FILES.values(), contents, strict=True))
    paths = {field: f"/etc/kubernetes/{name}" for field, name in _KUBERNETES_FILES.items()}
    settings = {"etcd": {"external": {"endpoints": list(response.endpoints), **paths}}}
    config = directory / "kubeadm-rusd.yaml"
    is_kept = exists(config)
    if not is_kept:
        kind = {"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration"}
        files[config.name] = yaml.safe_dump({**kind, **settings}, sort_keys=False)
    _write_files(directory, files, response.record)
    if is_kept:
        _echo(f"{config} was left as it is. The current settings are:")
        _echo(yaml.safe_dump(settings, sort_keys=False).rstrip())
    else:
        _echo(
            f"Copy the contents of {directory} to /etc/kubernetes on the control plane node, and "
            f"run there:\n    kubeadm init --config /etc/kubernetes/{config.name}"
        )


@command(
    "member",
    "NAME",
    flag("host", LIST, "", "A host name or IP address of the member. Repeatable, and required."),
    flag("out", TEXT, ".", "The directory for the files."),
    _VALID_FOR,
)
def member(
    session: CommandSession, args: tuple[str, ...], host: tuple[str, ...], out: str, valid_for: int
) -> None:
    """Issue certificates for a member that runs with flags.

    This is for `member add` and --join; `rusd join` needs none. Such a member gets no CA key, so it
    neither renews its certificates nor learns of revocations and removals, and no rotation can
    finish while it is a member. Its certificates end with its removal.
    """
    name = _one_argument(args, "name")
    if not host:
        raise bad_arguments_error("--host is required")
    for each in host:
        _check_host(each)
    directory = Path(out)
    _prepare_output(directory, *CERTIFICATE_FILES.values())
    hosts = list(dict.fromkeys((*host, *LOCAL_HOSTS)))
    request = pb.IssueRequest(kind=pb.Record.MEMBER, name=name, lifetime_s=valid_for, hosts=hosts)
    key, response = methods.issue(session, request)
    contents: tuple[str | bytes, ...] = (
        *(response.ca, response.certificate, encode_key(key)),
        *(response.peer_ca, response.peer_certificate, encode_key(key)),
    )
    files = dict(zip(CERTIFICATE_FILES.values(), contents, strict=True))
    _write_files(directory, files, response.record)
    flags = {option: str(directory / file) for option, file in CERTIFICATE_FILES.items()}
    _echo(f"Start the member with:\n    {format_command('rusd --client-cert-auth', flags=flags)}")


@command("list", "")
def list_certificates(session: CommandSession, args: tuple[str, ...]) -> None:
    """List the unexpired certificates and tokens."""
    reject_arguments(args)
    response = methods.call(session, methods.LIST, pb.ListRequest())
    unexpired = [each for each in response.records if not pki.has_expired(each, time.time())]
    response.ClearField("records")
    response.records.extend(unexpired)
    table = TextTable(("Serial", "User", "For", "Expires", "Status"))
    for record in sorted(
        response.records, key=lambda each: (each.kind, each.user, each.expires_at)
    ):
        status = (
            "valid, from the previous CA" if record.issuer in response.issuers[:-1] else "valid"
        )
        status = "no member" if record.serial in response.unlisted else status
        status = "used" if record.redeemed_by else "revoked" if record.is_revoked else status
        user = "" if record.kind == pb.Record.INVITATION else record.user
        purpose = _PORTS.get(record.file) or _KINDS.get(record.kind, "")
        if record.kind == pb.Record.USER and record.holder:
            purpose = "{}" if pki.console_user(record) else "exported context {}"
        expiry = "renews itself" if record.file else _format_expiry(record)
        serial = record.serial[: pki.SHORT_SERIAL_DIGITS]
        table.rows.append((serial, user, purpose.format(record.holder), expiry, status))
    session.printer.print_response(response, table.render_boxed)


@command("revoke", "USER|SERIAL")
def revoke(session: CommandSession, args: tuple[str, ...]) -> None:
    """Revoke a user's certificates, or one by its serial.

    Connections that use them are closed. The user and its roles remain. A token is revoked by its
    serial number too.
    """
    wanted = _one_argument(args, "user or serial number")
    listed = methods.call(session, methods.LIST, pb.ListRequest()).records
    # The certificates that members hold for root are revoked only by serial number. Otherwise one
    # command would cut off all of them.
    records = [each for each in listed if pki.belongs_to(each, wanted)]
    if not records and len(wanted) >= pki.SHORT_SERIAL_DIGITS:
        digits = wanted.lower()
        records = [x for x in listed if x.serial.startswith(digits) or x.serial.endswith(digits)]
    if not records:
        raise CommandError(
            f"no client certificate has the user or the serial number {quote_word(wanted)}; "
            "`rusd cert list` shows them"
        )
    request = pb.RevokeRequest(serials=[each.serial for each in records])
    unconfirmed = methods.call(session, methods.REVOKE, request).unconfirmed
    for record in records:
        _echo(f"Revoked {record.serial[: pki.SHORT_SERIAL_DIGITS]} of {record.user}.")
    if unconfirmed:
        raise CommandError(
            f"the revocation is in force, but {' and '.join(unconfirmed)} did not confirm it, and "
            "may still admit the certificate. Start or remove a member that is down, and repeat "
            "this command. A member from `rusd init` or `rusd join` adopts the revocation as soon "
            "as it reaches another; one that runs with flags never does"
        )


@command(
    "rotate-ca",
    "",
    flag("wait", SECONDS, "5s", "How long to wait for the members and clients to move."),
)
def rotate_ca(session: CommandSession, args: tuple[str, ...], wait: float) -> None:
    """Replace the cluster's CAs, while it keeps serving.

    It needs a quorum, and the members' clocks must agree. The members move to the new CAs at once,
    and replace their keys. The previous CAs stay trusted for as long as a member or a client needs
    them, and this command says which do. Repeat it to finish the rotation.
    """
    reject_arguments(args)
    listed = methods.call(session, methods.LIST, pb.ListRequest())
    is_resumed = len(listed.issuers) > 1
    if listed.has_previous_version_ca:
        _echo("A context that version 0.4.0 has exported ends with the old CA: export it again.")
    request = pb.RotateRequest(generation=listed.generation + (not is_resumed))
    _echo("Continuing the rotation." if is_resumed else "Creating new CAs.")
    sys.stdout.flush()
    deadline = time.monotonic() + wait
    obstacles = methods.call(session, methods.ROTATE, request).obstacles
    # This command's own connection depends on the previous CA, so each call needs a new one.
    session.client.close()
    while obstacles:
        time.sleep(_POLL_INTERVAL_S)
        with CommandSession(session.settings) as fresh, suppress(CtlRequestError):
            obstacles = methods.call(fresh, methods.ROTATE, request).obstacles
        if obstacles and time.monotonic() >= deadline:
            raise CommandError(
                "the rotation is unfinished. The new CAs sign, but the previous ones are still "
                "trusted, because:\n"
                + "".join(f"  - {each}\n" for each in obstacles)
                + f"Then repeat `{session.suggest('rusd cert rotate-ca')}`"
            )
    _echo("The rotation is complete: all members use the new CAs, and trust no previous one.")
    _echo("Earlier snapshots would bring back the previous CAs, so take a new one.")


@command("recovery-key", "FILE")
def recovery_key(session: CommandSession, args: tuple[str, ...]) -> None:
    """Replace the recovery key, or create the first one.

    It writes the new key to FILE. From then on, snapshots and the archive have the CAs sealed to
    that key, for `rusd init --from`. Earlier snapshots still need the previous key.
    """
    # Imported here because a Python that only runs the client commands lacks the age library.
    from rusd.pki.recovery_key import RECOVERY_KEY_PURPOSE, WHERE_TO_KEEP, SecretKey

    path = Path(_one_argument(args, "file"))
    # Safety: the earlier snapshots need the key that would be overwritten.
    if exists(path):
        raise CommandError(f"{path} already exists: choose another name")
    methods.call(session, methods.LIST, pb.ListRequest())
    key = SecretKey.generate()
    # The file comes first, so that the cluster never seals to a key that the operator lacks.
    key.write(path, RECOVERY_KEY_PURPOSE)
    try:
        methods.call(session, methods.SET_RECOVERY_KEY, key.public())
    except CtlRequestError as error:
        if error.code in ("PERMISSION_DENIED", "FAILED_PRECONDITION"):
            path.unlink()
            raise
        raise CommandError(
            f"{error}. The key in {path} may be in force: keep it, and repeat this command with "
            "another file"
        ) from None
    _echo(f"The recovery key is now {path}. {WHERE_TO_KEEP}.")
    _echo("Earlier snapshots are not sealed to it, so take a new one.")


cert = group(
    "cert",
    "Issue and revoke certificates, and rotate the CA.",
    issue,
    console,
    kubeadm,
    member,
    list_certificates,
    revoke,
    rotate_ca,
    recovery_key,
)
