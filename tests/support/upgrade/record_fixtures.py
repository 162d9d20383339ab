"""Records a release's data as test fixtures: `python -m tests.support.upgrade.record_fixtures`.

Run it when the current version is released, and before that whenever one of its formats changes.
Never run it for a published version. It writes these files to `releases/VERSION`:

- `data.tar.xz`: a data directory whose log has the entries of all client requests;
- `backup.db.xz`: a snapshot backup;
- `content.json.xz`: everything that clients can read from those two;
- `frames`: samples of the peer protocol and of the snapshot transfer;
- `vocabulary`: the number of each entry kind, message and field.

`archives/VERSION.tar.xz` and `archives/VERSION-encrypted.tar.xz` each hold an archive, with its
content and its key.
"""

import io
import json
import lzma
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import rusd
from rusd.pb import auth_pb2 as auth
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.login_pb2 import LogOutRequest
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest, QuotaListRequest
from rusd.pb.settings_pb2 import ConfigSetRequest
from rusd.raft.confchange import ConfChange
from rusd.raft.message import EntryKind
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.statemachine.entry import RequestKind, decode
from rusd.statemachine.membership import MemberChange
from rusd.storage.datadir import wal_directory
from rusd.storage.wal import Wal
from rusd.testing.member_process import initial_cluster
from tests.support.archive.harness import write_key_file
from tests.support.cluster.object_stores import archived_until
from tests.support.compat.backup_versions import (
    ROOT_CREDENTIALS,
    add_users,
    call_ok,
    check_restored,
    fill_store,
    login,
    start_without_health_check,
)
from tests.support.compat.store_dump import dump_store
from tests.support.members import Member, rusd_command, wait_for
from tests.support.standby.harness import call as call_by_type
from tests.support.upgrade.frames import sample_frames
from tests.support.upgrade.vocabulary import vocabulary

_UNRECORDED_KINDS: Final = (
    "entry AUTOMATIC_ALARM",
    "entry BATCH",
    "entry LEVEL",
    "entry STANDBY",
    "entry RESOLUTION",
    "change PROMOTE_READ_REPLICA",
)
"""The header of every entry, and the kinds that need an upgrade, a second cluster or a disaster."""
RELEASE_FIXTURES: Final = Path(__file__).with_name("releases")
_TIMEOUT_S: Final = 30.0
ARCHIVE_FIXTURES: Final = Path(__file__).with_name("archives")


def main() -> None:
    """Records the fixtures of the current version."""
    fixtures = RELEASE_FIXTURES / rusd.__version__
    fixtures.mkdir(parents=True, exist_ok=True)
    with _populated_member(is_encrypted=True) as (member, content):
        _record_archive(f"{rusd.__version__}-encrypted", member, content)
    with _populated_member(is_encrypted=False) as (member, content):
        _record_archive(rusd.__version__, member, content)
        _record_release(fixtures, member, content)
    for file in sorted(fixtures.iterdir()):
        print(f"{file.name}: {file.stat().st_size} bytes")


def check_recorded_content(member: Member, content: dict[str, Any]) -> None:
    """Asserts that a member serves a fixture's keys, history, leases, users and prefix quotas."""
    check_restored(member, content)
    call_ok(member, "AuthDisable", rpc.AuthDisableRequest(), login(member, *ROOT_CREDENTIALS))
    assert _quotas(member) == content["quotas"]
    call_ok(member, "AuthEnable", rpc.AuthEnableRequest())


def _quotas(member: Member) -> dict[str, int]:
    listed = call_by_type(member, QuotaListRequest()).quotas
    return {each.quota.prefix.decode(): each.quota.max_keys for each in listed}


