"""A member warns before its certificates expire."""

from pathlib import Path
from unittest.mock import patch

import pytest

from rusd.config import load
from rusd.diagnosis.problems import Problem
from rusd.maintenance.diagnostics import run_checks
from rusd.maintenance.member_checks import CertificateChecks, check_certificates
from rusd.pki import state as pki
from rusd.pki.directory import PkiDirectory
from rusd.tls.expiry import CertExpiryMonitor
from rusd.tls.listeners import setup_tls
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
    (finding,) = check_certificates(Problem.CERTIFICATE_EXPIRES, expiry.expiring)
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
    assert [each[1:] for each in expiry.expiring()] == [
        (f"the certificate {files[0]} has expired", True),
        (f"the certificate {files[1]} expires in 0 days", False),
        (f"the certificate {files[2]} expires in 29 days", False),
    ]
    await sleep_until(49 * 3600)
    assert len(logs.entries("warn")) == 3 * 3


@pytest.mark.medium
@pytest.mark.parametrize(
    ("lifetime_days", "remaining_days", "period_days"),
    [(4, 4, 1), (4, 1.1, 1), (4, 0.9, 1), (365, 31, 30), (365, 29, 30)],
)
async def test_self_renewed_certificate_is_reported_only_once_its_renewal_is_overdue(
    tmp_path: Path, logs: CapturedLog, lifetime_days: int, remaining_days: float, period_days: int
) -> None:
    pki_extension = pytest.importorskip("rusd.extensions.pki.extension")
    directory = PkiDirectory(tmp_path)
    state = pki.create_state(int(remaining_days * pki.DAY_S))
    state = directory.refresh(state, "m1", ["127.0.0.1"])
    state.member_lifetime_s = lifetime_days * pki.DAY_S
    directory.save(state)
    urls = ("listen-client-urls", "advertise-client-urls", "listen-peer-urls")
    flags = directory.server_flags() | {"pki-dir": ""} | dict.fromkeys(urls, "https://127.0.0.1:1")
    config = load([f"--{name}={value}" for name, value in flags.items()], {})
    config = config._replace(pki_dir=str(tmp_path))
    tls = setup_tls(config, logs.log)
    # Otherwise the extension would renew the certificates.
    with patch.object(PkiDirectory, "derive_files", return_value=[]):
        extension = pki_extension.PkiExtension(config, logs.log)
    extension.observe_tls(tls)
    extension.close()
    checks = CertificateChecks(tls)
    findings, _ = run_checks(checks.finding_sources())
    assert len(findings) == (2 if remaining_days < period_days else 0)
    assert all("was not renewed" in each.message for each in findings)
    assert not [each for each in logs.entries("warn") if "expires" in each["msg"]]
    (periods,) = [each.read() for each in checks.metrics() if "warning" in each.name]
    files = config.cert_file, config.peer_cert_file
    assert periods == {(each,): period_days * pki.DAY_S for each in files}


async def test_expired_self_renewed_certificate_is_reported_as_expired(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    certs.issue("own", "own", days=-0.5)
    own, other = files = certs.path("own.crt"), certs.path("server.crt")
    expiry = CertExpiryMonitor(files, list, logs.log, [own])
    message = f"the certificate {own} was not renewed, and has expired"
    assert [each[1:] for each in expiry.overdue()] == [(message, True)]
    assert [each[1:] for each in expiry.expiring()] == [
        (f"the certificate {other} expires in 29 days", False)
    ]
