"""Every raise that a recipient may have is followed by its clear, whatever the journal has lost. No I/O."""

import copy
import random
from collections import deque
from types import SimpleNamespace

import pytest

from tests.alarms.receivers import cleared, raised
from tests.alarms.rig import WARM, Rig, at
from tidegate_admin.observe.state.model import LinkState, RepairView
from tidegate_alarms import findings
from tidegate_alarms.delivery.outbox import Entry, Outbox
from tidegate_alarms.delivery.pacing import Failure, Fault, Limits
from tidegate_alarms.delivery.succession import Traits, inherited, with_open_unsent
from tidegate_alarms.health import add_notice
from tidegate_alarms.ledger import Ledger
from tidegate_alarms.messages import compose
from tidegate_alarms.mutes import Mute
from tidegate_alarms.notices import about_rules
from tidegate_alarms.problems import Problem, Problems
from tidegate_alarms.recall import lost_entries, lost_records
from tidegate_alarms.reconciliation import awaited_progress, closures
from tidegate_alarms.restore_notice import RestoreNotice
from tidegate_wire.kafka.offset_jumps import OffsetJump

LIMITS = Limits(records_max=100, messages_per_hour_max=10**6, carries_records=True)
AT_ONCE = WARM | {"for": "0s"}


def deliver(outbox, now_ms, mutes=()):
    """Return the batches that are due, each as its records."""
    batches = []
    while batch := outbox.next_batch(now_ms, mutes):
        batches.append(batch.records)
        outbox.confirm(batch, now_ms)
    return batches


def signs(batches):
    return [("+" if one.state == "raised" else "-") + one.id for records in batches for one in records]


class Gateway:
    """A journal, one recipient's outbox and this machine's copy, wired as in `hand_over` and `Notifier.run`."""

    def __init__(self):
        self.core = SimpleNamespace(records=[], entries={}, position=0)
        self.copy = SimpleNamespace(records={}, entries={})
        self.inbox, self.now_ms, self.is_wanted, self.mutes = [], 10_000, True, []
        self.start()

    def start(self):
        self.ledger = Ledger()
        for record in self.core.records:
            self.ledger.apply(record)
        stored, copied = ([*map(Entry.model_validate_json, one.entries.values())] for one in (self.core, self.copy))
        lost = lost_entries(self.ledger, stored, copied)
        self.publish(*lost_records(self.ledger, list(self.copy.records.values()), lost))
        self.core.entries |= {one.id: one.model_dump_json() for one in lost}
        self.copy.entries = dict(self.core.entries)
        self.copy.records = {key: one for key, one in self.copy.records.items() if one.state == "cleared"}
        self.copy.records |= self.ledger.open
        self.outbox = Outbox(LIMITS, lambda *_: self.is_wanted, [*stored, *lost], self.now_ms)
        self.outbox.take(self.core.records[self.core.position :], self.now_ms)
        self.outbox.reconcile(self.ledger.open, self.now_ms)
        self._store()

    def publish(self, *records):
        for record in filter(self.ledger.apply, records):
            self.core.records.append(record)
            self.copy.records[record.id] = record

    def send(self, *, arrives=True, is_confirmed=True):
        self.now_ms += 100_000
        self.outbox.take(self.core.records[self.core.position :], self.now_ms)
        batch = self.outbox.next_batch(self.now_ms, self.mutes)
        self._store()
        if batch:
            self.inbox += batch.records if arrives else []
            if arrives and is_confirmed:
                self.outbox.confirm(batch, self.now_ms)
            else:
                self.outbox.fail(batch, Failure(Fault.DOWN, "No."), self.now_ms)
            self._store()

    def _store(self):
        changes, self.core.position = self.outbox.changes(), len(self.core.records)
        for place in (self.core, self.copy):
            place.entries = {key: one for key, one in (place.entries | changes).items() if one}


@pytest.mark.parametrize("seed", range(200))
def test_each_raise_gets_its_clear_through_restores_failures_mutes_and_changed_routing(seed):
    chance, gateway = random.Random(seed), Gateway()
    backups, ended = [copy.deepcopy(gateway.core)], set()
    for number in range(60):
        match chance.choice(["raise", "raise", "clear", "send", "send", "fail", "backup", "restore", "route", "mute"]):
            case "raise":
                gateway.publish(raised(str(number), gateway.now_ms))
            case "clear" if gateway.ledger.open:
                ended.add(key := chance.choice(list(gateway.ledger.open)))
                gateway.publish(cleared(gateway.ledger.open[key], gateway.now_ms))
            case "send":
                gateway.send()
            case "fail":
                gateway.send(arrives=chance.random() < 0.5, is_confirmed=False)
            case "backup":
                backups.append(copy.deepcopy(gateway.core))
            case "restore":
                was_open, gateway.core = set(gateway.ledger.open), copy.deepcopy(chance.choice(backups))
                gateway.start()
                assert set(gateway.ledger.open) == was_open
            case "route":
                gateway.is_wanted = not gateway.is_wanted
                gateway.start()
            case "mute":
                gateway.mutes = [] if gateway.mutes else [Mute(site="shop", from_ms=0, until_ms=10**12)]
    gateway.publish(*(cleared(one, gateway.now_ms) for one in list(gateway.ledger.open.values())))
    gateway.send()
    last = {one.id: one for one in gateway.inbox}
    assert [one for one in last.values() if one.state == "raised" or not one.ended_ms] == []


