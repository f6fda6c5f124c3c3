"""Tests that docs/reference/metrics.md, the alert rules and the dashboard name exactly the metrics that the components
serve.
"""

import re
from pathlib import Path
from typing import Any

import pytest

import tidegate_bridge.metrics
import tidegate_core.metrics
import tidegate_edge.metrics
import tidegate_sinks.metrics
from tests.observability.conftest import ObservedGateway
from tests.observability.prometheus import DASHBOARDS, dashboard
from tests.observability.scrape import ScrapedMetric, metrics_in
from tidegate_devtools.alert_rules import TEMPLATE
from tidegate_runtime.observability.metric import Metric

DOCS = Path(__file__).parents[2] / "docs"
RULES = DOCS / "prometheus" / "alerts.yml"

DESCRIBED: dict[str, tuple[Metric, ...]] = {
    "edge": tidegate_edge.metrics.METRICS,
    "bridge": tidegate_bridge.metrics.METRICS,
    "core": tidegate_core.metrics.METRICS,
}

_ROW = re.compile(r"^\| `(\w+)` \| (\w+) \| ([\w, ]*) \| (\w*) \| (.+) \|$", re.MULTILINE)
_METRIC = re.compile(r"\b(?:tidegate|process|python)_[a-z0-9_]+\b")
_OF_HISTOGRAMS = re.compile(r"_(bucket|count|sum)$")


def documented() -> dict[str, dict[str, tuple[str, frozenset[str], str, str]]]:
    """By section and name: type, labels, unit and meaning."""
    text = (DOCS / "reference" / "metrics.md").read_text(encoding="utf-8")
    sections = re.split(r"^## ", text, flags=re.MULTILINE)[1:]
    found: dict[str, dict[str, tuple[str, frozenset[str], str, str]]] = {}
    for section in sections:
        rows = _ROW.findall(section)
        title = section.split("\n", 1)[0]
        found[title] = {
            name: (kind, frozenset(labels.split(", ")) - {""}, unit, meaning)
            for name, kind, labels, unit, meaning in rows
        }
        assert len(found[title]) == len(rows), f"{title} names a metric twice"
    return found


def scraped(observed: ObservedGateway) -> dict[str, dict[str, ScrapedMetric]]:
    return {part: metrics_in(text) for part, text in observed.scrapes().items()}


@pytest.mark.slow
@pytest.mark.parametrize("part", list(DESCRIBED))
def test_the_documentation_names_every_metric_of_a_part_and_no_other(observed: ObservedGateway, part: str) -> None:
    pages = documented()
    assert set(pages[part.capitalize()]) | set(pages["Every component"]) == set(scraped(observed)[part])


@pytest.mark.parametrize("part", list(DESCRIBED))
def test_what_a_part_serves_is_what_its_module_describes(observed: ObservedGateway, part: str) -> None:
    served = scraped(observed)[part]
    for metric in DESCRIBED[part]:
        assert served[metric.name].kind == metric.kind.value
        assert served[metric.name].help == metric.help
        assert served[metric.name].labels <= set(metric.labels), metric.name
    assert {name for name in served if name.startswith(f"tidegate_{part}_")} == {one.name for one in DESCRIBED[part]}


@pytest.mark.parametrize("part", list(DESCRIBED))
def test_type_labels_unit_and_meaning_are_documented_as_they_are(part: str) -> None:
    page = documented()[part.capitalize()]
    for metric in DESCRIBED[part]:
        kind, labels, unit, meaning = page[metric.name]
        assert kind == metric.kind.value, metric.name
        assert labels == set(metric.labels), metric.name
        assert meaning == metric.help, metric.name
        base = metric.name.removesuffix("_total")
        expected = next((unit for unit in ("seconds", "bytes") if re.search(rf"_{unit}(_max)?$", base)), "")
        assert unit == expected, metric.name


@pytest.mark.parametrize(
    "metric", [metric for metrics in DESCRIBED.values() for metric in metrics], ids=lambda m: m.name
)
def test_names_follow_the_conventions_of_prometheus(metric: Metric) -> None:
    assert re.fullmatch(r"tidegate_(edge|bridge|core)(_[a-z0-9]+)+", metric.name)
    assert not re.search(r"_(ms|milliseconds|kb|mb|percent|count|sum|bucket|info)(_|$)", metric.name)
    assert metric.help.endswith((".", "; 0 if empty."))
    assert not set(metric.labels) & {"le", "quantile", "instance", "job", "device", "client_id"}
    assert "|" not in metric.help, "it stands in a table"


def metrics_named(text: str) -> set[str]:
    """In PromQL; a histogram's series stand for the histogram."""
    return {_OF_HISTOGRAMS.sub("", name) for name in _METRIC.findall(text)}


def all_metrics(observed: ObservedGateway) -> set[str]:
    return {name for metrics in scraped(observed).values() for name in metrics}


def panels() -> list[dict[str, Any]]:
    return [panel for name in DASHBOARDS for panel in dashboard(name)["panels"] if panel["type"] != "row"]


def test_every_panel_asks_for_metrics_that_are_there(observed: ObservedGateway) -> None:
    known = all_metrics(observed)
    assert len(panels()) > 20
    for panel in panels():
        assert panel["targets"], panel["title"]
        for target in panel["targets"]:
            names = metrics_named(target["expr"])
            assert names, target["expr"]
            assert names <= known, panel["title"]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_panels_lie_beside_each_other_and_have_numbers_of_their_own(name: str) -> None:
    board = dashboard(name)
    cells: set[tuple[int, int]] = set()
    for panel in board["panels"]:
        box = panel["gridPos"]
        own = {(box["x"] + dx, box["y"] + dy) for dx in range(box["w"]) for dy in range(box["h"])}
        assert not own & cells, panel["title"]
        assert box["x"] + box["w"] <= 24, panel["title"]
        cells |= own
    numbers = [panel["id"] for panel in board["panels"]]
    assert len(set(numbers)) == len(numbers)


def test_the_dashboard_asks_whichever_prometheus_is_chosen() -> None:
    for panel in panels():
        assert {target["datasource"]["uid"] for target in panel["targets"]} == {"${datasource}"}


def test_every_alert_asks_for_metrics_that_are_there(observed: ObservedGateway) -> None:
    named = metrics_named(RULES.read_text(encoding="utf-8"))
    assert named
    assert named <= all_metrics(observed) | {metric.name for metric in tidegate_sinks.metrics.METRICS}


def test_every_alert_has_a_case_that_fires_and_one_that_does_not() -> None:
    """test_causes.py has these cases for the rules that are generated whole."""
    alerts = re.findall(r"- alert: (\w+)", TEMPLATE.read_text(encoding="utf-8"))
    tests = (DOCS / "prometheus" / "alerts.test.yml").read_text(encoding="utf-8")
    checks = re.findall(r'alertname="(\w+)".*\n +eval_time: .*\n +exp_samples: (\[.*\])', tests)
    assert alerts
    assert {alert for alert, samples in checks if samples != "[]"} == set(alerts)
    assert {alert for alert, samples in checks if samples == "[]"} == set(alerts)


def test_every_alert_says_what_to_do_first() -> None:
    rules = RULES.read_text(encoding="utf-8").split("- alert: ")[1:]
    for rule in rules:
        for part in ("severity:", "summary:", "description:", "First:"):
            assert part in rule, rule.split("\n", 1)[0]


def test_the_scrape_configuration_has_every_part() -> None:
    text = (DOCS / "prometheus" / "prometheus.yml").read_text(encoding="utf-8")
    assert set(re.findall(r"job_name: tidegate-(\w+)", text)) == {*DESCRIBED, "sink"}
