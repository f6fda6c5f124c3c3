"""Destinations select alarms by severity, and no selection loses one."""

import itertools
import json
import os
import subprocess
import sys

import pytest
from pydantic import ValidationError

from tests.alarms.receivers import cleared, raised
from tests.alarms.rig import SILENT, WARM, Rig
from tests.support.commits import V0_6_0
from tidegate.alarms import Alarm
from tidegate_admin.observe.state.model import Alert, Health
from tidegate_alarms.delivery.alertmanager import LIMITS, _labels
from tidegate_alarms.delivery.outbox import Entry, Outbox
from tidegate_alarms.delivery.pacing import Limits
from tidegate_alarms.delivery.routing import Route, Routing
from tidegate_alarms.findings import _problem
from tidegate_alarms.messages import compose
from tidegate_alarms.notices import about_destinations
from tidegate_alarms.notify import Notify
from tidegate_alarms.severities import LEVELS, rated
from tidegate_alarms.wording import describe
from tidegate_runtime import causes

PAGER, MAIL = {"name": "pager", "severity": "critical"}, {"name": "mail", "severity": ["warning"]}


def tables_of(*settings):
    return [Notify(url=f"http://127.0.0.1/{number}", **one) for number, one in enumerate(settings)]


def told(alarm, *settings):
    """Return the audience, after checking that the notifiers decide the same."""
    tables = tables_of(*settings)
    audience = Routing(tables, {}).of_alarm(alarm)
    assert [one.name for one in tables if Route(one, tables).wants(alarm, {})] == list(audience.names)
    return (*audience.names, *(() if audience.is_chosen else ["fallback"]))


def test_a_word_means_that_or_higher_and_a_list_exactly_those():
    tables = PAGER, MAIL, {"name": "chat", "severity": "warning"}, {"name": "log"}
    assert [told(raised(severity=one), *tables) for one in LEVELS] == [
        ("log",),
        ("mail", "chat", "log"),
        ("pager", "chat", "log"),
    ]


@pytest.mark.parametrize("given", ["error", "Critical", [], ["info", 3], 2, {"a": 1}, [["info"]]])
def test_anything_else_is_refused(given):
    with pytest.raises(ValidationError, match='give "info", "warning" or "critical"'):
        tables_of({"severity": given})


def test_the_fallback_is_the_destination_with_the_nearest_severity():
    assert told(raised(severity="info"), PAGER, MAIL) == ("mail", "fallback")
    assert told(raised(severity="info"), PAGER, {"name": "doors", "rules": ["door"]}) == ("doors", "fallback")
    assert told(raised(severity="info"), PAGER | {"sites": ["shop"], "rules": ["warm"]}) == ("pager", "fallback")
    assert told(raised(severity="info"), PAGER | {"sites": ["other"]}) == ("fallback",)


def test_no_selection_by_severity_leaves_an_alarm_without_a_recipient():
    limits = [
        {},
        {"rules": ["warm"]},
        {"rules": ["status"]},
        {"sites": ["shop"]},
        {"sites": ["shop"], "rules": ["warm"]},
    ]
    notice = {"rule": "status", "unapplied_rules": ("warm",)}
    kinds = [{}, notice, notice | {"topic": ""}, {"rule": "status", "topic": "", "site": ""}]
    for first, second, kind, severity in itertools.product(limits, limits, kinds, LEVELS):
        alarm, plain = raised(severity=severity, **kind), [first | {"name": "pager"}, second | {"name": "mail"}]
        if told(alarm, *plain) != ("fallback",):
            assert told(alarm, first | PAGER, second | MAIL) != ("fallback",)


def test_the_notice_that_the_service_cannot_work_reaches_everybody_if_nobody_asks_for_it():
    tables, notice = tables_of(MAIL, {"rules": ["warm"]}), raised(rule="status", topic="", site="")
    assert [Route(one, tables).wants_directly(notice, {}) for one in tables] == [True, True]


def test_a_severity_that_nobody_asks_for_is_reported_before_any_alarm():
    rig = Rig(WARM | {"severity": "info"}, SILENT)
    rig.send(0, -20)
    table = rig.table(PAGER, MAIL)
    rows = {one.rule: (one.severity, one.recipients, one.is_fallback) for one in table.outcomes("shop")}
    assert rows == {"warm": ("info", ("mail",), True), "silent": ("critical", ("pager",), False)}
    assert [one.text for one in about_destinations(table, {"shop"})] == [
        "No destination asks for the alarms of 'warm' at shop. They go to mail instead."
    ]


