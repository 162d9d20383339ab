"""Stores contexts, each of which names a cluster's endpoints and credentials.

A context is the file `contexts/NAME.json` in the user's configuration directory. It refers to its
certificates by path, so that a renewed certificate is used at once. The file `current-context`
names the context that commands use when they are given no cluster.

The context that `rusd init` or `rusd join` has stored follows the cluster: its endpoints are the
members that the machine knows.
"""

import json
import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final, NamedTuple

from rusd.client.options import check_scheme
from rusd.runtime.files import atomic_output_file, list_directory
from rusd.tls.pem import find_blocks, read_blocks

_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}"
FILE_FIELDS: Final = {"cacert": "CERTIFICATE", "cert": "CERTIFICATE", "key": "PRIVATE KEY"}
"""The fields of a `Context` that are paths, each with the kind of PEM block that its file has."""


class ContextError(ValueError):
    """A context does not exist, or is invalid. The message says which, and what to do."""


class Context(NamedTuple):
    """A cluster's endpoints and credentials. The fields after `name` are those of `Options`."""

    name: str
    endpoints: tuple[str, ...]
    cacert: str = ""
    cert: str = ""
    key: str = ""
    user: str = ""
    password: str = ""

    def __repr__(self) -> str:
        # The default repr of a NamedTuple would show the password.
        return f"Context(name={self.name!r}, endpoints={self.endpoints}, ...)"

    def settings_beside(self, given: Collection[str]) -> dict[str, Any]:
        """Returns the fields that still apply beside the `given` options. Another user does not get
        this context's password, nor another certificate its key.
        """
        settings = self._asdict()
        del settings["name"]
        if "user" in given or "token" in given:
            del settings["user"], settings["password"]
        if "cert" in given:
            del settings["key"]
        return {name: value for name, value in settings.items() if name not in given}


def config_directory() -> Path:
    """Returns `$XDG_CONFIG_HOME/rusd`, which is `~/.config/rusd` by default."""
    home = os.environ.get("XDG_CONFIG_HOME", "")
    # The XDG Base Directory Specification says to ignore a relative path.
    return Path(home if os.path.isabs(home) else os.path.expanduser("~/.config"), "rusd")


def context_names() -> list[str]:
    """Returns the names of the stored contexts, sorted. Raises OSError."""
    paths = list_directory(config_directory() / "contexts", "*.json")
    return [path.stem for path in paths if re.fullmatch(_NAME, path.stem)]


def context_path(name: str) -> Path:
    """Returns the path of a context's file. Raises ContextError for an invalid name."""
    if not re.fullmatch(_NAME, name):
        raise ContextError(
            f"{name!r} is not a context's name: use up to 63 letters, digits, '.', '_' and '-', "
            "and begin with a letter or a digit"
        )
    return config_directory() / "contexts" / f"{name}.json"


def load_context(name: str) -> Context:
    """Returns a stored context. Raises ContextError and OSError."""
    path = context_path(name)
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        raise _unknown_context_error(name) from None
    context = parse_context(content, str(path))._replace(name=name)
    if (pki_dir := machine_directory(context)) is None:
        return context
    # Imported here because only a machine of a cluster needs it.
    from rusd.config.machine import client_endpoints, read_machine

    return context._replace(
        endpoints=tuple(client_endpoints(read_machine(pki_dir))) or context.endpoints
    )


def machine_directory(context: Context) -> Path | None:
    """Returns the `--pki-dir` of a context that `rusd init` or `rusd join` has stored."""
    key = Path(context.key)
    is_generated = re.fullmatch(r"rusd-[0-9a-f]{8}", context.name) and key.name == "root.key"
    return key.parent if is_generated else None


def is_retired(context: Context) -> bool:
    """Returns whether a context is that of a machine that has left its cluster. Raises OSError."""
    if (pki_dir := machine_directory(context)) is None:
        return False
    # Imported here because only a machine of a cluster needs it.
    from rusd.config.machine import read_machine

    record = read_machine(pki_dir)
    return record.state == record.RETIRED


