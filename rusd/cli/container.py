"""The `rusd`, `etcd`, `etcdctl` and `etcdutl` commands of the container image.

They accept what users give to etcd's official image and to Bitnami's
(docs/getting-started/container-image.md):

1. The command may be a program on PATH, such as `etcd`, or only flags.
2. The data directory defaults to the volume that is mounted, and without flags the member listens
   for clients on all addresses.
3. A member that starts as root continues as the owner of the data directory, and so does a command
   that changes its data. A restore stays root to read its input, and gives that user the result.
"""

import os
import shutil
import stat
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

from rusd import cli
from rusd.config import ConfigError, load
from rusd.config.errors import exit_with_config_error
from rusd.config.loader import HELP_FLAGS, parse_command_line
from rusd.runtime.files import exists, list_directory
from rusd.runtime.ownership import RESTORES_FOR_OWNER, owner_of

_ALIASES: Final[Mapping[str, tuple[str, ...]]] = {
    "rusd": (),
    "etcd": (),
    "etcdctl": ("ctl",),
    "etcdutl": ("ctl",),
}
"""The arguments of `rusd` that each name of this program stands for."""
_SHARED_MODE: Final = 0o1777
"""The mode of the image's mount points, which lets any user ID use a new volume."""


class Volumes(NamedTuple):
    """The container's directories for data."""

    mount_points: frozenset[Path]
    """All mount points except the root file system."""
    root: Path = Path("/")

    @classmethod
    def mounted(cls) -> "Volumes":
        """Returns the volumes of this process's container."""
        lines = Path("/proc/self/mountinfo").read_bytes().splitlines()
        return cls(frozenset(Path(os.fsdecode(line.split()[4])) for line in lines) - {Path("/")})

    @property
    def rusd(self) -> Path:
        """The image's own data directory."""
        return self.root / "var/lib/rusd"

    @property
    def bitnami(self) -> Path:
        """The data directory of Bitnami's image."""
        return self.root / "bitnami/etcd/data"

    def containing(self, path: Path) -> Path | None:
        """Returns the mount point of the volume that `path` is in, if any."""
        return next((each for each in (path, *path.parents) if each in self.mount_points), None)

    def default_data_dir(self) -> Path:
        """Returns the well-known directory that has data, or else one that is on a volume.

        Raises ConfigError if several have data, and OSError.
        """
        official = list_directory(self.root, "*.etcd")  # etcd's default, in its image's directory
        known = (self.bitnami, *official, self.rusd, *list_directory(self.rusd, "*.etcd"))
        used = [each for each in known if exists(each / "member")]
        if len(used) > 1:
            raise ConfigError(
                f"found data in {' and '.join(map(str, used))}: choose one with ETCD_DATA_DIR"
            )
        return used[0] if used else next(filter(self.containing, known), self.rusd)


def main() -> NoReturn:
    """Runs the command in `sys.argv`, and exits with its exit code."""
    args = expand_aliases(sys.argv)
    command = args[0] if args and not args[0].startswith("-") else ""
    if command and command not in cli.SUBCOMMANDS and shutil.which(command):
        os.execvp(command, args)
    try:
        data_dir = _data_dir_option(args) if command else _prepare_member(args)
        if data_dir is not None:
            become_owner(data_dir)
    except ConfigError as error:
        exit_with_config_error(error)
    except OSError as error:
        advice = (
            "; run the container as the owner of the volume (--user or runAsUser), which is "
            "900:900 if this image has created it"
        )
        is_denied = isinstance(error, PermissionError)
        exit_with_config_error(ConfigError(f"{error}{advice if is_denied else ''}"))
    RESTORES_FOR_OWNER.set(os.getuid() == 0)
    sys.argv = [shutil.which("rusd") or "rusd", *args]
    cli.main()


def expand_aliases(argv: Sequence[str]) -> list[str]:
    """Returns the arguments for `rusd` that a command line stands for.

    The entry point is `rusd`, so a container's command `etcdctl get a` arrives as `rusd etcdctl get
    a`. Both become `ctl get a`.
    """
    args = [*_ALIASES.get(os.path.basename(argv[0]), ()), *argv[1:]]
    return expand_aliases(args) if args and os.path.basename(args[0]) in _ALIASES else args


