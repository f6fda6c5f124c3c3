"""Whatever report by exception leaves out, the core ends with each sensor's true last value."""

import json
import re
import tomllib

import pytest

from tests.edge.screening_rig import NOW_MS, Rig, message, opened, stream
from tests.support.markdown import manual, programs_of
from tests.support.seeds import seeded
from tests.support.waiting import until
from tidegate_admin.settings.quantities import in_numbers
from tidegate_edge.devices import broker_store, withheld
from tidegate_edge.devices.router import Router
from tidegate_edge.devices.screening import Screening
from tidegate_edge.event_log.batches import Refusal
from tidegate_edge.event_log.changes import RefuseEvent
from tidegate_edge.stream_settings import StreamSettings
from tidegate_wire.uplink.event import LOSS_STREAM


def values(screened):
    return [json.loads(event.payload) for event in screened.passed]


async def stored(log, name="events"):
    payloads = await log.read(name, 0, 99, lambda rows: rows.payloads, rows_max=99, bytes_max=99_999)
    return [json.loads(payload) for payload in payloads or ()]


def test_the_last_held_event_is_stored_with_its_own_time_when_the_interval_ends():
    rig = Rig(interval_s_min=10)
    assert [rig.passes(state, at_s) for at_s, state in [(0, "open"), (2, "ajar"), (4, "closed")]] == [
        True,
        False,
        False,
    ]
    assert (rig.screening.next_due_s(), values(rig.screen(at_s=9))) == (10, [])
    assert not rig.screen(at_s=11, refusing={"events"}).passed
    (event,) = rig.screen(at_s=11, clock="unset").passed
    assert (event.payload, event.event_time_ms, event.receive_time_ms) == (b'"closed"', NOW_MS + 4000, NOW_MS + 4000)
    assert rig.screening.filtered["events"] == rig.screening.withheld.filtered("events") == 1
    assert not rig.passes("open", 19)


def test_a_held_event_is_not_stored_if_the_value_has_returned():
    rig = Rig(interval_s_min=10, deadband={".": 1})
    assert [rig.passes(value, at_s) for at_s, value in enumerate([1, 5, 1.5])] == [True, False, False]
    assert not rig.screen(at_s=99).passed


@pytest.mark.parametrize(
    "policy", [{}, {"deadband": {"s.t": 1, "s.h": 1}}, {"deadband": {"s.t": 1, "s.h": 1}, "compare_all_except": []}]
)
@pytest.mark.parametrize("later", [{"h": 60}, {"h": 50}])
def test_a_held_value_is_not_replaced_by_an_event_that_lacks_its_field(policy, later):
    rig = Rig(interval_s_min=10, **policy)
    sent = [{"s": fields} for fields in ({"h": 50}, {"t": 22}, {"t": 25}, later)]
    assert values(rig.screen(*map(message, sent))) + values(rig.screen(at_s=11)) == [sent[0], *sent[2:]]


def test_a_held_event_keeps_the_mark_of_the_wrong_clock_that_timed_it():
    rig = Rig(interval_s_min=10)
    rig.screen(message(1), message(2), clock="unset")
    assert rig.screen(at_s=11).passed[0].with_clock("5").headers == (("edge-clock", "unset"),)


def test_a_change_in_an_uploaded_buffer_is_stored_when_its_interval_ends_in_event_time():
    rig, readings = Rig(time_field="at", interval_s_min=10, deadband={"v": 0}), [(0, 1), (4, 0), (3600, 1)]
    screened = rig.screen(*[message({"at": 1_700_000_000 + at_s, "v": value}) for at_s, value in readings])
    assert [one["v"] for one in values(screened)] == [1, 0, 1]


def test_the_rate_limit_delays_a_held_event_and_does_not_drop_it():
    rig = Rig(interval_s_min=1, device_events_per_s_max=0.01, device_burst_s=1)
    rig.screen(message(1), message(2))
    assert [values(rig.screen(at_s=at_s)) for at_s in (2, 50, 101)] == [[], [], [2]]


OTHER_TOPICS = {
    "text": lambda _: message(b"RUN", "other"),
    "always_pass": lambda _: message({"v": 0, "action": "press"}, "other"),
    "will": lambda _: message({"v": 0}, "other", is_will=True),
    "cleared": lambda _: message(b"", "other"),
    "no deadband field": lambda at_s: message({"uptime": at_s}, "other"),
    "new topic": lambda at_s: message({"v": 0}, f"other/{at_s}"),
    "out of phase": lambda at_s: message({"v": at_s}, f"other/{at_s % 7}"),
}


