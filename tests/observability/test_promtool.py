"""Runs promtool, Prometheus's own checker, on the components' metrics and on the alert rules."""

import json
from pathlib import Path

import pytest

from tests.observability.conftest import ObservedGateway
from tests.observability.prometheus import DASHBOARDS, dashboard
from tests.observability.promtool import PROMETHEUS, promtool
from tests.observability.scrape import get

pytestmark = pytest.mark.peer("promtool")


@pytest.mark.parametrize("part", ["core", "bridge", "edge"])
def test_promtool_finds_nothing_in_a_scrape(observed: ObservedGateway, part: str) -> None:
    scrape = get(observed.metrics[part], "/metrics").body
    result = promtool("check", "metrics", standard_input=scrape)
    assert (result.returncode, result.stdout) == (0, b"")


def test_promtool_would_have_found_something() -> None:
    result = promtool("check", "metrics", standard_input=b"# TYPE a_milliseconds gauge\na_milliseconds 1\n")
    assert result.returncode != 0


def test_the_rules_are_rules() -> None:
    result = promtool("check", "rules", "alerts.yml")
    assert result.returncode == 0, result.stdout.decode()


def test_the_rules_do_what_their_tests_say() -> None:
    result = promtool("test", "rules", "alerts.test.yml")
    assert result.returncode == 0, result.stdout.decode()


def test_the_example_configuration_is_one() -> None:
    result = promtool("check", "config", "prometheus.yml")
    assert result.returncode == 0, result.stdout.decode()


def test_what_the_dashboard_asks_is_promql(tmp_path: Path) -> None:
    panels = [panel for name in DASHBOARDS for panel in dashboard(name)["panels"]]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    rules = [
        {"record": f"panel:{number}", "expr": query.replace("$__rate_interval", "5m")}
        for number, query in enumerate(queries)
    ]
    path = tmp_path / "rules.yml"
    path.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))  # JSON is YAML too
    result = promtool("check", "rules", str(path))
    assert result.returncode == 0, result.stdout.decode()
    assert len(rules) > 40


def test_a_week_of_ordinary_faults_wakes_nobody(tmp_path):
    """In each day, cut to 130 minutes, a link is gone for 25 and its backlog drains; a node and a bridge restart."""
    minutes = range(7 * 130)

    def away(minute):
        return minute % 130 - 100 if 100 < minute % 130 <= 125 else 0

    edge = '{instance="edge", edge="oslo-3"}'
    series = {
        f"tidegate_edge_uplink_up{edge}": lambda at: not away(at),
        f"tidegate_edge_backlog_bytes{edge}": lambda at: 1_000 * away(at),
        f"tidegate_edge_backlog_oldest_age_seconds{edge}": lambda at: 60 * away(at),
        'tidegate_bridge_edge_online{edge="far"}': lambda at: not away(at),
        'tidegate_bridge_edge_last_online_timestamp_seconds{edge="far"}': lambda at: 60 * (at - away(at)),
        'tidegate_bridge_edge_backlog_bytes{edge="far"}': lambda at: 25_000 * (at % 130 == 126),
        'tidegate_bridge_edge_clock_offset_seconds{edge="far"}': lambda at: 1_500 * (at % 130 == 126),
        'up{job="tidegate-core"}': lambda at: at % 130 != 10,
        "tidegate_core_partition_replicas_behind": lambda at: 10 <= at % 130 < 14,
        "tidegate_bridge_core_connections": lambda at: at % 130 != 50,
    }
    inputs = [{"series": name, "values": " ".join(str(int(of(at))) for at in minutes)} for name, of in series.items()]
    check = {"expr": 'count_over_time(ALERTS{alertstate="firing"}[910m])', "eval_time": "910m", "exp_samples": []}
    week = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
    (tmp_path / "week.yml").write_text(json.dumps({"rule_files": [str(PROMETHEUS / "alerts.yml")], "tests": [week]}))
    result = promtool("test", "rules", str(tmp_path / "week.yml"))
    assert result.returncode == 0, result.stdout.decode()