def test_a_copy_that_another_instance_has_overtaken_brings_nothing_back():
    gateway = Gateway()
    gateway.publish(raised("a"))
    gateway.send()
    outdated = copy.deepcopy(gateway.copy)
    gateway.publish(cleared(raised("a")), raised("b"))
    gateway.send()
    gateway.copy = outdated
    gateway.start()
    gateway.send()
    assert (signs([gateway.inbox]), list(gateway.ledger.open)) == (["+a", "-a", "+b"], ["b"])


def test_a_standbys_copy_of_the_outboxes_is_enough():
    gateway = Gateway()
    backup = copy.deepcopy(gateway.core)
    gateway.publish(raised("a"))
    gateway.send()
    gateway.core, gateway.copy.records = backup, {}
    gateway.start()
    gateway.publish(cleared(raised("a")))
    gateway.send()
    assert signs([gateway.inbox]) == ["+a", "-a"]


def restored(rig, saved, backup):
    """Take the engine and the ledger back to a backup, and recall the records since then."""
    copied = [one.model_copy(update={"written_ms": at(20)}) for one in {one.id: one for one in rig.records()}.values()]
    rig.restart(saved=saved)
    rig.earlier, rig.ledger = [], backup
    for record in lost_records(rig.ledger, copied, ()):
        rig.ledger.apply(record)


@pytest.mark.parametrize("is_resent", [True, False])
def test_an_alarm_that_has_cleared_since_the_backup_stays_cleared_while_its_site_resends(is_resent):
    rig = Rig(AT_ONCE)
    rig.send(0, -3)
    assert rig.open() == ["warm"]
    saved, backup = rig.save(), copy.deepcopy(rig.ledger)
    rig.send(10, -20)
    restored(rig, saved, backup)
    rig.advance(5)
    assert (rig.open(), awaited_progress(rig.engine, rig.ledger)) == ([], {"shop": at(20)})
    if is_resent:
        rig.send(10, -20)
    rig.advance(21)
    # If the normal value is lost for good, the last one that the core has is alarming, and that is a new alarm.
    assert rig.open() == ([] if is_resent else ["warm"])
    assert len(rig.ledger.cleared) == 1


@pytest.mark.parametrize(
    ("resent_at", "reason"), [(10, None), (10.1, "replaces it"), (None, "stored events do not call for it")]
)
def test_an_alarm_since_the_backup_continues_or_is_closed_without_an_end(resent_at, reason):
    rig = Rig(AT_ONCE)
    rig.send(0, -20)
    saved = rig.save()
    rig.send(10, -3, sequence=2)
    (sent,) = rig.records()
    restored(rig, saved, Ledger())
    assert closures(rig.engine, rig.ledger, {"shop"}, {"shop": at(5)}) == []
    if resent_at:
        rig.send(resent_at, -3, sequence=2)
    rig.open()
    closed = closures(rig.engine, rig.ledger, {"shop"}, {"shop": at(21)})
    assert [(one.id, one.ended_ms, reason in one.reason) for one in closed] == [(sent.id, None, True)] * bool(reason)
    assert len(rig.ledger.open) - len(closed) == bool(resent_at)


def test_a_resent_sensor_continues_the_notice_that_names_it_and_another_one_gets_its_own():
    rig = Rig(WARM)
    saved = rig.save()
    rig.send(0, {"celsius": "cold"})
    (notice,) = Problems(0).update(about_rules(rig.table()), [], at(1), bool)
    rig.restart(saved=saved)
    rig.send(0, {"celsius": "cold"})
    rig.send(2, {"celsius": "cold"}, topic="freezers/2")
    found = {one.key: one.sensors for one in about_rules(rig.table(), {notice.field}, [notice])}
    assert found == {notice.field: ("freezers/1 at shop",), f"{notice.field} (2)": ("freezers/2 at shop",)}


def outage(name="1", at_ms=1000, **fields):
    return raised(name, at_ms, **{"rule": "status", "topic": "", "field": "edge:shop offline"} | fields)


def test_of_two_open_alarms_about_one_problem_the_earlier_is_closed():
    found, both = [Problem("edge:shop offline", "Offline.", "shop")], [outage("new", 2000), outage("old")]
    (closed,) = Problems(0).update(found, both, 3000, bool)
    assert (closed.id, closed.ended_ms, closed.reason) == ("old", None, "the alarm new replaces it")


