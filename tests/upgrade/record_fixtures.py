"""Records a release's data as test fixtures: `python -m tests.upgrade.record_fixtures`.

Run it once for each new release, after adding the release to `tests/upgrade/releases.py` and
recording its vocabulary (`tests.upgrade.vocabulary`). It writes these files to `releases/VERSION`:

- `data.tar.xz`: a data directory whose log has every kind of entry;
- `backup.db.xz`: a snapshot backup;
- `content.json.xz`: everything that clients can read from those two;
- `frames`: samples of the peer protocol.

`archives/VERSION.tar.xz` holds the member's archive, with the same content. To record only that
file, with the current version, run `python -m tests.upgrade.record_fixtures archive`.
"""

import io
import json
import lzma
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import rusd
from rusd.mvcc.bulk_delete import INCREMENTAL_THRESHOLD_KEYS
from rusd.pb import auth_pb2 as auth
from rusd.pb import rpc_pb2 as rpc
from rusd.raft.confchange import ConfChange
from rusd.raft.message import EntryKind
from rusd.statemachine.entry import RequestKind, decode
from rusd.statemachine.membership import MemberChange
from rusd.storage.datadir import wal_directory
from rusd.storage.wal import Wal
from rusd.testing.member_process import initial_cluster
from tests.cluster.object_stores import archived_until
from tests.compat.backup_versions import ROOT, add_users, call, fill, login
from tests.compat.store_dump import described
from tests.members import Member, rusd_command, wait_for
from tests.upgrade.releases import RELEASES, Release

_FRAMES: Final = Path(__file__).with_name("frames.py")
_SECONDS: Final = 30.0
ARCHIVES: Final = Path(__file__).with_name("archives")


def main() -> None:
    """Records the fixtures of the newest release."""
    release = RELEASES[-1]
    release.kept.mkdir(parents=True, exist_ok=True)
    with _changed(release.version, release.command()) as (member, content):
        _keep(release, member, content)
    for file in sorted(release.kept.iterdir()):
        print(f"{file.name}: {file.stat().st_size} bytes")


