"""A cluster with every feature enabled, and the planned operations on it."""

import re
import subprocess
import time
from contextlib import closing, suppress
from datetime import UTC, datetime
from os import environ, urandom
from pathlib import Path
from typing import Any, Final

import grpc
import pyrage

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.auth_pb2 import Permission
from rusd.pb.quota_pb2 import PrefixQuota, QuotaChangeResponse
from rusd.pki.authority import LOCAL_HOSTS, CertificateAuthority, Credential
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from tests.support.certificates import Certificates
from tests.support.cluster.calls import MemberChannel, call_any_member, call_member, prefix_range
from tests.support.cluster.chaos import mixed_load as clients
from tests.support.cluster.machines import Machines
from tests.support.cluster.object_stores import URL, ObjectStoreServer
from tests.support.members import Member, rusd_command, wait_for
from tests.support.methods import UNARY_METHODS
from tests.support.upgrade.next_release import relabel_as_next_release

OPERATION_TIMEOUT_S: Final = 600.0
"""The time limit of anything that copies all data."""
ROUND_TRIP_S: Final = 0.002
QUOTAS: Final = (
    PrefixQuota(prefix=b"/registry/", each_child=True, max_keys=10_000_000),
    PrefixQuota(prefix=clients.TENANT_PREFIX, max_keys=clients.TENANT_MAX_KEYS),
)
_FILLER_PREFIX: Final = b"/filler/"


