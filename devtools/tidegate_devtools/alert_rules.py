"""Generates docs/prometheus/alerts.yml from the list of causes and `alerts.template.yml`.

The template has the queries and descriptions. It has no severity, and it names each threshold as `@{NAME}`, or as
`@{NAME:unit}` to convert it. A cause that has a summary and is not in the template gets a rule from its definition.
"""

import json
import re
import sys
from pathlib import Path
from typing import Final

from tidegate_runtime import causes
from tidegate_runtime.causes import CAUSES, Cause, Severity
from tidegate_runtime.kafka_client.topic_settings import RETENTION_NEARLY_USED

TEMPLATE: Final = Path(__file__).with_name("alerts.template.yml")

_FACTORS: Final = {"": 1, "s": 1e-3, "minutes": 1 / 60_000, "days": 1 / 86_400_000, "percent": 100}
_THRESHOLD: Final = re.compile(r"@\{(\w+):?(\w*)\}")
_RULE_HEAD: Final = re.compile(r"(- alert: Tidegate(\w+)\n.*?\n)(?= {8}annotations:)", re.DOTALL)
_HEADER: Final = "# Generated from Tidegate's list of causes, which `tidegate status` and `tidegate doctor` use too.\n"
_REPORTED_RULE: Final = """
      - alert: Tidegate{alert}
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{{cause="{kind}"}}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        annotations:
          summary: {summary}
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            {remedy}
"""


def alert_rules() -> str:
    """Return the content of alerts.yml.

    Raises:
        ValueError: the template and the list of causes do not match.
    """
    text = TEMPLATE.read_text(encoding="utf-8")
    written = {alert for _, alert in _RULE_HEAD.findall(text)}
    for cause in CAUSES:
        text += "".join(_reported_rule(cause, alert) for alert in cause.alerts if alert not in written)
    text = _RULE_HEAD.sub(lambda head: f"{head[1]}        labels:\n          severity: {_severity(head[2])}\n", text)
    return _HEADER + _THRESHOLD.sub(lambda found: _threshold(*found.groups()), text)


def _reported_rule(cause: Cause, alert: str) -> str:
    if not (cause.test and cause.summary and cause.remedy):
        raise ValueError(f"Tidegate{alert} needs a rule in {TEMPLATE.name}, or a cause with test, summary and remedy")
    summary = json.dumps(f"Edge {{{{ $labels.edge }}}} {cause.summary}")
    remedy = cause.remedy[0].lower() + cause.remedy[1:]
    return _REPORTED_RULE.format(alert=alert, kind=cause.kind, summary=summary, remedy=remedy)


def _severity(alert: str) -> str:
    are_critical = {cause.severity is Severity.CRITICAL for cause in CAUSES if alert in cause.alerts}
    if len(are_critical) != 1:
        raise ValueError(f"Tidegate{alert} needs at least one cause, and its causes must agree on the severity")
    return "critical" if are_critical.pop() else "warning"


def _threshold(name: str, unit: str) -> str:
    thresholds = vars(causes) | {"RETENTION_NEARLY_USED": RETENTION_NEARLY_USED}
    return f"{thresholds[name] * _FACTORS[unit]:.12g}"


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(alert_rules(), encoding="utf-8")
