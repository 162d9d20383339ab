"""Finds a lockout while the member still works: whether it would start with the files that are on
its disk now, and whether it could rejoin after the loss of that disk.

`rusd.maintenance.trust_monitor` does the same for the TLS files, and for new peer connections.
"""

import os
import re
from collections.abc import Iterator
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

from rusd.auth.errors import TokenOptionsError
from rusd.auth.store import ROOT
from rusd.auth.token_provider import parse_auth_token_flag
from rusd.config import Config, ConfigError, load
from rusd.config.go_literals import format_name
from rusd.config.root_password import read_root_password
from rusd.diagnosis.findings import DoctorCheck, Finding
from rusd.diagnosis.problems import Problem
from rusd.maintenance.diagnostics import DiskReadingSource, FindingSource
from rusd.maintenance.job import MemberJob, Parts
from rusd.membership.credentials import admin_hash, hash_password, rejoin_login, salt_of
from rusd.membership.local import read_private_key
from rusd.peers.keys import is_secure
from rusd.peers.protocol import PeerMethod

_TOKEN_KEY_FILE: Final = re.compile(r",(?:pub|priv)-key=([^,]*)")


class LockoutChecks(MemberJob):
    """Runs the checks `restart` and `rejoin`, and serves the LOCKOUT peer RPC."""

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._hash = lru_cache(maxsize=2)(partial(hash_password, own_cost=parts.config.bcrypt_cost))
        self._thread = parts.environment.create_executor(1, "lockout")
        self._usable_settings: list[bytes] = []
        """The contents of the configuration file and the token keys when they last loaded."""
        parts.peers.register_rpc_handler(PeerMethod.LOCKOUT, self._serve_obstacle)
        self._prepared_hash = b""
        self._auth.on_change.append(self._prepare)

    def start(self) -> None:
        self._prepare()

    def _prepare(self) -> None:
        """Hashes the password in advance, which could take longer than a status report waits."""
        if self._auth.enabled and self._prepared_hash != admin_hash(self._auth):
            self._prepared_hash = admin_hash(self._auth)
            self._thread.submit(self._find_rejoin_obstacle)

    def finding_sources(self) -> list[FindingSource]:
        return [
            DiskReadingSource(DoctorCheck.RESTART, self._check_restart),
            DiskReadingSource(DoctorCheck.REJOIN, self._check_rejoin),
        ]

    async def rejoin_obstacle(self) -> str:
        """Returns why this member could not rejoin while keys are required; "" if it could."""
        return await self._loop.run_in_executor(self._thread, self._find_rejoin_obstacle)

    async def _serve_obstacle(self, _member: int, _body: bytes) -> bytes:
        return (await self.rejoin_obstacle()).encode(errors="replace")

    # The methods below read files and hash passwords, so they run on a thread.

    def _check_restart(self) -> Iterator[Finding]:
        try:
            self._load_settings()
            key = read_private_key(self._data_dir)
        except (ConfigError, TokenOptionsError, OSError) as error:
            yield Problem.UNUSABLE_FILES.found(
                f"it would not start with the files that are on its disk now: {error}"
            )
            return
        if key != self._keys.private_key and self._keys.is_required and self._needs_password():
            yield Problem.MEMBER_KEY_CHANGED.found(
                "its key file is missing or changed, so the others would reject it after a restart"
            )

    def _load_settings(self) -> None:
        """Reads the files that a start reads, and raises the start's error."""
        config = self._config
        read_root_password(config.root_password_file, os.environ)
        paths = filter(None, (config.config_file, *_TOKEN_KEY_FILE.findall(config.auth_token)))
        contents = [Path(path).read_bytes() for path in paths]
        if contents == self._usable_settings:
            return
        if config.config_file:
            config = load([f"--config-file={config.config_file}"], {})
            _check_changed_paths(self._config, config)
        parse_auth_token_flag(config.auth_token, config.auth_token_ttl)
        self._usable_settings = contents

    def _check_rejoin(self) -> Iterator[Finding]:
        if obstacle := self._find_rejoin_obstacle():
            when = "" if self._keys.is_required else "once the upgrade is finalized, "
            message = f"{when}it would be unable to rejoin if it lost its disk: {obstacle}"
            yield Problem.CANNOT_REJOIN.found(message)

    def _needs_password(self) -> bool:
        """Returns whether the member has peers that would not admit it by its certificate."""
        members = list(self._membership.members.values())
        urls = [url for member in members for url in member.peerURLs]
        return len(members) > 1 and not (
            is_secure(urls) and self._keys.certificates_identify_members()
        )

    def _find_rejoin_obstacle(self) -> str:
        config = self._config
        if not (config.auto_rejoin and self._auth.enabled and self._needs_password()):
            return ""
        try:
            user, password = rejoin_login(config)
        except (ConfigError, OSError) as error:
            return str(error)
        if not password:
            return "it has no root password" + (
                ", and a client could have a certificate that its peer port accepts"
                if config.peer_trusted_ca_file
                else " and no peer certificate"
            )
        stored = admin_hash(self._auth, user)
        if not stored or self._hash(password, salt_of(stored)) != stored:
            if user == ROOT:
                return "its root password is not the cluster's current one"
            return f"its login as {format_name(user)} is not that of a current administrator"
        path = config.join_credentials_file or config.root_password_file
        if path and Path(path).resolve().is_relative_to(self._data_dir.resolve()):
            return f"{path} is in its data directory, and would be lost too"
        return ""


def _check_changed_paths(running: Config, edited: Config) -> None:
    """Raises an error if an edited configuration file names another data directory, or a file that
    cannot be read.
    """
    if Path(edited.data_dir).resolve() != Path(running.data_dir).resolve():
        raise ConfigError(f"{edited.config_file} now names the data directory {edited.data_dir}")
    for flag in edited.non_default_flags():
        path = getattr(edited, flag.field)
        if flag.name.endswith("-file") and path != getattr(running, flag.field):
            Path(path).open("rb").close()
