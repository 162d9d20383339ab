"""An operator's steps on a cluster of etcd or rusd, taken with etcd's own tools."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final

from tests.support.certificates import Certificates
from tests.support.members import Cluster, Member, rusd_command, wait_for

_TIMEOUT_S: Final = 60.0
_RETRY_DELAY_S: Final = 0.5
_READY: Final = "ready to serve client requests"


class Outcome(Enum):
    """The result of a procedure."""

    SERVES = auto()
    WAITS = auto()
    """The member does not serve, and logs what the operator must do."""
    EXITS = auto()
    IMPOSSIBLE = auto()


class Runbook:
    """Operates one cluster. The caller closes `cluster`."""

    def __init__(
        self,
        command: Sequence[str],
        tools: Path,
        directory: Path,
        certificates: Certificates | None = None,
    ) -> None:
        """`command` starts a member, and the directory `tools` has etcdctl and etcdutl. With
        `certificates`, the members require mutual TLS.
        """
        self._command = command
        self._tools = tools
        self._directory = directory
        self._member_count = 0
        self.is_rusd = command == rusd_command()
        self.cluster = Cluster(command, directory, 0, certificates=certificates)
        self._environment = {**os.environ, **(certificates.etcdctl_env if certificates else {})}
        self.snapshot = directory / "snapshot.db"

    def create(self, size: int) -> list[Member]:
        """Configures the initial members, and returns them."""
        self.cluster.members += [self._new_member() for _ in range(size)]
        self.cluster.set_initial_cluster()
        return list(self.cluster.members)

    def bootstrap(self, size: int) -> list[Member]:
        """Starts a cluster with the key that `verify` expects, and returns its members."""
        members = self.create(size)
        self.cluster.start()
        self.write()
        return members

    def write(self) -> None:
        """Writes the key that `verify` expects."""
        self.etcdctl("put", "key", "kept")

    def add(self, *flags: str, member: Member | None = None, host: str = "127.0.0.1") -> Member:
        """Runs `member add` with `host` in the URL. Returns the member, ready to be started."""
        member = member or self._new_member()
        url = member.peer_url.replace(member.host, host)
        self.etcdctl(
            "member", "add", member.name, f"--peer-urls={url}", *flags, done="already exists"
        )
        self.cluster.members.append(member)
        self.cluster.set_initial_cluster()
        member.initial_cluster_state = "existing"
        return member

    def remove(self, member: Member) -> None:
        """Runs `member remove`, through another member."""
        self.cluster.members.remove(member)
        self.etcdctl("member", "remove", self.id_of(member), done="member not found")

    def wipe(self, member: Member) -> None:
        """Kills a member, and deletes its data and its log."""
        member.kill()
        shutil.rmtree(member.data_dir)
        member.log_file.unlink()

    def id_of(self, member: Member) -> str:
        """Returns a started member's ID, as etcdctl takes it."""
        return next(f"{row['ID']:x}" for row in self._rows() if row.get("name") == member.name)

    def back_up_and_fail(self, size: int) -> list[Member]:
        """Starts a cluster, saves a snapshot, overwrites the key, and kills the members."""
        members = self.bootstrap(size)
        self.etcdctl("snapshot", "save", str(self.snapshot))
        self.etcdctl("put", "key", "after the snapshot")
        self.cluster.close()
        return members

    def restore(self, member: Member, target: Path, *flags: str, is_native: bool = False) -> None:
        """Restores the snapshot for a member, with rusd if `is_native`, or else with etcdutl."""
        tool = rusd_command() if is_native else (str(self._tools / "etcdutl"),)
        identity = (
            f"--name={member.name}",
            f"--initial-cluster={member.initial_cluster}",
            f"--initial-advertise-peer-urls={member.peer_url}",
        )
        command = [*tool, "snapshot", "restore", str(self.snapshot), f"--data-dir={target}"]
        subprocess.run([*command, *identity, *flags], check=True, timeout=_TIMEOUT_S)

    def outcome_of(self, member: Member, reason: str = "") -> Outcome:
        """Waits until a launched member serves, exits, or logs `reason` for waiting."""

        def outcome() -> Outcome | None:
            log = member.log
            if not member.is_running:
                return Outcome.EXITS
            if _READY in log:
                return Outcome.SERVES
            return Outcome.WAITS if reason and reason in log else None

        wait_for(lambda: outcome() is not None, _TIMEOUT_S, f"the outcome for {member.name}")
        return outcome() or Outcome.WAITS

    def verify(self) -> Outcome:
        """Asserts that exactly the cluster's members are voters, and that each has the key and
        accepts a write.
        """
        for member in self.cluster.members:
            assert self.etcdctl("get", "key", via=member) == "key\nkept\n"
            self.etcdctl("put", member.name, "", via=member)
        listed = {(row["name"], *row["clientURLs"], "isLearner" in row) for row in self._rows()}
        assert listed == {(each.name, each.client_url, False) for each in self.cluster.members}
        return Outcome.SERVES

    def etcdctl(self, *arguments: str, via: Member | None = None, done: str = "") -> str:
        """Repeats a command until it succeeds, and returns its output. Both servers reject most
        membership changes for five seconds after a member has connected.

        The error `done` means that an earlier attempt took effect. Raises TimeoutError.
        """
        endpoint = (via or self.cluster.members[0]).endpoint
        command = [str(self._tools / "etcdctl"), f"--endpoints={endpoint}", *arguments]
        outputs: list[str] = []

        def succeeds() -> bool:
            result = subprocess.run(
                command,
                env=self._environment,
                capture_output=True,
                text=True,
                check=False,
                timeout=_TIMEOUT_S,
            )
            outputs.append(result.stdout)
            if result.returncode:
                print(result.stderr)
                time.sleep(_RETRY_DELAY_S)
            return not result.returncode or bool(done and outputs[1:] and done in result.stderr)

        wait_for(succeeds, _TIMEOUT_S, " ".join(command))
        return outputs[-1]

    def _rows(self) -> list[dict[str, Any]]:
        return list(json.loads(self.etcdctl("member", "list", "-w=json"))["members"])

    def _new_member(self) -> Member:
        self._member_count += 1
        name = f"m{self._member_count}"
        certificates = self.cluster.certificates
        return Member(self._command, self._directory / name, name=name, certificates=certificates)
