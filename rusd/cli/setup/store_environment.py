"""Passes this shell's settings for the archive's object store to the systemd unit.

A unit inherits no variables, and cannot read home directories (systemd.exec(5)). So they are copied
to an environment file, which systemd reads as root. Only the variables of the store that the
settings name are copied, because root's other credentials are not meant for the member.
"""

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup.member_paths import MemberPath, PathUse, archive_location

_HEADER: Final = """\
# The credentials of the archive's object store, from the shell of `rusd init` or `rusd join`.
# To replace them, export the new ones, and repeat that command. rusd.env overrides this file.
"""
_ASSIGNMENT: Final = re.compile(r'^(\w+)="((?:[^"\\]|\\.)*)"$', re.MULTILINE | re.DOTALL)
_FILE_VARIABLE: Final = re.compile(
    r"\w+_FILE|AWS_CA_BUNDLE|GOOGLE_(APPLICATION_CREDENTIALS|SERVICE_ACCOUNT(_PATH)?)"
)
_AWS_PROFILE_FILES: Final = ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE")


@dataclass(frozen=True, slots=True)
class _Store:
    """The environment variables of one kind of object store."""

    names: str
    """A regular expression for all of them."""
    credentials: str
    """A regular expression for those that are credentials, or lead to them."""
    usual_credentials: str


_STORES: Final = {
    "s3": _Store(
        r"AWS_\w+|SSL_CERT_FILE",
        r"AWS_(SECRET_ACCESS_KEY|(CONFIG|SHARED_CREDENTIALS|WEB_IDENTITY_TOKEN)_FILE)",
        "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    ),
    "gs": _Store(
        r"GOOGLE_\w+",
        r"GOOGLE_(APPLICATION_CREDENTIALS|SERVICE_ACCOUNT\w*)",
        "GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT_KEY",
    ),
    "az": _Store(
        r"AZURE_\w+",
        r"AZURE_\w+_(KEY|TOKEN|SECRET|TOKEN_FILE)",
        "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
    ),
}
"""The object stores by the scheme of their URLs."""


@dataclass(frozen=True, slots=True)
class StoreEnvironment:
    """The variables that the unit's environment file should have."""

    variables: Mapping[str, str]
    notice: str = ""
    """What the operator should know about the credentials."""

    @classmethod
    def plan(cls, settings: Mapping[str, str], own_file: Path, operators_file: Path) -> Self:
        """Combines the shell's variables with those in `own_file`, which an earlier command has
        written. The unit also reads `operators_file`. Raises CommandError and OSError.
        """
        stored = {
            name: re.sub(r"\\(.)", r"\1", text, flags=re.DOTALL)
            for name, text in _ASSIGNMENT.findall(_read(own_file))
        }
        location = archive_location(settings)
        if location is None or (store := _STORES.get(location.scheme)) is None:
            # The member may have the archive from its cluster, and still need what is stored.
            return cls(stored)
        if re.search(rf"^\s*(?:{store.credentials})\s*=", _read(operators_file), re.MULTILINE):
            return cls({})
        variables = {
            name: os.path.abspath(value) if _FILE_VARIABLE.fullmatch(name) else value
            for name, value in sorted(os.environ.items())
            if value and re.fullmatch(store.names, name)
        }
        is_credential = re.compile(store.credentials).fullmatch
        # New credentials replace all old ones, or an old session token would spoil a new key.
        if not any(map(is_credential, variables)):
            variables = stored | variables
        if "AWS_PROFILE" in variables and variables.keys().isdisjoint(_AWS_PROFILE_FILES):
            raise CommandError(
                "AWS_PROFILE: the systemd unit cannot read ~/.aws, because it hides home "
                f"directories. Unset that variable and export {store.usual_credentials}, or name "
                f"files outside your home in {' and '.join(_AWS_PROFILE_FILES)}"
            )
        if not any(map(is_credential, variables)):
            return cls(
                variables,
                "This shell's variables have no credentials for the archive, and the unit cannot "
                "read those in a home directory. Unless this machine has a role, export "
                f"{store.usual_credentials}, and repeat this command.",
            )
        notice = (
            f"The member has the archive's credentials in {own_file}, which only root can read."
        )
        if "AWS_SESSION_TOKEN" in variables:
            notice += " They are temporary, so backups will fail once AWS_SESSION_TOKEN expires."
        return cls(variables, notice)

    def paths(self) -> Iterator[MemberPath]:
        """Yields the files that the variables name."""
        for name, value in self.variables.items():
            if _FILE_VARIABLE.fullmatch(name):
                yield MemberPath(name, Path(value), PathUse.INPUT)

    def encode(self) -> bytes:
        """Returns the content of the file, in the syntax of EnvironmentFile= (systemd.exec(5))."""
        quoted = {name: re.sub(r'["\\`$]', r"\\\g<0>", x) for name, x in self.variables.items()}
        return os.fsencode(_HEADER + "".join(f'{name}="{x}"\n' for name, x in quoted.items()))


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except FileNotFoundError:
        return ""
