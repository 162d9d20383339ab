"""Every metric and label that cluster/monitoring's dashboard and rules use is exported.

Also checks the Prometheus configurations in the documentation.
"""

import json
import re
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from rusd.pb import rpc_pb2 as rpc
from tests.compat.scrape import SECONDS, Scrape, of
from tests.compat.test_metrics import call
from tests.conftest import StartMember
from tests.members import running_cluster, rusd_command

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "cluster/monitoring"
RULES, DASHBOARD = FOLDER / "rules.yml", FOLDER / "dashboard.json"
RULES_TEST = FOLDER / "rules_test.yml"
CONFIGURATIONS = re.findall(
    r"^```yaml\n(.*?)^```$", (ROOT / "docs/metrics.md").read_text(), re.DOTALL | re.MULTILINE
)
PROMTOOL = shutil.which("promtool")

_NAME = re.compile(
    r"\b((?:etcd|rusd|grpc|process|os|python)_[a-z0-9_]+)(?:\{([^}]*)\})?(?=[^a-z0-9_]|$)"
)
_LABEL = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)")
_TARGET = frozenset(("job", "instance", "namespace", "cluster"))
"""Labels that Prometheus adds."""


def expressions() -> list[str]:
    """Returns every PromQL expression in the alerting rules and the dashboard."""
    groups = yaml.safe_load(RULES.read_text())["groups"]
    found = [rule["expr"] for group in groups for rule in group["rules"]]
    dashboard = json.loads(DASHBOARD.read_text())
    for panel in dashboard["panels"]:
        found += [target["expr"] for target in panel.get("targets", ())]
    found += [each["query"]["query"] for each in dashboard["templating"]["list"][1:]]
    return found


def selections() -> Iterator[tuple[str, frozenset[str]]]:
    """Yields each metric in the expressions, with the labels in its selector."""
    for expression in expressions():
        names = list(_NAME.finditer(expression))
        assert names or "up{" in expression, expression
        for match in names:
            if match[1] not in _LABELS | _WITH_TLS:
                yield match[1], frozenset(_LABEL.findall(match[2] or ""))


_LABELS = frozenset(("grpc_type", "grpc_service", "grpc_method", "grpc_code"))
_WITH_TLS = frozenset(("rusd_certificate_expiry_timestamp_seconds",))
"""Metrics that are exported only if certificates are configured."""


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Scrape:
    """A scrape of one member of a two-member cluster with `--metrics extensive`."""
    folder = tmp_path_factory.mktemp("monitored")
    with running_cluster(rusd_command(), folder, 2, ("--metrics", "extensive")) as cluster:
        member = cluster.members[0]
        alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.CORRUPT)
        with member.channel() as channel:
            call(channel, "KV/Put", rpc.PutRequest(key=b"k"))
            call(channel, "Maintenance/Alarm", alarm)
        return of(member)


def test_what_is_asked_for_is_there(served: Scrape) -> None:
    asked = list(selections())
    assert len({name for name, _ in asked}) > 40
    for name, labels in asked:
        found = served.labels(name)
        assert found, f"{name} is not served"
        assert all(labels - _TARGET <= has for has in found), f"{name} has no labels {labels}"


def test_what_is_grouped_by_is_there(served: Scrape) -> None:
    for expression in expressions():
        names = {match[1] for match in _NAME.finditer(expression)} - _LABELS
        for grouped in re.findall(r"\bby \(([^)]*)\)", expression):
            wanted = {label.strip() for label in grouped.split(",")} - _TARGET
            for name in names:
                assert all(wanted <= has for has in served.labels(name)), (wanted, name)


def test_rules_say_what_is_wrong_and_how_bad_it_is() -> None:
    rules: list[dict[str, Any]] = [
        rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]
    ]
    assert len({rule["alert"] for rule in rules}) == len(rules)
    for rule in rules:
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["annotations"]["summary"]


@pytest.mark.skipif(PROMTOOL is None, reason="promtool is not on PATH")
@pytest.mark.parametrize(
    "arguments",
    [("check", "rules", "--lint=all", "--lint-fatal", RULES), ("test", "rules", RULES_TEST)],
    ids=["check", "test"],
)
def test_promtool_takes_the_rules_and_they_fire(arguments: tuple[str | Path, ...]) -> None:
    assert PROMTOOL is not None
    done = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_prometheus_is_told_which_pods_are_members() -> None:
    (rule,) = (
        rule
        for text in CONFIGURATIONS
        for scraped in yaml.safe_load(text)["scrape_configs"]
        for rule in scraped.get("relabel_configs", ())
        if rule.get("action") == "keep"
    )
    manifests = yaml.safe_load_all((ROOT / "cluster/kubernetes/rusd.yaml").read_text())
    (pod,) = (each["spec"]["template"] for each in manifests if each["kind"] == "StatefulSet")
    label, port = rule["regex"].split(";")
    assert pod["metadata"]["labels"] == {"app.kubernetes.io/name": label}
    assert port in {each["name"] for each in pod["spec"]["containers"][0]["ports"]}


@pytest.mark.skipif(PROMTOOL is None, reason="promtool is not on PATH")
@pytest.mark.parametrize("text", CONFIGURATIONS, ids=["addresses", "pods"])
def test_promtool_takes_the_configurations_of_the_document(text: str, tmp_path: Path) -> None:
    assert PROMTOOL is not None
    # Debian builds promtool without Kubernetes service discovery.
    known = text.replace("kubernetes_sd_configs: [{role: pod}]", "static_configs: []")
    (tmp_path / "prometheus.yml").write_text(known)
    (tmp_path / RULES.name).symlink_to(RULES)
    command = (PROMTOOL, "check", "config", "prometheus.yml")
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.skipif(PROMTOOL is None, reason="promtool is not on PATH")
def test_promtool_finds_no_fault_with_names_of_rusds_own(start_member: StartMember) -> None:
    """Some etcd names fail the lint: counters without `_total`, and gauges with it."""
    assert PROMTOOL is not None
    member = start_member(rusd_command(), "--metrics", "extensive")
    with urllib.request.urlopen(f"{member.client_url}/metrics", timeout=SECONDS) as answer:
        text = answer.read()
    done = subprocess.run(
        [PROMTOOL, "check", "metrics"], input=text, capture_output=True, check=False
    )
    faults = (done.stdout + done.stderr).decode().splitlines()
    assert faults, "promtool should flag some of etcd's names"
    assert all(fault.startswith("etcd_") for fault in faults), faults
