"""A member warns before its certificates expire."""

from rusd.maintenance.member_checks import check_certificates
from rusd.tls.expiry import CertExpiryMonitor
from tests.support.node.virtual_time import in_virtual_time, sleep_until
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
    reload_errors.append("the key is unreadable")
    assert expiry.expiry_times()[soon,] == renewed.timestamp()
    shorter = certs.issue("soon", "shorter", days=50).certificate.not_valid_after_utc
    assert expiry.expiry_times()[soon,] == shorter.timestamp()


@in_virtual_time
async def test_expiry_monitor_warns_daily_in_the_last_30_days(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    for name, days in {"a": -0.5, "b": 0.5, "c": 29.5, "d": 30.5}.items():
        certs.issue(name, name, days=days)
    files = [certs.path(f"{name}.crt") for name in "abcd"]
    expiry = CertExpiryMonitor(files, lambda: ["the key is unreadable"], logs.log)
    assert list(expiry.expiring()) == [
        (f"the certificate {files[0]} has expired", True),
        (f"the certificate {files[1]} expires in 0 days", False),
        (f"the certificate {files[2]} expires in 29 days", False),
    ]
    await sleep_until(49 * 3600)
    assert len(logs.entries("warn")) == 3 * 3