@pytest.mark.parametrize("kind", OTHER_TOPICS)
def test_what_a_topic_stores_does_not_depend_on_the_other_topics_of_its_device(kind):
    chance = seeded()
    alone, beside = (Rig(deadband={"v": 1}, always_pass=["action"], interval_s_min=20) for _ in range(2))
    for at_s in range(300):
        own = [message({"v": chance.randrange(99)})] * (chance.random() < 0.3)
        passed = beside.screen(*own, OTHER_TOPICS[kind](at_s), at_s=at_s).passed
        assert [event for event in passed if event.topic == "t"] == alone.screen(*own, at_s=at_s).passed


@pytest.mark.parametrize("payload", [b"unavailable", b""])
def test_a_held_event_is_stored_before_an_event_that_passes_on_its_own_topic(payload):
    passed = Rig(deadband={".": 1}, interval_s_min=20).screen(message(1), message(5), message(payload)).passed
    assert [event.payload for event in passed] == [b"1", b"5", payload]


def test_the_manuals_first_deadband_stores_what_its_table_says():
    section = manual("sites/deadbands", "Add a deadband")
    (text,) = programs_of(section, "toml")
    rig, at_s = Rig(), 0
    policy = StreamSettings(**in_numbers(tomllib.loads(text))["streams"][0]).intake_policy
    rig.screening = Screening({"events": policy})
    rows = re.findall(r"^\| `(.+)`(?:, (\d+) minutes later)? \| (stores|leaves) it", section, re.MULTILINE)
    assert len(rows) == 4
    for payload, minutes, verb in rows:
        at_s += 60 * int(minutes or 0)
        assert bool(rig.screen(message(json.loads(payload)), at_s=at_s).passed) == (verb == "stores"), payload


def test_the_example_in_the_manual_filters_noise_but_no_leak_button_or_door():
    (text,) = programs_of(manual("sites/deadbands", "Keep states and button presses"), "toml")
    rig = Rig()
    rig.screening = Screening({"events": StreamSettings(**tomllib.loads(text)["streams"][0]).intake_policy})
    sent = [
        ("cellar/leak", {"temperature": 20, "water_leak": False}, True),
        ("cellar/leak", {"temperature": 20.1, "water_leak": False}, False),
        ("cellar/leak", {"temperature": 20.1, "water_leak": True}, True),
        ("cellar/leak", {"temperature": 20.1, "water_leak": False}, True),
        *[("button", {"action": "single"}, True)] * 5,
        ("button", {"action": ""}, True),
        ("button", {"action": ""}, False),
        ("door", {"contact": False}, True),
        ("door", {"contact": True}, True),
        ("cellar/leak/availability", {"state": "online"}, True),
        ("cellar/leak/set", {"state": "ON"}, True),
    ]
    for at, (name, fields, passes) in enumerate(sent):
        payload = {**fields, "linkquality": at, "last_seen": NOW_MS + at}
        passed = rig.screen(message(payload, f"zigbee2mqtt/{name}"), at_s=at / 10).passed
        assert [event.device for event in passed] == [re.sub("/(availability|set)$", "", name)] * passes, at
    assert not rig.screening.check.report(now_s=9_999).troubles  # although no sensor has a humidity


def test_writing_held_qos_0_events_stays_within_its_budget_and_prefers_quiet_devices():
    rig, written, commits = Rig(interval_s_min=9_999), [], 0
    for at_s in range(600):
        door = [message(at_s, client="door")] if at_s in (0, 200) else []
        rig.screen(*[message([at_s] * 200, client=f"fast-{n}") for n in range(10)], *door, at_s=at_s)
        if rig.screening.needs_commit:
            written += [row[2] for key, row in rig.screening.changes() if key[2] == "held" and row]
            rig.screening.commit()
            commits += 1
    budget_bytes = withheld.HELD_BURST_BYTES + 600 * withheld.HELD_BYTES_PER_S
    assert sum(map(len, written)) + commits * withheld.COMMIT_BYTES < 1.15 * budget_bytes
    assert sum(b"door" in data for data in written) == 1


class ScreeningModel:
    """A screening, with a model of the event log and the core around it."""

    def __init__(self, policy):
        self.policy, self.rows, self.log, self.core, self.lost, self.first = policy, {}, [], [], [], 1
        self.start()

    def start(self):
        rows = [(*key[1:], *row) for key, row in self.rows.items() if row]
        self.screening = Screening(
            {"events": self.policy}, lambda _: range(self.first, self.first + len(self.log)), rows
        )

    def store(self, events, now_s, *, is_last=False):
        passed = self.screening.apply(events, now_s).passed
        if not (is_last or self.screening.needs_commit or self.screening.withheld.has_losses):
            return
        self.lost += [(loss.client_id, loss.messages) for _, loss in self.screening.withheld.take_losses()]
        self.rows.update(self.screening.changes(is_last=is_last))
        self.log += passed
        self.screening.commit()

    def take(self, count):
        taken, self.log = self.log[:count], self.log[count:]
        self.first += len(taken)
        return taken