@contextmanager
def _changed(version: str, command: Sequence[str]) -> Iterator[tuple[Member, bytes]]:
    """Yields a member that has applied every kind of change, and its content. Records its
    archive.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        member = Member(command, folder / "m1", ("--bcrypt-cost=4",), name="m1")
        try:
            member.start()
            _change_members(member, folder)
            _delete_many(member)
            call(member, "Put", rpc.PutRequest(key=b"old", value=b"as the archive"))
            member.stop()
            member.flags = (*member.flags, f"--archive-url=file://{folder / 'archive'}")
            member.start()
            wait_for(lambda: "the archive has a new base" in member.log, _SECONDS, "a base")
            fill(member)
            _change_users(member)
            _use_up(member)
            add_users(member)
            content = json.dumps({"version": version, **described(member)}).encode()
            call(member, "AuthEnable", rpc.AuthEnableRequest())
            _keep_archive(version, member, folder, content)
            yield member, content
        finally:
            member.close()


def _keep_archive(version: str, member: Member, folder: Path, content: bytes) -> None:
    ended, user = time.time(), ("--user", ":".join(ROOT))
    wait_for(lambda: archived_until(member.endpoint, *user) > ended, _SECONDS, "the archive")
    (folder / "content.json").write_bytes(content)
    ARCHIVES.mkdir(exist_ok=True)
    kept = ARCHIVES / f"{version}.tar.xz"
    with tarfile.open(kept, "w:xz", preset=9) as packed:
        for part in ("archive", "content.json"):
            packed.add(folder / part, part)
    print(f"{kept.name}: {kept.stat().st_size} bytes")


def _keep(release: Release, member: Member, content: bytes) -> None:
    folder = member.data_dir.parent
    backup = folder / "backup"
    save = ("snapshot", "save", str(backup), "--endpoints", member.client_url)
    subprocess.run([*release.command(), *save, "--user", ":".join(ROOT)], check=True)
    member.stop()
    python = str(release.installed() / "bin" / "python")
    (release.kept / "frames").write_bytes(subprocess.check_output([python, _FRAMES], cwd=folder))
    words = {
        line.split(" = ")[0] for line in (release.kept / "vocabulary").read_text().splitlines()
    }
    wanted = {each for each in words if each.startswith(("entry ", "raft entry ", "change "))}
    # Only 0.1.0 has written downgrades.
    missing = wanted - {"entry BATCH", "entry DOWNGRADE", *kinds(member.data_dir)}
    assert not missing, f"the log has no {missing}"
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(member.data_dir, "data")
    for name, data in (
        ("data.tar", packed.getvalue()),
        ("backup.db", backup.read_bytes()),
        ("content.json", content),
    ):
        (release.kept / f"{name}.xz").write_bytes(lzma.compress(data, preset=9))


def _change_members(member: Member, folder: Path) -> None:
    """Adds and removes a voter; then adds, promotes, updates and removes a learner."""
    for name, is_learner in (("m2", False), ("m3", True)):
        other = Member(member.command, folder / name, name=name)
        other.initial_cluster_state = "existing"
        other.initial_cluster = initial_cluster([member, other])
        add = rpc.MemberAddRequest(peerURLs=[other.peer_url], isLearner=is_learner)
        added = call(member, "MemberAdd", add).member.ID
        try:
            other.start()
            if is_learner:
                promote = rpc.MemberPromoteRequest(ID=added)
                wait_for(partial(_is_done, member, "MemberPromote", promote), _SECONDS, "a voter")
                update = rpc.MemberUpdateRequest(ID=added, peerURLs=[other.peer_url, "http://a:1"])
                call(member, "MemberUpdate", update)
            remove = rpc.MemberRemoveRequest(ID=added)
            wait_for(partial(_is_done, member, "MemberRemove", remove), _SECONDS, "the removal")
        finally:
            other.close()


def _is_done(member: Member, method: str, request: Any) -> bool:
    try:
        call(member, method, request)
    except AssertionError:  # too early
        return False
    return True


def _delete_many(member: Member) -> None:
    """Deletes enough keys in one request that the delete is applied incrementally."""
    count, size = INCREMENTAL_THRESHOLD_KEYS + 100, 100
    for start in range(0, count, size):
        puts = [rpc.PutRequest(key=b"many/%d" % each) for each in range(start, start + size)]
        operations = [rpc.RequestOp(request_put=each) for each in puts]
        call(member, "Txn", rpc.TxnRequest(success=operations))
    call(member, "DeleteRange", rpc.DeleteRangeRequest(key=b"many/", range_end=b"many0"))


def _change_users(member: Member) -> None:
    """Makes every kind of user and role change, with auth enabled and disabled, and undoes them
    all.
    """
    permission = auth.Permission(permType=auth.Permission.READ, key=b"k")
    user, role = "passing", "through"
    requests: list[tuple[str, Any]] = [
        ("UserAdd", rpc.AuthUserAddRequest(name="root", password="r")),
        ("RoleAdd", rpc.AuthRoleAddRequest(name="root")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")),
        ("AuthEnable", rpc.AuthEnableRequest()),
        ("UserAdd", rpc.AuthUserAddRequest(name=user, password="p")),
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name=user, password="q")),
        ("RoleAdd", rpc.AuthRoleAddRequest(name=role)),
        ("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role)),
        ("RoleRevokePermission", rpc.AuthRoleRevokePermissionRequest(role=role, key=b"k")),
        ("UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name=user, role=role)),
        ("RoleDelete", rpc.AuthRoleDeleteRequest(role=role)),
        ("UserDelete", rpc.AuthUserDeleteRequest(name=user)),
        ("AuthDisable", rpc.AuthDisableRequest()),
        ("UserDelete", rpc.AuthUserDeleteRequest(name="root")),
        ("RoleDelete", rpc.AuthRoleDeleteRequest(role="root")),
    ]
    token = ""
    for method, request in requests:
        call(member, method, request, token)
        if method == "AuthEnable":
            token = login(member, "root", "r")
        elif method == "AuthDisable":
            token = ""


def _use_up(member: Member) -> None:
    """Grants a lease, and waits until it has expired."""
    call(member, "LeaseGrant", rpc.LeaseGrantRequest(ID=99, TTL=2))
    call(member, "Put", rpc.PutRequest(key=b"short", lease=99))
    short = rpc.RangeRequest(key=b"short")
    wait_for(lambda: not call(member, "Range", short).count, _SECONDS, "the lease's expiry")


def kinds(data: Path) -> Iterator[str]:
    """Yields the kinds of entries, requests and membership changes in a WAL, as the vocabulary
    names them.
    """
    log = Wal(wal_directory(data, ""))
    try:
        for entry in log.entries(0):
            yield f"raft entry {EntryKind(entry.kind).name}"
            if entry.kind == EntryKind.NORMAL:
                yield from (f"entry {RequestKind(kind).name}" for kind, _ in decode(entry.data))
            elif (
                change := MemberChange.from_conf_change(ConfChange.decode(entry.data))
            ) is not None:
                yield f"change {change[2].action.name}"
    finally:
        log.close()


if __name__ == "__main__":
    if sys.argv[1:] == ["archive"]:
        with _changed(rusd.__version__, rusd_command()):
            pass
    else:
        main()