def default_variables(
    flags: Mapping[str, str], environ: Mapping[str, str], volumes: Volumes
) -> dict[str, str]:
    """Returns the ETCD_* variables to add for a member with these command-line flags.

    Raises ConfigError or OSError.
    """
    if flags.get("config-file") or environ.get("ETCD_CONFIG_FILE"):
        return {}
    defaults = {}
    if "data-dir" not in flags and not environ.get("ETCD_DATA_DIR"):
        defaults["ETCD_DATA_DIR"] = str(volumes.default_data_dir())
    # A command line that was written for etcd must not expose more than it does there.
    if not flags and not environ.get("ETCD_JOIN"):
        advertised = environ.get("ETCD_ADVERTISE_CLIENT_URLS", "")
        scheme = "https" if "https:" in advertised or environ.get("ETCD_CERT_FILE") else "http"
        defaults["ETCD_LISTEN_CLIENT_URLS"] = f"{scheme}://0.0.0.0:2379"
        defaults["ETCD_ADVERTISE_CLIENT_URLS"] = f"{scheme}://localhost:2379"
    return {name: value for name, value in defaults.items() if not environ.get(name)}


def check_volumes(data_dir: Path, volumes: Volumes) -> None:
    """Raises OSError if `data_dir` is empty, and its volume or Bitnami's has data of etcd."""
    from rusd.storage.format_version import reject_overlooked_etcd_data  # not needed by etcdctl

    for directory in (volumes.containing(data_dir), volumes.bitnami):
        if directory is not None:
            reject_overlooked_etcd_data(data_dir, directory)


def become_owner(data_dir: Path) -> None:
    """Switches from root to the owner of the data, and makes a new volume private.

    The process keeps its supplementary groups, through which Kubernetes grants access to secrets.
    Without the capabilities to switch, it stays root, unless another user's data already exists.
    Raises ConfigError in that case, and OSError.
    """
    user, group = owner_of(data_dir)
    if os.getuid() == 0 and user != 0:
        try:
            os.setgroups([each for each in os.getgroups() if each != 0])
            os.setgid(group)
            os.setuid(user)
        except PermissionError as error:
            if exists(data_dir / "member"):  # its owner could not read the files that root adds
                raise ConfigError(
                    f"cannot switch to the owner of {data_dir} without the capabilities SETUID "
                    f"and SETGID; run the container with --user {user}:{group}, or runAsUser"
                ) from error
        else:
            os.environ["HOME"] = str(Volumes(frozenset()).rusd)
    if exists(data_dir):
        status = data_dir.stat()
        if (status.st_uid, stat.S_IMODE(status.st_mode)) == (os.getuid(), _SHARED_MODE):
            data_dir.chmod(0o700)


def _prepare_member(args: Sequence[str]) -> Path | None:
    """Sets the image's defaults, and returns the data directory, or None if no member will run."""
    flags = parse_command_line(args)
    if flags.keys() & {*HELP_FLAGS, "version"}:
        return None
    volumes = Volumes.mounted()
    os.environ.update(default_variables(flags, os.environ, volumes))
    data_dir = Path(load(args, os.environ).data_dir).absolute()
    # A standby starts empty on purpose, and copies etcd's data through the client API.
    if not flags.get("standby-of") and not os.environ.get("ETCD_STANDBY_OF"):
        check_volumes(data_dir, volumes)
    return data_dir


def _data_dir_option(args: Sequence[str]) -> Path | None:
    """Returns the data directory whose existing data a subcommand changes, if any."""
    if args[0] != "conflict" and not _is_defrag(args):
        return None
    for argument, following in zip(args, (*args[1:], ""), strict=True):
        name, equals, value = argument.partition("=")
        if name == "--data-dir":
            return Path(value if equals else following).absolute()
    from_environment = os.environ.get("ETCD_DATA_DIR") if args[0] == "conflict" else None
    return Path(from_environment).absolute() if from_environment else None


def _is_defrag(args: Sequence[str]) -> bool:
    if args[0] != "ctl":
        return False
    from rusd.cli.ctl import ctl  # not needed by the server

    return any("defrag".startswith(name) for name in ctl.command_first(args[1:])[:1])