def check_last_values(chance):
    rate = {"device_events_per_s_max": 0.3, "device_burst_s": 10} if chance.random() < 0.3 else {}
    site = ScreeningModel(stream(deadband={"v": 1}, interval_s_min=chance.choice([0, 3, 20]), **rate).intake_policy)
    last, dropped, now_s, sent, complete_ms = {}, {}, 0, 0, 0
    unwatched = set()  # filtered events that the edge has forgotten: only their stored event gets a loss record
    for _ in range(150):
        now_s += chance.choice([0.001, 1, 5])
        step = chance.random()
        if step < 0.7:
            key, sent = (chance.choice("ab"), chance.choice("xy")), sent + 1
            last[key] = {"v": chance.choice([0, 0.4, 0.8, 1.2, 5, "nan"]), "n": sent}
            arrival = message(last[key], key[1], key[0], qos=1, packet_id=1)
            events = Router([], "events").events([arrival], NOW_MS + round(1000 * now_s))
            if step < 0.02:  # the commit fails, and the device sends the message again
                site.screening.apply(events, now_s)
                site.screening.roll_back()
                unwatched |= {one["n"] for one in last.values()} - {sent}
            site.store(events, now_s)
        elif step < 0.85:
            delivered = site.take(chance.randint(1, 9))
            assert all(event.receive_time_ms >= complete_ms for event in delivered)
            site.core += delivered
        elif step < 0.97 and (lost := site.take(chance.randint(1, 3))):
            dropped |= {json.loads(event.payload)["n"]: event for event in lost}
            site.screening.note_loss("events", range(site.first - len(lost), site.first))
        elif step > 0.97:
            site.screening.prepare_stop(lambda _: True)
            site.store([], now_s, is_last=True)
            site.start()
        oldest_ms = site.log[0].receive_time_ms if site.log else NOW_MS + round(1000 * now_s)
        complete_ms = max(complete_ms, min(oldest_ms, site.screening.oldest_late_ms("events") or oldest_ms))
    for _ in range(9):
        site.store([], now_s := now_s + 30)
    core = [(event.device, event.topic, json.loads(event.payload)) for event in site.core + site.log]
    assert len(core) + len(dropped) + sum(n for _, n in site.lost) + site.screening.withheld.filtered("events") == sent
    for (device, topic), published in last.items():
        numbers = [one["n"] for *key, one in core if key == [device, topic]]
        assert numbers == sorted(set(numbers))
        if published["n"] not in dropped and device not in dict(site.lost):
            own = [one for *key, one in core if key == [device, topic]]
            if published["n"] in unwatched:
                own += [
                    json.loads(one.payload) for one in dropped.values() if (one.device, one.topic) == (device, topic)
                ]
            value = max(own, key=lambda one: one["n"])["v"]
            assert value == published["v"] or abs(value - published["v"]) < 1


def test_last_values_order_counts_and_complete_times_hold_through_drops_and_stops():
    chance = seeded()
    for _ in range(20):
        check_last_values(chance)


@pytest.mark.parametrize("levels", [[1], [0], [0, 1]], ids=["QoS 1", "QoS 0", "mixed"])
def test_after_a_crash_at_any_time_each_last_value_is_stored_or_had_qos_0_and_is_in_a_loss_record(levels):
    chance, policy = seeded(), stream(deadband={"v": 1}, interval_s_min=20).intake_policy
    site, last, now_s = ScreeningModel(policy), {}, 0
    for number in range(400):
        now_s += chance.choice([0.001, 0.1, 3])
        device, topic, qos = chance.choice("abc"), chance.choice("xy"), chance.choice(levels)
        payload = {"v": chance.randrange(3), "pad": "x" * chance.choice([0, 0, 5_000])}
        last[device, topic] = (payload["v"], qos)
        arrival = message(payload, topic, device, qos=qos, packet_id=qos)
        site.store(Router([], "events").events([arrival], NOW_MS + round(1000 * now_s)), now_s)

        after = ScreeningModel(policy)
        after.rows, after.log = dict(site.rows), list(site.log)
        for _ in range(2):  # a second crash repeats neither an event nor a loss record
            after.start()
            after.store([], 0)
        newest = {(event.device, event.topic): event.payload for event in after.log}
        for key, (value, own_qos) in last.items():
            assert json.loads(newest[key])["v"] == value or (own_qos == 0 and key[0] in dict(after.lost))
        assert len(after.lost) == len(dict(after.lost)) * (0 in levels)
        held_ms = site.screening.oldest_late_ms("events")
        assert all(event.receive_time_ms >= held_ms for event in after.log[len(site.log) :])
        counted = len(after.log) + sum(n for _, n in after.lost) + after.screening.withheld.filtered("events")
        assert counted == number + 1 if qos else counted <= number + 1


