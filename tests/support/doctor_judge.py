"""Judges what `rusd doctor` says about quorum, serving and rejected writes by real writes."""

import json
from contextlib import suppress

import grpc

from rusd.cli.ctl.doctor import doctor
from rusd.diagnosis.findings import DoctorCheck, Finding, Severity
from rusd.pb import rpc_pb2 as rpc
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import call_member

_ATTEMPTS = 5
_TIMEOUT_S = 2
_EXPLAINING_CHECKS = (DoctorCheck.MEMBERS, DoctorCheck.ALARMS, DoctorCheck.HISTORY)


def false_claims(findings, accepted):
    """Returns the findings that the writes contradict, and the failures that no finding explains.

    `accepted` says for each voter's name whether it has accepted a write.
    """
    about_all = [
        each
        for each in findings
        if (each.check == DoctorCheck.QUORUM and each.severity == Severity.CRITICAL)
        or each.message.startswith("writes are rejected")
    ]
    about_one = [
        each for each in findings if each.check == DoctorCheck.MEMBERS or "rejected" in each.message
    ]
    wrong = about_all if any(accepted.values()) else []
    wrong += [each for each in about_one if accepted.get(each.member)]
    named = {each.member for each in findings if each.check in _EXPLAINING_CHECKS}
    named |= {each.member for each in about_one}
    missed = [name for name, ok in accepted.items() if not (ok or about_all or name in named)]
    return [f"{each.member}: {each.message}" for each in wrong] + [
        f"nothing says that {name} fails writes" for name in missed
    ]


def require_true_diagnosis(members, endpoints=None):
    """Requires that `rusd doctor` agrees with a write to each of the real `members`.

    It queries `endpoints`, or else all members. The cluster may change while it is observed, so
    only a disagreement that lasts fails.
    """
    urls = ",".join(each.client_url for each in endpoints or members)
    arguments = ["-w", "json", f"--endpoints={urls}", f"--command-timeout={_TIMEOUT_S}s"]
    certificates = members[0].certificates
    for _ in range(_ATTEMPTS):
        done = invoke_cli(doctor, arguments, env=certificates.etcdctl_env if certificates else None)
        findings = [Finding(**each) for each in json.loads(done.stdout)["findings"]]
        claims = false_claims(findings, {each.name: _accepts_write(each) for each in members})
        if not claims:
            return
    raise AssertionError(f"doctor disagrees with clients: {claims}")


def _accepts_write(member):
    with suppress(grpc.RpcError):
        # The key does not exist, so the write leaves the revision as a running workload expects it.
        call_member(member, rpc.DeleteRangeRequest(key=b"\1"), rpc.DeleteRangeResponse, _TIMEOUT_S)
        return True
    return False
