"""Reads a component's metrics and health over real HTTP."""

import http.client
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from prometheus_client.parser import text_string_to_metric_families


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()


@dataclass(frozen=True, slots=True, kw_only=True)
class ScrapedMetric:
    kind: str
    labels: frozenset[str]
    help: str


def get(address: str, path: str, *, method: str = "GET", accept: str = "") -> Answer:
    """One request on a connection of its own."""
    connection = http.client.HTTPConnection(address, timeout=15)
    try:
        connection.request(method, path, headers={"Accept": accept} if accept else {})
        response = connection.getresponse()
        headers = {name.lower(): value for name, value in response.getheaders()}
        return Answer(status=response.status, headers=headers, body=response.read())
    finally:
        connection.close()


def readiness(address: str) -> tuple[int, dict[str, Any]]:
    answer = get(address, "/readyz")
    fields: dict[str, Any] = json.loads(answer.body)
    return answer.status, fields


def scrape(address: str) -> str:
    answer = get(address, "/metrics")
    assert answer.status == 200, answer
    return answer.text


def metrics_in(text: str) -> dict[str, ScrapedMetric]:
    """By name, as in a query: a counter's with `_total`. Labels are those of the samples, without a bucket's `le`."""
    found: dict[str, ScrapedMetric] = {}
    for family in text_string_to_metric_families(text):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = frozenset(label for sample in family.samples for label in sample.labels) - {"le"}
        found[name] = ScrapedMetric(kind=family.type, labels=labels, help=family.documentation)
    return found


def values_in(text: str) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    """Every sample, by its name and labels."""
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def value_of(text: str, name: str, **labels: str) -> float:
    """The sum of a metric's samples that have these labels."""
    wanted = set(labels.items())
    found = [value for (sample, has), value in values_in(text).items() if sample == name and wanted <= has]
    assert found, f"no sample of {name} with {labels}"
    return sum(found)