def test_a_problem_has_not_ended_just_because_the_restored_core_does_not_show_it(monkeypatch):
    monkeypatch.setattr(findings, "are_reports_refused", lambda _: False)
    monkeypatch.setattr(findings, "doubtful_disks", lambda _: ())
    resends = (("resending", SimpleNamespace(waiting=5)), ("done", SimpleNamespace(waiting=0)))
    repair = RepairView(restore=None, sites=4, checked=2, unheard=("unheard",), resends=resends)
    snapshot = SimpleNamespace(edges=[], link=SimpleNamespace(state=LinkState.CONNECTED), repair=repair)
    is_hidden, sites = findings._hidden_in(snapshot, [], ["joined"]), ["unheard", "resending", "joined", "done"]
    assert [is_hidden(outage(site=site)) for site in sites] == [True, True, True, False]
    assert [is_hidden(outage(site="", sites=[site])) for site in sites] == [True, True, True, False]
    ends = [findings._with_known_end(cleared(outage()), known).ended_ms for known in (["shop"], [])]
    assert ends == [2000, None]


def notice_after(*jumps, cleared_ids=(), since_s=0):
    """Return the seconds that the notice has waited, and its records."""
    notice = RestoreNotice(300_000)
    steps = ((second, notice.update(jumps, cleared_ids, at(0) + 1000 * (since_s + second))) for second in range(999))
    return next((step for step in steps if step[1]), (None, []))


RESTORE = OffsetJump(5, 10**9, at(0), at(-600))


def test_a_restore_is_reported_once_when_lasting_problems_have_been_raised_again():
    waited_s, (first, last) = notice_after(RESTORE)
    assert (waited_s, first.id, last.began_ms, last.ended_ms) == (360, last.id, at(-600), at(0))
    assert notice_after(RESTORE, cleared_ids=[first.id]) == notice_after(RESTORE, since_s=10**6) == notice_after()


def test_a_rollback_is_one_notice_although_its_partitions_jump_one_by_one():
    first, second = (OffsetJump(5, 10**15, at(minute)) for minute in (-20, 0))
    earlier = RESTORE._replace(time_ms=at(-30))
    assert (
        notice_after(earlier, first, second)
        == notice_after(second, earlier, first)
        == notice_after(first)
        != notice_after(earlier)
    )


def test_the_notice_reaches_a_recipient_of_other_alarms_and_is_followed_by_just_its_open_ones():
    outbox = Outbox(LIMITS, lambda alarm, _: alarm.site == "shop", (), 1000)
    outbox.take([raised("own"), raised("muted"), raised("foreign", site="other"), raised("over")], 1000)
    deliver(outbox, 1000)
    outbox.take([cleared(raised("over")), *(records := notice_after(RESTORE)[1])], 2000)
    outbox.confirm(batch := outbox.next_batch(2000), 2000)
    message = compose(batch.records, 1800)
    assert "gateway restored" in message.title
    assert "unless it is sent again with or after this message. 2 alarms are open now." in message.body
    assert signs([batch.records]) == ["-over", f"+{records[0].id}", f"-{records[0].id}"]
    outbox = Outbox(
        LIMITS, lambda *_: False, map(Entry.model_validate_json, filter(None, outbox.changes().values())), 0
    )
    mutes = [Mute(site="shop", sensor="freezers/muted", from_ms=0, until_ms=10**12)]
    assert sorted(signs(deliver(outbox, 3000, mutes))) == ["+muted", "+own"]
    assert deliver(outbox, 10**9) == []


@pytest.mark.parametrize(
    ("successor", "gets_clear"),
    [
        (with_open_unsent, True),
        (lambda entries: inherited(entries, Traits(kind="hook"), Traits(kind="hook", filters="other")), True),
        (lambda entries: inherited(entries, Traits(kind="hook"), Traits(kind="hook", host="other")), False),
    ],
    ids=["another cluster", "a new token", "somebody else"],
)
def test_a_recipient_whose_url_and_filter_change_together_gets_its_clear(successor, gets_clear):
    entries = successor([Entry(raised=raised(), sent_ms=1000)])
    outbox = Outbox(LIMITS, lambda *_: False, entries, 2000)
    outbox.take([cleared(raised())], 2000)
    assert ("-1" in signs(deliver(outbox, 2000))) == gets_clear


def test_a_recipient_that_is_down_through_many_failures_of_the_service_misses_no_clear():
    waiting, first = deque(), raised("being sent")
    add_notice(waiting, cleared(first))
    for number in range(500):
        add_notice(waiting, raised(str(number)))
        add_notice(waiting, cleared(raised(str(number))))
    last = {one.id: one.state for one in [first, *waiting]}
    assert (set(last.values()), len(waiting) < 110) == ({"cleared"}, True)