@contextmanager
def _populated_member(*, is_encrypted: bool) -> Iterator[tuple[Member, bytes]]:
    """Yields a member with an archive that has applied every kind of change, and its content."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        member = Member(rusd_command(), directory, ("--bcrypt-cost=4",), name="m1")
        try:
            member.start()
            _change_members(member, directory)
            _delete_many(member)
            call_ok(member, "Put", rpc.PutRequest(key=b"old", value=b"as the archive"))
            member.stop()
            member.flags = (*member.flags, f"--archive-url=file://{directory / 'archive'}")
            if is_encrypted:
                member.flags = (*member.flags, write_key_file(directory / "archive.key"))
            member.start()
            wait_for(lambda: "the archive has a new base" in member.log, _TIMEOUT_S, "a base")
            fill_store(member)
            _change_users(member)
            call_by_type(member, ConfigSetRequest(name="max-txn-ops", value="200"))
            _expire_lease(member)
            add_users(member)
            dump = {"version": rusd.__version__, "quotas": _quotas(member), **dump_store(member)}
            content = json.dumps(dump).encode()
            call_ok(member, "AuthEnable", rpc.AuthEnableRequest())
            yield member, content
        finally:
            member.close()


def _record_archive(name: str, member: Member, content: bytes) -> None:
    directory = member.data_dir.parent
    finished_at = time.time()
    user = ("--user", ":".join(ROOT_CREDENTIALS))
    wait_for(
        lambda: archived_until(member.endpoint, *user) > finished_at, _TIMEOUT_S, "the archive"
    )
    (directory / "content.json").write_bytes(content)
    ARCHIVE_FIXTURES.mkdir(exist_ok=True)
    fixture_path = ARCHIVE_FIXTURES / f"{name}.tar.xz"
    with tarfile.open(fixture_path, "w:xz", preset=9) as packed:
        for part in (*directory.glob("archive*"), directory / "content.json"):
            packed.add(part, part.name)
    print(f"{fixture_path.name}: {fixture_path.stat().st_size} bytes")


def _record_release(fixtures: Path, member: Member, content: bytes) -> None:
    directory = member.data_dir.parent
    backup = directory / "backup"
    save = ("snapshot", "save", str(backup), "--endpoints", member.client_url)
    call_by_type(member, LogOutRequest(), *ROOT_CREDENTIALS)
    subprocess.run([*member.command, *save, "--user", ":".join(ROOT_CREDENTIALS)], check=True)
    member.stop()
    # Otherwise a test that opens the data would write to the archive's directory.
    member.flags = ("--archive-url=none",)
    start_without_health_check(member)
    wait_for(lambda: '"url":"none"' in member.log, _TIMEOUT_S, "the end of archiving")
    member.stop()
    frames = {name: encoded.hex() for name, _, encoded in sample_frames(MAX_FEATURE_LEVEL)}
    (fixtures / "frames").write_text(json.dumps(frames, indent=0) + "\n")
    (fixtures / "vocabulary").write_text("\n".join(vocabulary()) + "\n")
    vocabulary_items = {line.split(" = ")[0] for line in vocabulary()}
    wanted = {
        each for each in vocabulary_items if each.startswith(("entry ", "raft entry ", "change "))
    }
    missing = wanted - {*_UNRECORDED_KINDS, *logged_kinds(member.data_dir)}
    assert not missing, f"the log has no {missing}"
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(member.data_dir, "data")
    for name, data in (
        ("data.tar", packed.getvalue()),
        ("backup.db", backup.read_bytes()),
        ("content.json", content),
    ):
        (fixtures / f"{name}.xz").write_bytes(lzma.compress(data, preset=9))


def _change_members(member: Member, directory: Path) -> None:
    """Adds and removes a voter; then adds, promotes, updates and removes a learner."""
    for name, is_learner in (("m2", False), ("m3", True)):
        other = Member(member.command, directory / name, name=name)
        other.initial_cluster_state = "existing"
        other.initial_cluster = initial_cluster([member, other])
        add = rpc.MemberAddRequest(peerURLs=[other.peer_url], isLearner=is_learner)
        added = call_ok(member, "MemberAdd", add).member.ID
        try:
            other.start()
            if is_learner:
                promote = rpc.MemberPromoteRequest(ID=added)
                wait_for(
                    partial(_try_call, member, "MemberPromote", promote), _TIMEOUT_S, "a voter"
                )
                update = rpc.MemberUpdateRequest(ID=added, peerURLs=[other.peer_url, "http://a:1"])
                call_ok(member, "MemberUpdate", update)
            remove = rpc.MemberRemoveRequest(ID=added)
            wait_for(partial(_try_call, member, "MemberRemove", remove), _TIMEOUT_S, "the removal")
        finally:
            other.close()


def _try_call(member: Member, method: str, request: Any) -> bool:
    try:
        call_ok(member, method, request)
    except AssertionError:  # too early
        return False
    return True


def _delete_many(member: Member) -> None:
    """Sets a quota on so many keys, and deletes them, that both are applied incrementally."""
    count = max(KeyCountRules().max_small_request_keys, KeyCountRules().quota_keys_per_count) + 100
    size = 100
    for start in range(0, count, size):
        puts = [rpc.PutRequest(key=b"many/%d" % each) for each in range(start, start + size)]
        operations = [rpc.RequestOp(request_put=each) for each in puts]
        call_ok(member, "Txn", rpc.TxnRequest(success=operations))
    for prefix in (b"many/", b"passing/"):
        call_by_type(member, PrefixQuota(prefix=prefix, max_keys=count))
    call_by_type(member, QuotaDeleteRequest(prefix=b"passing/"))
    wait_for(
        lambda: not call_by_type(member, QuotaListRequest()).quotas[0].is_counting,
        _TIMEOUT_S,
        "the count",
    )
    call_ok(member, "DeleteRange", rpc.DeleteRangeRequest(key=b"many/", range_end=b"many0"))


def _change_users(member: Member) -> None:
    """Makes every kind of user and role change, with auth enabled and disabled, and undoes them
    all.
    """
    permission = auth.Permission(permType=auth.Permission.READ, key=b"k")
    user = "passing"
    role = "through"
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
        call_ok(member, method, request, token)
        if method == "AuthEnable":
            token = login(member, "root", "r")
        elif method == "AuthDisable":
            token = ""


def _expire_lease(member: Member) -> None:
    """Grants a lease, and waits until it has expired."""
    call_ok(member, "LeaseGrant", rpc.LeaseGrantRequest(ID=99, TTL=2))
    call_ok(member, "Put", rpc.PutRequest(key=b"short", lease=99))
    short = rpc.RangeRequest(key=b"short")
    wait_for(lambda: not call_ok(member, "Range", short).count, _TIMEOUT_S, "the lease's expiry")


def logged_kinds(data: Path) -> Iterator[str]:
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
                entry.kind == EntryKind.CONF_CHANGE
                and (change := MemberChange.from_conf_change(ConfChange.decode(entry.data)))
                is not None
            ):
                yield f"change {change[2].action.name}"
    finally:
        log.close()


if __name__ == "__main__":
    main()