def parse_context(content: bytes, source: str) -> Context:
    """Returns the context in a result of `format_context`. Raises ContextError, naming `source`."""
    try:
        fields = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise ContextError(f"{source} is not a context: {error}") from None
    endpoints = fields.pop("endpoints", None) if isinstance(fields, dict) else None
    if not (isinstance(endpoints, list) and endpoints and all(map(_is_text, endpoints))):
        raise ContextError(f'{source} is not a context: "endpoints" must be a list of addresses')
    try:
        for endpoint in endpoints:
            check_scheme(endpoint)
    except ValueError as error:
        raise ContextError(f"{source}: {error}") from None
    for field, value in fields.items():
        if field not in Context._fields:
            raise ContextError(f"{source}: a context has no field {field!r}")
        if not _is_text(value):
            raise ContextError(f"{source}: {field!r} must be a string")
    return Context(**{"name": "", **fields, "endpoints": tuple(endpoints)})


def _is_text(value: object) -> bool:
    return isinstance(value, str) and "\0" not in value


def format_context(context: Context) -> str:
    """Returns a context as JSON, without its empty fields."""
    fields = {field: value for field, value in context._asdict().items() if value}
    return json.dumps(fields, indent=2) + "\n"


def save_context(context: Context) -> Path:
    """Stores a context with absolute paths, replacing any of the same name, and returns its file.
    Raises ContextError and OSError.
    """
    path = context_path(context.name)
    cacert, cert, key = (
        each and os.path.abspath(each) for each in (context.cacert, context.cert, context.key)
    )
    write_private_file(path, format_context(context._replace(cacert=cacert, cert=cert, key=key)))
    return path


def current_context_name() -> str:
    """Returns the name that `set_current_context` has stored, or "". Raises OSError."""
    try:
        return os.fsdecode((config_directory() / "current-context").read_bytes()).strip()
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except PermissionError:
        # After `su`, or in a container, HOME may be that of another user.
        if os.access(config_directory(), os.X_OK):
            raise
        return ""


def set_current_context(name: str) -> None:
    """Makes a context the current one, or none with "". Raises ContextError and OSError."""
    path = config_directory() / "current-context"
    if name:
        write_private_file(path, f"{load_context(name).name}\n")
    else:
        path.unlink(missing_ok=True)


def remove_context(name: str) -> None:
    """Deletes a context, and the files that `import_context` has stored for it. Raises ContextError
    and OSError.
    """
    path = context_path(name)
    if name not in context_names():
        raise _unknown_context_error(name)
    if current_context_name() == name:
        set_current_context("")
    for field in FILE_FIELDS:
        _imported_file(name, field).unlink(missing_ok=True)
    path.unlink()


def export_context(context: Context) -> str:
    """Returns a context as JSON, with the contents of its files in place of their paths. Raises
    OSError.
    """
    contents: dict[str, Any] = {
        field: b"".join(read_blocks(path, kind)).decode("latin-1")
        for field, kind in FILE_FIELDS.items()
        if (path := getattr(context, field))
    }
    return format_context(context._replace(**contents))


def import_context(exported: Context) -> None:
    """Stores a parsed result of `export_context`. Raises ContextError and OSError."""
    paths: dict[str, Any] = {}
    for field, kind in FILE_FIELDS.items():
        if text := getattr(exported, field):
            # Safety: a path must not be accepted here. A file from an attacker could name this
            # user's own key, together with the endpoints of another cluster.
            if not (text.isascii() and find_blocks(text.encode(), kind)):
                raise ContextError(f"{field!r} has no {kind.lower()}: use `rusd context export`")
            paths[field] = str(_imported_file(exported.name, field))
    for field, path in paths.items():
        write_private_file(Path(path), getattr(exported, field))
    save_context(exported._replace(**paths))


def is_imported(context: Context) -> bool:
    """Returns whether `import_context` has stored a context, with a CA."""
    return context.cacert == str(_imported_file(context.name, "cacert"))


def _imported_file(name: str, field: str) -> Path:
    return context_path(name).with_suffix(f".{field}.pem")


def _unknown_context_error(name: str) -> ContextError:
    known = ", ".join(context_names()) or "none"
    return ContextError(f'there is no context "{name}"; the contexts are: {known}')


def write_private_file(path: Path, text: str) -> None:
    """Atomically replaces a file with one that only its owner can read. Raises OSError."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomic_output_file(path) as file:
        file.write(text.encode())
