"""`rusd config`: changes and shows the settings that belong to the cluster."""

from pathlib import Path
from typing import Final

from rusd.cli.ctl.base import command, group, reject_arguments
from rusd.cli.ctl.errors import CommandError, bad_arguments_error
from rusd.cli.ctl.session import CommandSession
from rusd.client.methods import MethodFactory
from rusd.config.go_literals import format_name
from rusd.pb import settings_pb2 as pb

_method: Final = MethodFactory("rusd.Config")
_SET: Final = _method("Set", pb.ConfigSetRequest, pb.ConfigResponse)
_UNSET: Final = _method("Unset", pb.ConfigUnsetRequest, pb.ConfigResponse)
_SHOW: Final = _method("Show", pb.ConfigShowRequest, pb.ConfigResponse, repeatable=True)
_CLIENT_CA: Final = "client-ca"
_OUTPUT_CAUTIONS: Final = {
    "audit-log": "Only the member that responded has checked that it can write there. "
    "`{doctor}` checks all of them.\n",
    "archive-url": "`{doctor}` checks that the members can write there.\n",
}
_NO_OUTPUT: Final = ("", "none")
_ORIGINS: Final = {
    pb.Setting.MEMBER: "member",
    pb.Setting.FLAGS: "flags",
    pb.Setting.SET: "set",
    pb.Setting.DEFAULT: "default",
}


def _format_value(setting: pb.Setting) -> str:
    if setting.name == _CLIENT_CA and (count := setting.value.count("-----BEGIN")):
        return f"{count} CA certificate{'s' if count > 1 else ''}"
    return format_name(setting.value) or '""'


def _print_change(session: CommandSession, response: pb.ConfigResponse) -> None:
    (setting,) = response.settings
    text = f"{setting.name} is now {_format_value(setting)}.\n"
    if setting.name in _OUTPUT_CAUTIONS and setting.value not in _NO_OUTPUT:
        text += _OUTPUT_CAUTIONS[setting.name].format(doctor=session.suggest("rusd doctor"))
    if setting.origin not in (pb.Setting.SET, pb.Setting.DEFAULT):
        text = f"{setting.name} now follows the members' flags, or their default.\n"
    session.printer.print_response(response, lambda: text)


def _read_ca_certificates(path: str) -> str:
    """Returns only the CA certificates of a file, so that a key in it never leaves this machine."""
    # Imported here because it loads parts of the server, which no other subcommand needs.
    from rusd.maintenance.setting_table import extract_ca_certificates

    try:
        return extract_ca_certificates(Path(path).read_bytes().decode(errors="replace") or "\n")
    except OSError as error:
        raise CommandError(f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise CommandError(f"invalid {_CLIENT_CA} in {path}: {error}") from None


def _check_text(args: tuple[str, ...]) -> None:
    try:
        "".join(args).encode()
    except UnicodeEncodeError:
        raise bad_arguments_error("the arguments must be valid UTF-8") from None


@command("set", "NAME VALUE")
def set_setting(session: CommandSession, args: tuple[str, ...]) -> None:
    """Change a setting on all members, without a restart. It then overrides their flags.

    `rusd config show` lists the names. The value of client-ca is the path of a PEM file.
    """
    if len(args) != 2:
        raise bad_arguments_error("give a name and a value, such as auto-compaction-retention 12h")
    name, value = args
    if name == _CLIENT_CA:
        value = _read_ca_certificates(value)
    _check_text((name, value))
    _print_change(session, session.call(_SET, pb.ConfigSetRequest(name=name, value=value)))


@command("unset", "NAME")
def unset_setting(session: CommandSession, args: tuple[str, ...]) -> None:
    """Return a setting to its default or, unless the cluster is from `rusd init`, to the flags."""
    if len(args) != 1:
        raise bad_arguments_error("give exactly one name, such as auto-compaction-retention")
    _check_text(args)
    _print_change(session, session.call(_UNSET, pb.ConfigUnsetRequest(name=args[0])))


@command("show", "")
def show(session: CommandSession, args: tuple[str, ...]) -> None:
    """Show each setting's value, and where it comes from."""
    reject_arguments(args)
    response = session.call(_SHOW, pb.ConfigShowRequest())
    rows = [("NAME", "ORIGIN", "VALUE")]
    rows += [
        (format_name(each.name), _ORIGINS.get(each.origin, "unknown"), _format_value(each))
        for each in response.settings
    ]
    width = max(len(name) for name, _, _ in rows)
    text = "".join(f"{name:{width}}  {origin:7}  {value}\n" for name, origin, value in rows)
    session.printer.print_response(response, lambda: text)


config = group(
    "config", "Change and show the settings of the whole cluster.", set_setting, unset_setting, show
)
