"""A real Prometheus scrapes a real gateway, by the example configuration and with the rules beside it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.observability.conftest import ObservedGateway
from tests.observability.scrape import get
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, accepts_connections
from tests.support.waiting import wait_until

DOCS = Path(__file__).parents[2] / "docs"

pytestmark = pytest.mark.peer("prometheus")


class Prometheus:
    def __init__(self, port: int) -> None:
        self._port = port
        self._address = f"127.0.0.1:{port}"

    def is_ready(self) -> bool:
        return accepts_connections(self._port) and get(self._address, "/-/ready").status == 200

    def get(self, path: str) -> Any:
        answer = json.loads(get(self._address, path).body)
        assert answer["status"] == "success", (path, answer)
        return answer["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self.get(f"/api/v1/query?query={quote(expression)}")["result"]
        return found


@pytest.fixture(scope="module")
def prometheus(observed: ObservedGateway, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    """It has scraped each part at least once."""
    program = require_peer("prometheus")
    directory = tmp_path_factory.mktemp("prometheus")
    text = (DOCS / "prometheus" / "prometheus.yml").read_text(encoding="utf-8").replace("15s", "1s")
    for part, address in observed.metrics.items():
        text, count = re.subn(rf"(job_name: tidegate-{part}\n.*\n.*targets: )\[.*\]", rf'\1["{address}"]', text)
        assert count == 1, part
    (directory / "prometheus.yml").write_text(text)
    (directory / "alerts.yml").write_bytes((DOCS / "prometheus" / "alerts.yml").read_bytes())
    port = free_port()
    command = [program, f"--config.file={directory / 'prometheus.yml'}", f"--storage.tsdb.path={directory / 'data'}"]
    with Process([*command, f"--web.listen-address=127.0.0.1:{port}"], directory / "prometheus.log") as process:
        server = Prometheus(port)
        wait_until(server.is_ready, 60, "Prometheus is ready")
        wait_until(lambda: len(server.query('up{job=~"tidegate-.*"} == 1')) == 3, 60, "it has scraped all parts")
        yield server
        assert process.running(), process.output()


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


def test_every_panel_of_the_dashboard_can_be_drawn(prometheus: Prometheus) -> None:
    board = json.loads((DOCS / "grafana" / "tidegate.json").read_text(encoding="utf-8"))
    for panel in board["panels"]:
        for target in panel.get("targets", ()):
            prometheus.query(target["expr"].replace("$__rate_interval", "5s"))


def test_the_lag_of_a_group_is_as_the_documentation_asks_for_it(prometheus: Prometheus) -> None:
    text = (DOCS / "reference" / "metrics.md").read_text(encoding="utf-8")
    found = re.search(r"^    sum by \(group, topic\) \($.*?^    \)$", text, re.MULTILINE | re.DOTALL)
    assert found is not None
    (lag,) = prometheus.query(found[0])
    assert lag["metric"] == {"group": "readers", "topic": "events"}
    assert float(lag["value"][1]) == 0
