"""Scrapes a member's /metrics, and parses it with the Prometheus client's parser."""

import urllib.request
from dataclasses import dataclass
from urllib.error import HTTPError

from prometheus_client.parser import text_string_to_metric_families

from tests.support.members import Member

TIMEOUT_S = 30.0
_no_proxy_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclass(frozen=True, slots=True)
class Scrape:
    """The metrics of one scrape."""

    types: dict[str, str]
    """Metric type by query name. A counter's name ends in `_total` if it does in etcd."""
    samples: dict[str, list[tuple[dict[str, str], float]]]
    """(labels, value) pairs by sample name."""

    def __call__(self, name: str, **labels: str) -> float:
        """Returns the sum of the samples with these labels. Asserts that there is one."""
        values = [
            value
            for sample_labels, value in self.samples.get(name, ())
            if labels.items() <= sample_labels.items()
        ]
        assert values, f"no sample of {name} {labels}"
        return sum(values)

    def label_sets(self, name: str) -> set[frozenset[str]]:
        """Returns the distinct sets of label names among a metric's samples."""
        return {
            frozenset(sample_labels)
            for sample in (name, f"{name}_bucket")
            for sample_labels, _ in self.samples.get(sample, ())
        }


def scrape_port(port: int) -> Scrape:
    """Scrapes /metrics on a local port."""
    try:
        with _no_proxy_opener.open(
            f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT_S
        ) as response:
            content_type = response.headers["Content-Type"]
            text = response.read().decode()
    except HTTPError as error:
        raise AssertionError(f"{error}: {error.read()!r}") from error
    assert content_type.startswith("text/plain; version=0.0.4"), content_type
    return parse_metrics(text)


def scrape_member(member: Member) -> Scrape:
    """Scrapes /metrics on the member's client URL."""
    return scrape_port(member.port)


def parse_metrics(text: str) -> Scrape:
    """Parses the Prometheus text exposition format."""
    types = dict[str, str]()
    samples = dict[str, list[tuple[dict[str, str], float]]]()
    declared = {line.split()[2]: line.split()[3] for line in text.splitlines() if "# TYPE" in line}
    for family in text_string_to_metric_families(text):
        # The parser strips `_total` from counter names.
        name = family.name if family.name in declared else f"{family.name}_total"
        types[name] = declared[name]
        for sample in family.samples:
            samples.setdefault(sample.name, []).append((sample.labels, sample.value))
    return Scrape(types, samples)
