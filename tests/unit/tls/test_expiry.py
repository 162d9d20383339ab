"""rusd/tls/expiry.py: a member tells in time when a certificate ends."""

from rusd.maintenance.member_checks import check_certificates
from rusd.tls.expiry import Expiry
from tests.unit.tls.certificates import Lines, Site


async def test_the_log_tells_of_certificates_that_end_soon(site: Site, lines: Lines) -> None:
    soon, late = site.path("soon.crt"), site.path("late.crt")
    until = site.write("soon", "soon", days=20).certificate.not_valid_after_utc
    site.write("late", "late", days=40)
    expiry = Expiry((soon, late, soon, ""), lines.log)
    (warning,) = lines.all("warn")
    assert f"the certificate {soon} expires in " in warning["msg"]
    (finding,) = check_certificates(expiry.expiring)
    assert (finding.check, finding.severity) == ("certificates", "warning")
    assert expiry.ends()[soon,] == until.timestamp()
    renewed = site.write("soon", "renewed", days=90).certificate.not_valid_after_utc
    assert expiry.ends()[soon,] == renewed.timestamp()
