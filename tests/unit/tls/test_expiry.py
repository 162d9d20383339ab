"""A member warns before its certificates expire."""

from rusd.maintenance.member_checks import check_certificates
from rusd.tls.expiry import CertExpiryMonitor
from tests.unit.tls.certificates import Lines, Site


async def test_the_log_tells_of_certificates_that_end_soon(certs: Site, logs: Lines) -> None:
    soon, late = certs.path("soon.crt"), certs.path("late.crt")
    until = certs.write("soon", "soon", days=20).certificate.not_valid_after_utc
    certs.write("late", "late", days=40)
    expiry = CertExpiryMonitor((soon, late, soon, ""), logs.log)
    (warning,) = logs.all("warn")
    assert f"the certificate {soon} expires in " in warning["msg"]
    (finding,) = check_certificates(expiry.expiring)
    assert (finding.check, finding.severity) == ("certificates", "warning")
    assert expiry.expiry_times()[soon,] == until.timestamp()
    renewed = certs.write("soon", "renewed", days=90).certificate.not_valid_after_utc
    assert expiry.expiry_times()[soon,] == renewed.timestamp()