class Deployment:
    """Three voters, a read replica, a standby and MinIO. Only the voters have faulty disks."""

    def __init__(self, machines: Machines, build: Path, data_bytes: int, seconds: float) -> None:
        """Configures the processes. `build` has the package `rusd`. The retention periods scale
        with the run's duration, `seconds`, so that disk usage can level off within it.
        """
        assert machines.network is not None
        assert machines.cluster.certificates is not None
        self._network = machines.network
        self._directory = machines.directory
        self.certificates = machines.cluster.certificates
        self._cluster = machines.cluster
        self._next_build = self._directory / "next-release"
        self.replica = machines.new_member("replica", has_faulty_disk=False)
        self.standby = machines.new_member("standby", has_faulty_disk=False)
        self.members = [*self._cluster.members, self.replica, self.standby]
        self.store = ObjectStoreServer("minio", self._directory / "s3", self._network.addresses[0])
        self._environment = {**self.store.variables, "PYTHONPATH": str(build)}
        self._quota_bytes = data_bytes * 5 // 4 + (128 << 20)
        self._key_flag = f"--archive-key-file={self._directory / 'archive.key'}"
        for name, text in (
            ("archive.key", f"{pyrage.x25519.Identity.generate()}\n"),
            ("join-credentials", f"root:{clients.PASSWORD}"),
        ):
            (self._directory / name).touch(0o600)
            (self._directory / name).write_text(text)
        self._authority = CertificateAuthority(Credential.read(self.certificates.directory, "ca"))
        self.reissue_certificates()  # adds the tenant's
        relabel_as_next_release(build, self._next_build)
        for member in self.members:
            member.environment, member.flags = self._environment, self._flags(member, seconds)

    def _flags(self, member: Member, seconds: float) -> list[str]:
        files = member.certificates
        voters = ",".join(self._cluster.client_urls)
        assert files is not None
        flags = [
            f"--audit-log={member.directory / 'audit.log'}",
            "--enable-log-rotation",
            '--log-rotation-config-json={"maxsize": 2, "maxbackups": 3}',
            "--upgrade-finalize=10s",
            f"--standby-cacert={files['ca.crt']}",
            f"--standby-cert={files['user-root.crt']}",
            f"--standby-key={files['user-root.key']}",
        ]
        if member is self.standby:
            quota = f"--quota-backend-bytes={3 * self._quota_bytes}"
            return [*flags, quota, f"--standby-of={voters}", "--standby-forward-writes"]
        if member is self.replica:
            credentials = f"--join-credentials-file={self._directory / 'join-credentials'}"
            flags += [f"--join={voters}", "--read-replica", credentials]
        return [
            *flags,
            f"--quota-backend-bytes={self._quota_bytes}",
            f"--auto-compaction-retention={min(120, max(30, seconds / 30)):.0f}s",
            f"--archive-url={URL}",
            self._key_flag,
            f"--archive-base-interval={max(120, seconds / 6):.0f}s",
            f"--archive-keep={max(120, seconds / 6):.0f}s",
        ]

    def start_voters(self) -> None:
        """Starts the object store and the voters, sets the quotas, and enables auth."""
        self._network.set_round_trip(ROUND_TRIP_S)
        self.store.start()
        self._cluster.start()
        requests: list[Any] = [*QUOTAS]
        for name in ("root", clients.LOCKER, clients.TENANT):
            requests += [
                rpc.AuthUserAddRequest(name=name, password=clients.PASSWORD),
                rpc.AuthRoleAddRequest(name=name),
                rpc.AuthUserGrantRoleRequest(user=name, role=name),
            ]
        for name, kind, prefix in (
            (clients.LOCKER, Permission.READWRITE, clients.LOCKER.encode()),
            (clients.LOCKER, Permission.READWRITE, clients.COUNTER_KEY),
            (clients.TENANT, Permission.READWRITE, clients.TENANT_PREFIX),
            (clients.TENANT, Permission.READ, clients.SECRETS_PREFIX),
        ):
            permission = Permission(permType=kind, **prefix_range(prefix))
            requests.append(rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission))
        for request in (*requests, rpc.AuthEnableRequest()):
            call_member(self.members[0], request, UNARY_METHODS[type(request)].response)

    def start_copies(self) -> None:
        """Starts the read replica and the standby, and waits until they have the data."""
        self.replica.start(OPERATION_TIMEOUT_S)
        self.standby.start(OPERATION_TIMEOUT_S)
        for quota in QUOTAS:
            call_member(self.standby, quota, QuotaChangeResponse, OPERATION_TIMEOUT_S)

    # The upgrade.

    def install_next_release(self, member: Member) -> None:
        """Makes a member run the next release from its next start on."""
        self._environment = {**self._environment, "PYTHONPATH": str(self._next_build)}
        member.environment = self._environment

    def is_upgrade_finalized(self) -> bool:
        pattern = rb"\nrusd_feature_level %d\b" % (MAX_FEATURE_LEVEL + 1)
        with suppress(OSError):
            return all(re.search(pattern, member.get("/metrics")) for member in self.members)
        return False

    # The rotation of the CA, in the steps of docs/security/tls.md.

    def trust_new_ca(self) -> None:
        self.certificates.copy_to(self._directory / "old-certificates")
        old = self._authority
        self._authority = CertificateAuthority.create("rusd rotated CA")
        new = self._authority.credential
        # `Certificates.renew` signs with the first CA of the file.
        self._distribute("ca", new.certificate_pem + old.credential.certificate_pem, new.key_pem)

    def reissue_certificates(self) -> None:
        hosts = (*LOCAL_HOSTS, *self._network.addresses)
        issue = self._authority.issue
        for name, credential in {
            **{name: issue(f"rusd {name}", hosts) for name in ("server", "peer")},
            **{f"user-{name}": issue(name, server=False) for name in ("root", clients.TENANT)},
            "client": issue("", server=False),
        }.items():
            self._distribute(name, credential.certificate_pem, credential.key_pem)

    def distrust_old_ca(self) -> None:
        """Also keeps root's old certificate, as "retired"."""
        new = self._authority.credential
        self._distribute("ca", new.certificate_pem, new.key_pem)
        old = Credential.read(self._directory / "old-certificates", "user-root")
        self._distribute("retired", old.certificate_pem, old.key_pem)

    def _distribute(self, name: str, certificate: bytes, key: bytes) -> None:
        for files in (self.certificates, *(member.certificates for member in self.members)):
            assert isinstance(files, Certificates)
            for suffix, content in (("crt", certificate), ("key", key)):
                Path(files["new"]).write_bytes(content)
                Path(files["new"]).replace(files[f"{name}.{suffix}"])

    # Space, recovery and the switchover.

    def exceed_quota(self) -> None:
        """Adds keys until the NOSPACE alarm rejects one, and then deletes them."""
        is_full = False
        with closing(MemberChannel(self._cluster.leader())) as connection:
            for number in range(self._quota_bytes >> 19):
                put = rpc.PutRequest(key=_FILLER_PREFIX + b"%d" % number, value=urandom(1 << 20))
                try:
                    connection.call(put, rpc.PutResponse)
                except grpc.RpcError as error:
                    if is_full := error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                        break
                time.sleep(0.1)  # limits the write rate
        delete = rpc.DeleteRangeRequest(**prefix_range(_FILLER_PREFIX))
        call_any_member(self._cluster, delete, rpc.DeleteRangeResponse, OPERATION_TIMEOUT_S)
        assert is_full, "twice the quota was written without an alarm"

    def restore(self, unix_time: float) -> tuple[Member, int]:
        """Restores the archive into a new, stopped member. Returns it and the restored revision."""

        def is_archived() -> bool:
            with suppress(OSError):
                now = time.time()
                metrics = self._cluster.leader().get("/metrics")
                if age := re.search(rb"\nrusd_archive_behind_seconds (\S+)", metrics):
                    return now - float(age[1]) > unix_time + 3
            return False

        wait_for(is_archived, OPERATION_TIMEOUT_S, "the archive", interval_s=1.0)
        member = Member(
            rusd_command(),
            self._directory / "restored",
            [f"--quota-backend-bytes={3 * self._quota_bytes}"],
            self._environment,
            certificates=self.certificates,
        )
        output = self._run(
            *("archive", "restore", URL, self._key_flag, f"--data-dir={member.data_dir}"),
            f"--at={datetime.fromtimestamp(unix_time, UTC):%Y-%m-%dT%H:%M:%SZ}",
            f"--initial-cluster={member.name}={member.peer_url}",
            f"--initial-advertise-peer-urls={member.peer_url}",
        )
        found = re.search(r"at log index [\d,]+, revision (\d+)", output)
        assert found is not None, output
        return member, int(found[1])

    def promote_standby(self) -> None:
        self._run("standby", "promote", "--yes", f"--endpoints={self.standby.client_url}")

    def _run(self, *arguments: str) -> str:
        """Runs a command of rusd as root, and returns its output. Raises AssertionError."""
        done = subprocess.run(
            [*rusd_command(), *arguments],
            env={**environ, **self._environment, **self.certificates.etcdctl_env},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=OPERATION_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout[-800:]
        return done.stdout