@pytest.mark.parametrize("then", ["crash", "stop", "budget"])
async def test_a_qos_0_event_beyond_the_budget_is_lost_only_if_the_edge_crashes_first(tmp_path, monkeypatch, then):
    monkeypatch.setattr(withheld, "HELD_BURST_BYTES", 1)
    async with opened(tmp_path, interval_s_min=999) as (store, log):
        for value in (1, 2, 3, 4):
            await store.append([message(value)], [])
        if then == "stop":
            await store.close()
        elif then == "budget":
            store.screening.withheld._budget.tokens = 1
            await store.release_held()
    async with opened(tmp_path) as (store, log):
        await store.close()
        losses = [(one["device"], one["count"], one["reason"]) for one in await stored(log, LOSS_STREAM)]
        assert (await stored(log), losses) == (([1], [("c", 1, withheld.CRASH)]) if then == "crash" else ([1, 4], []))


async def test_a_held_event_is_stored_without_further_messages(tmp_path, monkeypatch):
    monkeypatch.setattr(broker_store, "RELEASE_INTERVAL_S", 0.01)
    async with opened(tmp_path, interval_s_min=0.05) as (store, log):
        await store.append([message("open"), message("closed")], [])
        await until(lambda: log.stats.events == 2)
        await store.close()
        assert await stored(log) == ["open", "closed"]


@pytest.mark.parametrize("stops_cleanly", [False, True])
async def test_a_held_event_survives_a_crash_or_a_stop_and_new_settings(tmp_path, stops_cleanly):
    async with opened(tmp_path, interval_s_min=999) as (store, log):
        await store.append([message("open"), message("closed", qos=1, packet_id=1, retain=True)], [])
        if stops_cleanly:
            await store.close()
            assert await stored(log) == ["open", "closed"]
    for count in (1, 2):
        async with opened(tmp_path) as (store, log):
            await store.append([message("later")], [])
            assert await stored(log) == ["open", "closed", *["later"] * count]
            assert store.screening.withheld.filtered("events") == 0


async def test_a_held_event_does_not_follow_events_that_an_older_version_has_stored(tmp_path):
    async with opened(tmp_path, interval_s_min=999) as (store, log):
        await store.append([message("open"), message("closed", qos=1, packet_id=1)], [])
        await log.append(Router([], "events").events([message("open again")], NOW_MS))
    async with opened(tmp_path) as (store, log):
        await store.close()
        assert (await stored(log), store.screening.withheld.filtered("events")) == (["open", "open again"], 0)
        assert [(one["reason"], one["topic"]) for one in await stored(log, LOSS_STREAM)] == [(withheld.CRASH, "t")]


async def test_the_complete_time_waits_for_a_held_event_also_after_a_restart(tmp_path):
    async with opened(tmp_path, interval_s_min=999) as (store, log):
        await store.append([message(1), message(2)], [])
        held_ms = store.screening.oldest_late_ms("events")
        await refuse_oldest(log)
        assert (await log.complete_times_ms())[1]["events"] == held_ms
        await log.append(Router([], "events").events([message(3, client="other")], held_ms + 60_000))
        await store.close()
    async with opened(tmp_path) as (store, log):
        assert await stored(log) == [3, 2]
        assert (await log.complete_times_ms())[1]["events"] <= held_ms


async def refuse_oldest(log):
    first = log.stats.streams["events"].first_unbatched
    refusal = Refusal(reason="too large", record_batch=b"")
    await log.change(RefuseEvent(stream="events", read_from=first, sequence=first, partition=0, refusal=refusal))


async def test_when_a_stored_event_is_dropped_the_last_one_that_it_stood_for_is_stored(tmp_path):
    async with opened(tmp_path, deadband={".": 1}) as (store, log):
        await store.append([message(4.0), message(4.1), message(4.2)], [])
        await refuse_oldest(log)
        await store.release_held()
        assert (await stored(log), store.screening.withheld.filtered("events")) == ([4.2], 1)
        await store.append([message(4.3), message(7, "other")], [])
        await refuse_oldest(log)
        await store.append([message(4.2)], [])
        await store.close()
        assert (await stored(log), store.screening.withheld.filtered("events")) == ([7, 4.3], 2)


async def test_a_value_passes_again_after_drop_oldest_took_it(tmp_path):
    async with opened(tmp_path, deadband={".": 1}, backlog_bytes_max=1024, when_full="drop_oldest") as (store, log):
        await store.append([message(4.0)], [])
        for number in range(30):
            await store.append([message(10 * number, client="flood")], [])
        assert 4.0 not in await stored(log)
        await store.append([message(4.0)], [])
        assert (await stored(log))[-1] == 4.0
