"""Posts alarms to Prometheus Alertmanager's API v2.

Alertmanager identifies an alert by its labels, forgets its alerts when it restarts, and notifies nobody of an alert
that has ended before its group's next notification. `LIMITS` makes the outbox allow for that.
"""

import re
from datetime import UTC, datetime, timedelta, tzinfo
from http import HTTPStatus
from typing import Any, Final

import requests
from apprise.plugins.custom_json import NotifyJSON

from tidegate_alarms.delivery.outbox import Batch, Entry
from tidegate_alarms.delivery.pacing import Limits
from tidegate_alarms.episodes import REPLACED
from tidegate_alarms.messages import compose

LIMITS: Final = Limits(
    records_max=500,
    bytes_max=2000,
    messages_per_hour_max=3600,
    carries_records=True,
    refresh_ms=30_000,
    hold_ms=360_000,  # more than the default group_interval
)
EXPIRY_MS: Final = 4 * 86_400_000
"""An alert that is not sent again resolves itself after this time, which outlasts a long weekend."""
_PATH: Final = "/api/v2/alerts"
_PORT: Final = 9093


def is_alertmanager(url: str) -> bool:
    """Whether a destination's URL is an Alertmanager's."""
    return url.lower().startswith(("alertmanager://", "alertmanagers://"))


class NotifyAlertmanager(NotifyJSON):  # type: ignore[no-untyped-call]
    """Its URL has the login, headers and options of Apprise's json://."""

    service_name = "Alertmanager"

    def post(self, batch: Batch, zone: tzinfo, now_ms: int) -> bool:
        """Return whether the alerts were accepted. It blocks, and raises `OSError`."""
        origin = (
            f"https://{self.host}:{self.port or 443}" if self.secure else f"http://{self.host}:{self.port or _PORT}"
        )
        response = requests.post(
            origin + self.fullpath.rstrip("/").removesuffix(_PATH) + _PATH,
            json=[_alert(entry, batch, zone, now_ms) for entry in batch.entries],
            headers=self.headers,
            auth=self.request_auth,
            verify=self.verify_certificate,
            timeout=self.request_timeout,
        )
        return HTTPStatus.OK <= response.status_code < HTTPStatus.MULTIPLE_CHOICES


def _alert(entry: Entry, batch: Batch, zone: tzinfo, now_ms: int) -> dict[str, Any]:
    raised = batch.current.get(entry.id, entry.raised)
    last = entry.cleared or raised
    is_resolved = entry.cleared is not None and entry.id not in batch.held
    message = compose([last] if is_resolved or last is raised else [raised, last], batch.bytes_max, zone=zone)
    began_ms = min(raised.began_ms, now_ms)
    ended_ms = max(began_ms, min(last.ended_ms or last.written_ms or now_ms, now_ms))
    annotations = {
        "summary": message.title,
        "description": message.body,
        "sensor": last.display_name or None,
        "message": last.message or None,
        "value": last.value,
        "peak": last.peak,
        "ended_at": _time(ended_ms) if entry.cleared and last.reason != REPLACED else None,
    }
    return {
        "labels": _labels(entry),
        "annotations": {name: str(value) for name, value in annotations.items() if value is not None},
        "startsAt": _time(began_ms),
        "endsAt": _time(ended_ms if is_resolved else now_ms + EXPIRY_MS),
    }


def _labels(entry: Entry) -> dict[str, str]:
    alarm = entry.raised
    labels = {
        "alertname": alarm.rule,
        "alarm_id": alarm.id,
        "site": alarm.site,
        "topic": alarm.topic,
        "device": alarm.device,
        "field": alarm.field,
        "late": "true" if entry.is_late else "",
    }
    for given, value in sorted((entry.labels or {}).items()):
        name = re.sub("[^A-Za-z0-9_]", "_", given)
        while name in labels or not name[:1].isalpha():
            name = f"site_{name}"
        labels[name] = value
    return {name: value for name, value in labels.items() if value}


def _time(time_ms: int) -> str:
    return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)).isoformat(timespec="milliseconds")
