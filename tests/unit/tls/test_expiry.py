"""A member warns before its certificates expire."""

from rusd.maintenance.member_checks import check_certificates
from rusd.tls.expiry import CertExpiryMonitor
from tests.support.tls.certificates import CapturedLog, CertificateDirectory


async def test_expiry_monitor_warns_about_expiring_certificates(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    soon = certs.path("soon.crt")
    late = certs.path("late.crt")
    until = certs.issue("soon", "soon", days=20).certificate.not_valid_after_utc
    certs.issue("late", "late", days=40)
    reload_errors: list[str] = []
    expiry = CertExpiryMonitor((soon, late, soon, ""), reload_errors.copy, logs.log)
    (warning,) = logs.entries("warn")
    assert f"the certificate {soon} expires in " in warning["msg"]
    (finding,) = check_certificates(expiry.expiring)
    assert (finding.check, finding.severity) == ("certificates", "warning")
    assert expiry.expiry_times()[soon,] == until.timestamp()
    renewed = certs.issue("soon", "renewed", days=90).certificate.not_valid_after_utc
    reload_errors.append("the key is unreadable")
    assert expiry.expiry_times()[soon,] == until.timestamp()
    reload_errors.clear()
    assert expiry.expiry_times()[soon,] == renewed.timestamp()
