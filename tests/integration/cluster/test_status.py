"""`rusd status` and the member commands, through a context and by name."""

import json
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.server import serve
from rusd.client import Client
from rusd.runtime.time_format import format_utc_time
from rusd.testing import cluster as local_cluster
from rusd.tls.reload import read_certificates
from tests.support.certificates import Certificates
from tests.support.cli_runner import invoke_cli
from tests.support.members import running_cluster, rusd_command, wait_for


def run(line: str, stdin: str | None = None, code: int = 0) -> Result:
    result = invoke_cli(serve, [*line.split(), "--command-timeout=60s"], input=stdin)
    assert result.exit_code == code, result.output
    return result


def test_operator_works_with_a_context_and_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    files = Certificates.generate(tmp_path / "certs")
    flags = ["--election-timeout=5000"]
    with running_cluster(rusd_command(), tmp_path, 3, flags, files) as cluster:
        run(
            f"context add lab --endpoints={','.join(cluster.client_urls)} "
            f"--cacert={files['ca.crt']} --cert={files['client.crt']} --key={files['client.key']}"
        )
        run("context use lab")
        assert json.loads(run("status -w json").stdout)["last_backup_age_seconds"] is None
        run(f"snapshot save {tmp_path}/backup.db")
        old = cluster.leader()
        new, stopped = (each for each in cluster.members if each is not old)
        run(f"ctl move-leader {new.name}")
        stopped.stop()

        status = json.loads(run("status -w json", code=1).stdout)
        members = {each["name"]: each for each in status["members"]}
        assert [members[each.name]["role"] for each in (new, old)] == ["leader", "follower"]
        assert [members[each.name]["health"] for each in (new, stopped)] == ["ok", "unreachable"]
        assert status["last_backup_age_seconds"] is not None
        expiries = (read_certificates(files[f"{x}.crt"])[0] for x in ("server", "peer"))
        expiry = min(each.not_valid_after_utc for each in expiries).timestamp()
        assert members[new.name]["certificate_expires"] == format_utc_time(expiry)
        table = run("status", code=1).stdout
        assert " ago " in table
        assert "rusd doctor" in table

        assert "No member has that name" in run("ctl member remove m9", code=128).stderr
        wait_for(
            lambda: not invoke_cli(serve, ["ctl", "member", "remove", stopped.name]).exit_code,
            60,
            "the removal",
            interval_s=1,
        )
        assert stopped.name not in run("status").stdout

        # The variables are meant for another cluster, and do not matter.
        monkeypatch.setenv("ETCDCTL_ENDPOINTS", stopped.client_url)
        with Client(context="lab", timeout=60) as client:
            client.put("/a/key", "1")
            exported = tmp_path / "export.yaml"
            exported.write_text(run("ctl export /a/ --context=lab").stdout)
            client.delete("/a/key")
            applied = run(f"ctl apply {exported} --overwrite --context=lab", "y\n")
            assert 'In context "lab"' in applied.stdout
            assert client.get("/a/key") is not None


@pytest.mark.soak
def test_status_does_not_believe_an_endpoint_that_is_cut_off() -> None:
    with local_cluster(3, partitions=True) as cluster:
        first = cluster.members[0]
        cluster.isolate(first)

        def unreachable() -> list[bool]:
            line = ["status", "-w=json", f"--endpoints={cluster.endpoints_argument}"]
            members = json.loads(invoke_cli(serve, line).stdout)["members"]
            return [each["health"] == "unreachable" for each in members]

        wait_for(
            lambda: unreachable() == [True, False, False], 60, "the quorum's view", 1, (ValueError,)
        )
