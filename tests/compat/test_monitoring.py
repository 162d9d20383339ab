"""Every metric and label that the dashboard and the alert rules use is exported.

Also checks the Prometheus configurations in the documentation.
"""

import json
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.quota_pb2 import PrefixQuota
from tests.compat.test_metrics import raw_call
from tests.conftest import StartMember
from tests.support.compat.scrape import TIMEOUT_S, Scrape, scrape_member
from tests.support.members import running_cluster, rusd_command
from tests.support.requirements import require_program
from tests.support.standby.harness import call

ROOT = Path(__file__).parents[2]
MONITORING_DIR = ROOT / "rusd/data"
RULES = MONITORING_DIR / "rules.yml"
DASHBOARD = MONITORING_DIR / "dashboard.json"
RULES_TEST = ROOT / "tests/compat/rules_test.yml"
PROMETHEUS_CONFIGS = re.findall(
    r"^```yaml\n(.*?)^```$",
    (ROOT / "docs/reference/metrics.md").read_text(),
    re.DOTALL | re.MULTILINE,
)

_METRIC_SELECTOR = re.compile(
    r"\b((?:etcd|rusd|grpc|process|os|python)_[a-z0-9_]+)(?:\{([^}]*)\})?(?=[^a-z0-9_]|$)"
)
_LABEL_MATCHER = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)")
_TARGET_LABELS = frozenset(("job", "instance", "namespace", "cluster"))
"""Labels that Prometheus adds."""


def promql_expressions() -> list[str]:
    """Returns every PromQL expression in the alerting rules and the dashboard."""
    groups = yaml.safe_load(RULES.read_text())["groups"]
    found = [rule["expr"] for group in groups for rule in group["rules"]]
    dashboard = json.loads(DASHBOARD.read_text())
    for panel in dashboard["panels"]:
        found += [target["expr"] for target in panel.get("targets", ())]
    found += [each["query"]["query"] for each in dashboard["templating"]["list"][1:]]
    return found


def metric_selectors() -> Iterator[tuple[str, frozenset[str]]]:
    """Yields each metric in the expressions, with the labels in its selector."""
    for expression in promql_expressions():
        names = list(_METRIC_SELECTOR.finditer(expression))
        assert names or "up{" in expression, expression
        for match in names:
            if match[1] not in _GRPC_LABELS | _TLS_ONLY_METRICS:
                yield match[1], frozenset(_LABEL_MATCHER.findall(match[2] or ""))


_GRPC_LABELS = frozenset(("grpc_type", "grpc_service", "grpc_method", "grpc_code"))
_TLS_ONLY_METRICS = frozenset(
    ("rusd_certificate_expiry_timestamp_seconds", "rusd_certificate_warning_seconds")
)
"""Metrics that are exported only if certificates are configured."""


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> Scrape:
    """A scrape of one member of a two-member cluster with `--metrics extensive`."""
    directory = tmp_path_factory.mktemp("monitored")
    with running_cluster(rusd_command(), directory, 2, ("--metrics", "extensive")) as cluster:
        member = cluster.members[0]
        call(member, PrefixQuota(max_keys=10))
        alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.CORRUPT)
        with member.channel() as channel:
            raw_call(channel, "KV/Put", rpc.PutRequest(key=b"k"))
            raw_call(channel, "Maintenance/Alarm", alarm)
        return scrape_member(member)


def test_queried_metrics_and_labels_are_exported(exported: Scrape) -> None:
    selectors = list(metric_selectors())
    assert len({name for name, _ in selectors}) > 40
    for name, labels in selectors:
        found = exported.label_sets(name)
        assert found, f"{name} is not served"
        assert all(labels - _TARGET_LABELS <= label_set for label_set in found), (
            f"{name} has no labels {labels}"
        )


def test_grouping_labels_are_exported(exported: Scrape) -> None:
    for expression in promql_expressions():
        names = {match[1] for match in _METRIC_SELECTOR.finditer(expression)} - _GRPC_LABELS
        for grouped in re.findall(r"\bby \(([^)]*)\)", expression):
            required = {label.strip() for label in grouped.split(",")} - _TARGET_LABELS
            for name in names:
                assert all(required <= label_set for label_set in exported.label_sets(name)), (
                    required,
                    name,
                )


def test_alerts_have_unique_name_severity_and_summary() -> None:
    rules: list[dict[str, Any]] = [
        rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]
    ]
    assert len({rule["alert"] for rule in rules}) == len(rules)
    for rule in rules:
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["annotations"]["summary"]


@pytest.mark.soak_except("check")
@pytest.mark.parametrize(
    "arguments",
    [("check", "rules", "--lint=all", "--lint-fatal", RULES), ("test", "rules", RULES_TEST)],
    ids=["check", "test"],
)
def test_alerting_rules_pass_promtool(arguments: tuple[str | Path, ...]) -> None:
    promtool = require_program("promtool", "apt install prometheus")
    result = subprocess.run([promtool, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_documented_scrape_config_selects_member_pods() -> None:
    (rule,) = (
        rule
        for text in PROMETHEUS_CONFIGS
        for scraped in yaml.safe_load(text)["scrape_configs"]
        for rule in scraped.get("relabel_configs", ())
        if rule.get("action") == "keep"
    )
    manifests = yaml.safe_load_all((ROOT / "cluster/kubernetes/rusd.yaml").read_text())
    (pod,) = (each["spec"]["template"] for each in manifests if each["kind"] == "StatefulSet")
    label, port = rule["regex"].split(";")
    assert pod["metadata"]["labels"] == {"app.kubernetes.io/name": label}
    assert port in {each["name"] for each in pod["spec"]["containers"][0]["ports"]}


@pytest.mark.parametrize("text", PROMETHEUS_CONFIGS, ids=["addresses", "pods"])
def test_documented_prometheus_configs_pass_promtool(text: str, tmp_path: Path) -> None:
    promtool = require_program("promtool", "apt install prometheus")
    # Debian builds promtool without Kubernetes service discovery.
    known = text.replace("kubernetes_sd_configs: [{role: pod}]", "static_configs: []")
    (tmp_path / "prometheus.yml").write_text(known)
    (tmp_path / RULES.name).symlink_to(RULES)
    for name in re.findall(r"_file: ([\w.-]+)", text):
        (tmp_path / name).touch()  # promtool checks that the files of tls_config exist.
    command = (promtool, "check", "config", "prometheus.yml")
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_rusd_metric_names_pass_promtool_lint(start_member: StartMember) -> None:
    """Some etcd names fail the lint: counters without `_total`, and gauges with it."""
    promtool = require_program("promtool", "apt install prometheus")
    member = start_member(rusd_command(), "--metrics", "extensive")
    with urllib.request.urlopen(f"{member.client_url}/metrics", timeout=TIMEOUT_S) as response:
        text = response.read()
    result = subprocess.run(
        [promtool, "check", "metrics"], input=text, capture_output=True, check=False
    )
    problems = (result.stdout + result.stderr).decode().splitlines()
    assert problems, "promtool should flag some of etcd's names"
    assert all(problem.startswith("etcd_") for problem in problems), problems
