"""Tests what a real Alertmanager, with the manual's configuration, passes on to a pager."""

import json
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.alarms.receivers import cleared, peer_server, raised, webhook
from tests.support.pages import get
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tidegate_alarms.cluster import wall_ms
from tidegate_alarms.delivery.alertmanager import LIMITS
from tidegate_alarms.delivery.outbox import Batch, Entry, Outbox
from tidegate_alarms.delivery.recipients import recipients_of
from tidegate_alarms.destination import Destination
from tidegate_alarms.notifier import notifiers_of
from tidegate_alarms.notify import Notify

pytestmark = pytest.mark.peer("prometheus-alertmanager")
PAGE = Path(__file__).parents[2] / "docs/data/alertmanager.md"
HOUR_MS = 3_600_000


class Rig:
    def __init__(self, directory, pager):
        self.directory, self.pager, self.at = directory, pager, f"127.0.0.1:{free_port()}"
        self.destination = Destination(recipients_of(f"alertmanager://{self.at}")[0])
        self.now_ms, self.began_ms = wall_ms(), wall_ms() - HOUR_MS
        self.outbox = Outbox(LIMITS, lambda *_: True, (), self.now_ms)

    def running(self, *, is_defrosting=False):
        hour = datetime.now(UTC).hour + (0 if is_defrosting else 12)
        times = [{"start_time": f"{h % 24:02}:00", "end_time": f"{h % 24 + 1:02}:00"} for h in (hour, hour + 1)]
        config = re.search("```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
        changes = {
            "times": times,
            "location": "UTC",
            "group_interval": "200ms",
            "pagerduty_configs": [{"routing_key": "key", "url": self.pager.url}],
        }
        for key, value in changes.items():
            config, count = re.subn(f" {key}: .*", f" {key}: {json.dumps(value)}", config)
            assert count == 1
        (path := self.directory / "alertmanager.yml").write_text(config)
        flags = [f"--config.file={path}", f"--storage.path={self.directory}/data", f"--web.listen-address={self.at}"]
        ready = f"http://{self.at}/-/ready"
        return peer_server(self.directory, ready, "prometheus-alertmanager", *flags, "--cluster.listen-address=")

    def send(self, *records, after_ms=0):
        self.now_ms += after_ms
        self.outbox.take(records, self.now_ms)
        while batch := self.outbox.next_batch(self.now_ms):
            assert self.destination.send(batch) is None
            self.outbox.confirm(batch, self.now_ms)

    def alerts(self):
        return {one["labels"]["alarm_id"]: one for one in json.loads(get(f"http://{self.at}/api/v2/alerts"))}

    def pages(self, count):
        wait_until(lambda: len(self.pager.posts) >= count, 60, "the pager is called")
        return sorted((re.search(r"alarm_id = (\w+)", str(one))[1], one["event_action"]) for one in self.pager.posts)


@pytest.fixture
def rig(tmp_path):
    with webhook() as pager:
        yield Rig(tmp_path, pager)


def ms(text):
    return round(1000 * datetime.fromisoformat(text).timestamp())


def test_an_incident_is_resolved_after_new_labels_and_the_sensors_next_alarm_is_another(rig):
    first, second = (raised(name, rig.began_ms, topic="freezers/1") for name in "ab")
    with rig.running():
        rig.outbox.relabel({"shop": {"sales-region": "north", "site": "mall"}})
        rig.send(first)
        alert = rig.alerts()["a"]
        assert alert["labels"].items() >= {"site": "shop", "sales_region": "north", "site_site": "mall"}.items()
        assert ms(alert["startsAt"]) == rig.began_ms
        assert ms(alert["endsAt"]) > rig.now_ms + 72 * HOUR_MS
        rig.pages(1)
        rig.outbox.relabel({})
        rig.send(cleared(first, rig.began_ms + 1000), second)
        assert rig.pages(3) == [("a", "resolve"), ("a", "trigger"), ("b", "trigger")]
        assert (len({one["dedup_key"] for one in rig.pager.posts}), list(rig.alerts())) == (2, ["b"])


def test_an_edit_of_the_rule_changes_an_open_alerts_annotations_and_makes_no_second_alert(rig):
    alarm = raised("a", rig.began_ms, severity="warning", message="Go.", sensor_name="wall")
    with rig.running():
        rig.send(alarm)
        rig.pages(1)
        rig.outbox.reconcile({"a": alarm.model_copy(update={"severity": "critical", "message": "Run."})}, rig.now_ms)
        rig.send(after_ms=LIMITS.refresh_ms)
        (alert,) = json.loads(get(f"http://{rig.at}/api/v2/alerts"))
        assert alert["labels"]["severity"] == "warning"
        assert alert["annotations"].items() >= {"sensor": "wall", "message": "Run."}.items()
        assert alert["annotations"]["description"].endswith("What to do: Run.")
        rig.send(cleared(alarm, rig.began_ms + 1000))
        assert (rig.pages(2), rig.alerts()) == ([("a", "resolve"), ("a", "trigger")], {})


def test_a_defrost_window_hides_only_what_ends_in_it_and_a_restart_loses_nothing(rig):
    defrost, broken, late = (raised(name, rig.began_ms, rule="freezer too warm") for name in ("a", "broken", "late"))
    with rig.running(is_defrosting=True):
        rig.send(defrost, broken)
        rig.send(late, cleared(late, rig.began_ms + 1000))
        rig.pages(1)
        rig.send(cleared(defrost, rig.now_ms), after_ms=LIMITS.hold_ms)
        assert rig.pages(2) == [("late", "resolve"), ("late", "trigger")]
    rig.pager.posts.clear()
    with rig.running():
        assert rig.alerts() == {}
        rig.send(after_ms=LIMITS.refresh_ms)
        assert (rig.pages(1), list(rig.alerts())) == ([("broken", "trigger")], ["broken"])


def test_alertmanager_ignores_an_ended_alert_so_a_late_excursion_fires_for_a_while(rig):
    ignored, late, ended_ms = raised("x", rig.began_ms), raised("late", rig.began_ms, late=True), rig.began_ms + 1000
    with rig.running():
        assert rig.destination.send(Batch([Entry(raised=ignored, cleared=cleared(ignored, ended_ms))], 1000)) is None
        rig.send(late)
        rig.send(cleared(late, ended_ms), after_ms=LIMITS.refresh_ms)
        assert ms(rig.alerts()["late"]["annotations"]["ended_at"]) == ended_ms
        rig.pages(1)
        rig.send(after_ms=LIMITS.hold_ms)
        assert rig.pages(2) == [("late", "resolve"), ("late", "trigger")]


async def test_a_notice_about_the_service_is_resolved_by_its_next_process(rig, tmp_path):
    tables, notice = [Notify(url=f"alertmanager://{rig.at}")], raised("down", rig.began_ms, rule="status", site="")
    with rig.running():
        await notifiers_of(tables, folder=tmp_path)[0].send([notice])
        rig.pages(1)
        await notifiers_of(tables, folder=tmp_path)[0].send([cleared(notice, rig.now_ms)])
        assert (rig.pages(2), rig.alerts()) == ([("down", "resolve"), ("down", "trigger")], {})


def test_a_test_message_leaves_no_incident_open(rig):
    with rig.running():
        notifiers_of([Notify(url=f"alertmanager://{rig.at}/api/v2/alerts")])[0].send_test()
        assert (rig.pages(2), rig.alerts()) == ([("test", "resolve"), ("test", "trigger")], {})
