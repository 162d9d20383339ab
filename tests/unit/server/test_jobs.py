"""A job that is listed runs, and its findings and metrics are published."""

from pathlib import Path

import pytest

from rusd.diagnosis.findings import DoctorCheck
from rusd.maintenance.diagnostics import run_checks
from rusd.pki.authority import CertificateAuthority
from tests.support.inprocess_member import running
from tests.support.tls.certificates import CertificateDirectory
from tests.unit.server.test_side_paths import serving


@pytest.mark.medium
async def test_jobs_of_the_listeners_bring_their_findings_and_metrics(tmp_path: Path) -> None:
    certs = CertificateDirectory(tmp_path, CertificateAuthority.create("ca"))
    certs.issue("soon", "soon", days=20)
    flags = (
        "--listen-client-urls=https://127.0.0.1:2379",
        "--advertise-client-urls=https://127.0.0.1:2379",
        f"--cert-file={certs.path('soon.crt')}",
        f"--key-file={certs.path('soon.key')}",
    )
    async with running(tmp_path / "data", *flags) as member, serving(member) as ports:
        listed, _ = run_checks(member.jobs.finding_sources())
        (finding,) = [each for each in listed if each.check is DoctorCheck.CERTIFICATES]
        reported, _ = await ports.services.cluster_status.checks.run()
        assert reported.count(finding) == 1
        metrics = {each.name: each.read for each in member.jobs.metrics()}
        times = metrics["rusd_certificate_expiry_timestamp_seconds"]()
        assert times == {
            (certs.path("soon.crt"),): ports.services.cluster_status.certificate_expiry()
        }