def test_an_alarm_that_hides_rules_has_their_highest_severity():
    rules = Rig(WARM | {"severity": "info", "message": "Go."}, SILENT | {"severity": "warning"}).engine.by_name

    def severity(*hidden, **fields):
        alarm = rated(raised(rule="status", unapplied_rules=hidden, **fields), rules)
        assert not alarm.message
        return alarm.severity

    assert rated(raised(), rules).model_dump(include={"severity", "message"}) == {"severity": "info", "message": "Go."}
    assert [severity("warm"), severity("silent", "warm"), severity("gone"), severity(severity="warning")] == [
        *("info", "warning", "critical", "warning")
    ]
    assert {severity("warm", field="bridge:1 gone"), severity("warm", *map(str, range(99)))} == {"critical"}


@pytest.mark.parametrize(
    ("cause", "subject", "severity"),
    [
        (causes.DISK_FILLS, "node:1", "warning"),
        (causes.OFFLINE, "edge:shop", "warning"),
        (causes.DISK_FAILED, "edge:shop", "critical"),
        (causes.BACKLOG, "edge:shop", "critical"),
        (causes.SINK_NOTICE, "group:postgres", "warning"),
        (causes.SINK_NOTICE, "group:tidegate-alarms", "critical"),
        (None, "node:1", "critical"),
    ],
)
def test_the_gateways_other_alarms(cause, subject, severity):
    alert = Alert(health=Health.WARNING, text="It is so.", subject=subject, since_ms=0, cause=cause)
    assert _problem(alert, None, set(), lambda _: None).severity == severity


def test_a_lesser_alarm_is_marked_and_follows_a_critical_one():
    door, storm = raised("door", rule="door", severity="info"), [raised(str(number)) for number in range(9)]
    assert compose([door], 2000).title == "ALARM: door (info) at shop, freezers/door: -3.5"
    assert compose([*storm, door], 2000).title.startswith("ALARM: warm at shop")
    assert [describe(one).rpartition(". ")[2] for one in (door, storm[0])] == [
        "Its severity is info.",
        "Its severity is critical.",
    ]


def sent(outbox, *records):
    outbox.take(records, 5000)
    got = []
    while batch := outbox.next_batch(5000):
        got += [one.state for one in batch.records]
        outbox.confirm(batch, 5000)
    return got


@pytest.mark.parametrize("was_sent", [True, False])
def test_after_an_edit_the_new_destination_gets_the_open_alarm_and_whoever_has_it_gets_the_clear(was_sent):
    tables, before, after = tables_of(MAIL, PAGER), raised(severity="warning"), raised(severity="critical")
    saved = [Entry(raised=before, sent_ms=0 if was_sent else None)], []
    mail, pager = (
        Outbox(Limits(), Route(one, tables).wants, own, 5000) for one, own in zip(tables, saved, strict=True)
    )
    for outbox in (mail, pager):
        outbox.take([before], 5000)  # as when it reads the journal from an earlier position
        outbox.reconcile({after.id: after}, 5000)
    assert (sent(mail), sent(pager)) == ([] if was_sent else ["raised"], ["raised"])
    assert (sent(mail, cleared(after)), sent(pager, cleared(after))) == (["cleared"], ["cleared"])


def test_an_alerts_labels_stay_as_they_were_first_sent():
    of_0_6_0 = Entry(raised=raised("old"), sent_ms=0, labels={"severity": "mild"})
    outbox = Outbox(LIMITS, lambda *_: True, [of_0_6_0, Entry(raised=raised("bare"), sent_ms=0, labels={})], 5000)
    outbox.relabel({"shop": {"severity": "mild"}})
    sent(outbox, raised("new", severity="warning"))
    outbox.reconcile({name: raised(name, severity="info") for name in ("old", "bare", "new")}, 5000)
    labels = [_labels(one) for one in outbox.next_batch(50_000).entries]
    assert [(one.get("severity"), one.get("site_severity")) for one in labels] == [
        *(("mild", None), (None, None), ("warning", "mild"))
    ]


@pytest.mark.slow
@pytest.mark.peer("git")
def test_0_6_0_decodes_our_record_and_we_decode_its():
    program = "import sys; from tidegate.alarms import Alarm; print(Alarm.decode(sys.argv[1]).encode().decode())"
    ours = raised(severity="info", message="Go.", sensor_name="wall")
    environment = os.environ | {"PYTHONPATH": V0_6_0.python_path()}
    theirs = subprocess.check_output([sys.executable, "-c", program, ours.encode()], env=environment)
    assert "severity" not in json.loads(theirs)
    assert Alarm.decode(theirs) == raised(severity="critical")
