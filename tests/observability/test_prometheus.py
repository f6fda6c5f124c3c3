"""A real Prometheus scrapes a real gateway, by the example configuration and with the rules beside it."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.observability.conftest import ObservedGateway
from tests.observability.prometheus import DOCS, Prometheus, dashboard, scraping
from tests.support.waiting import wait_until

pytestmark = pytest.mark.peer("prometheus")


@pytest.fixture(scope="module")
def prometheus(observed: ObservedGateway, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    targets = {part: [address] for part, address in observed.metrics.items()}
    with scraping(targets, tmp_path_factory.mktemp("prometheus")) as server:
        yield server


def test_no_sample_of_a_scrape_is_turned_away(prometheus: Prometheus) -> None:
    targets = prometheus.get("/api/v1/targets")["activeTargets"]
    assert {target["health"] for target in targets} == {"up"}
    assert [target["lastError"] for target in targets] == ["", "", ""]
    kept = prometheus.query("scrape_samples_post_metric_relabeling == scrape_samples_scraped > 30")
    assert len(kept) == 3


def test_it_knows_types_and_meanings(prometheus: Prometheus) -> None:
    metadata = prometheus.get("/api/v1/metadata")
    kinds = {name: entries[0]["type"] for name, entries in metadata.items() if name.startswith("tidegate_")}
    assert "unknown" not in kinds.values()
    assert all(entries[0]["help"] for name, entries in metadata.items() if name.startswith("tidegate_"))


def test_it_evaluates_every_rule(prometheus: Prometheus) -> None:
    def rules() -> list[dict[str, Any]]:
        return [rule for group in prometheus.get("/api/v1/rules")["groups"] for rule in group["rules"]]

    wait_until(lambda: all(rule["health"] == "ok" for rule in rules()), 30, "each rule was evaluated")
    assert len(rules()) > 15
    assert [rule["name"] for rule in rules() if rule["type"] == "alerting" and rule["state"] == "firing"] == []


def test_every_panel_for_scraped_edges_has_data(prometheus: Prometheus) -> None:
    def empty() -> list[str]:
        panels = [one for one in dashboard("edges")["panels"] if one["type"] != "row"]
        return [one["title"] for one in panels if not any(map(prometheus.draw, one["targets"]))]

    wait_until(empty, 60, "every panel has data", every_s=1, holds=lambda titles: not titles)


def test_the_lag_of_a_group_is_as_the_documentation_asks_for_it(prometheus: Prometheus) -> None:
    text = (DOCS / "reference" / "metrics.md").read_text(encoding="utf-8")
    found = re.search(r"^    sum by \(group, topic\) \($.*?^    \)$", text, re.MULTILINE | re.DOTALL)
    assert found is not None
    (lag,) = prometheus.query(found[0])
    assert lag["metric"] == {"group": "readers", "topic": "events"}
    assert float(lag["value"][1]) == 0
