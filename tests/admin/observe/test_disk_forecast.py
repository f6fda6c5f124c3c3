"""Compares the forecast with a simulated disk, which stores and deletes its data piece by piece."""

import json
import math
import re
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from tidegate.sink_report import RETENTION_FAILS, SinkNotice, SinkReport
from tidegate_admin.observe.state.causes import sinks
from tidegate_admin.observe.state.disks.findings import doubtful_disks, filling_disks, has_countdown, paused_sinks
from tidegate_admin.observe.state.disks.full import full_disks
from tidegate_admin.observe.state.disks.outlook import outlooks
from tidegate_admin.observe.state.model import (
    BackupsView,
    EdgeView,
    GroupPartitionView,
    GroupView,
    Health,
    Link,
    MemberView,
    NodeView,
    Snapshot,
)
from tidegate_admin.observe.state.sink_causes import sink_notices
from tidegate_admin.trust.contexts.running_dev import RunningCore, announced
from tidegate_admin.units import parse_duration_ms
from tidegate_alarms.findings import _hidden_in, problems_in
from tidegate_alarms.problems import Problems
from tidegate_runtime.disks.rates import DAY_MS, SustainedRates
from tidegate_runtime.disks.room import headroom_bytes
from tidegate_runtime.disks.usage import (
    RETENTION_DAYS,
    BackupUsage,
    Disk,
    NodeUsage,
    SinkUsage,
    StoreUsage,
    StreamUsage,
    usage_in,
)
from tidegate_sinks.disk_watch import with_growth
from tidegate_sinks.postgres.partitions.layout import width_days
from tidegate_sinks.postgres.storage import CompactGrowth, Tables
from tidegate_wire.kafka.disk_state import DiskState

GB, HOUR_MS = 10**9, 3_600_000
EVENT_BYTES = {"stream": 60, "events": 420, "values": 320, "hourly": 2}


class Server:
    """By default, 50 sites with 20 sensors report every 10 s to an 80 GB disk."""

    def __init__(self, total_bytes=80 * GB, events_per_s=100, *, keep=0, sql=True, seed=0, **days):
        self.total_bytes, self.events_per_s, self.keep, self.random = total_bytes, events_per_s, keep, Random(seed)
        self.retention_ms = {name: n * DAY_MS for name, n in ({"stream": 7} | days).items()}
        self.pieces = {name: Counter() for name in (EVENT_BYTES if sql else ["stream"])}  # by the time of their end
        self.stores = {name: StoreUsage(name, 0) for name in self.pieces if name != "stream"}
        self.rates, self.backups, self.other_bytes = SustainedRates(), [], total_bytes // 10
        self.now_ms = self.lag_events = self.paused_since_ms = self.other_bytes_per_day = 0
        self.full_ms = math.inf

    def size(self, name):
        return self.pieces[name].total()

    @property
    def free_bytes(self):
        return self.total_bytes - self.other_bytes - sum(map(self.size, self.pieces)) - sum(self.backups)

    def run(self, duration_ms, step_ms=HOUR_MS):
        for _ in range(duration_ms // step_ms):
            self.step(step_ms)
        return self

    def step(self, step_ms):
        before = self.free_bytes + self.size("stream")
        arrived = round(self.events_per_s * step_ms / 1000 * self.random.uniform(0.97, 1.03))
        copied = 0 if self.paused_since_ms else min(self.lag_events + arrived, 20 * arrived)
        self.lag_events += arrived - copied
        for name, pieces in self.pieces.items():
            kept_ms = self.retention_ms.get(name, -1)
            width_ms = kept_ms // 10 if name == "stream" else DAY_MS * width_days(max(1, kept_ms / DAY_MS))
            events = arrived if name == "stream" else copied
            pieces[(self.now_ms // width_ms + 1) * width_ms] += events * EVENT_BYTES[name]
            for end_ms in [one for one in pieces if 0 <= kept_ms <= self.now_ms - one]:
                del pieces[end_ms]
            if name in self.stores:
                self.stores[name] = with_growth(self.stores[name], StoreUsage(name, self.size(name), kept_ms), copied)
        self.now_ms += step_ms
        self.other_bytes += self.other_bytes_per_day * step_ms // DAY_MS
        if self.keep and self.now_ms % DAY_MS == 0:
            self.backups.append(self.size("stream"))
        if self.free_bytes < headroom_bytes(self.total_bytes):
            self.full_ms = min(self.full_ms, self.now_ms)
        del self.backups[: -self.keep]
        other = before - self.free_bytes - self.size("stream")
        self.rates.add(step_ms, {"bytes": arrived * EVENT_BYTES["stream"], "events": arrived, "other": other})

    def snapshot(self, sink_disk=None):
        self.rates = SustainedRates.decode(self.rates.encode())  # as after a restart
        disk, floor = Disk("boot", 1, self.total_bytes, max(0, self.free_bytes)), headroom_bytes(self.total_bytes)
        segments, rates = self.pieces["stream"], map(self.rates.per_day, ("bytes", "events"))
        ages = max(0, self.now_ms - min(segments)), self.retention_ms["stream"]
        stream = StreamUsage("events", segments.total(), max(segments.values()), *ages, -1, *rates)
        node = NodeUsage(disk, floor, stream.size_bytes, (stream,), self.rates.per_day("other"))
        usage = SinkUsage(sink_disk or disk, floor, tuple(self.stores.values()), self.paused_since_ms)
        group = GroupView(
            name="copy",
            state="Stable",
            coordinator=1,
            members=(MemberView(name="m", client_id="c", host="h"),),
            partitions=(GroupPartitionView(stream="events", partition=0, committed=0, high_watermark=self.lag_events),),
            sink_reports=(SinkReport.decode(SinkReport(sink="postgres", time_ms=self.now_ms, usage=usage).encode()),),
        )
        kept = BackupUsage("c", disk, True, self.keep, True, tuple(self.backups))
        return Snapshot(
            now_ms=self.now_ms,
            link=Link(core="core", since_ms=0, cluster_id="c"),
            nodes=(NodeView(node_id=1, address="", reachable=True, usage=node),),
            groups=(group,) if self.stores else (),
            backups=BackupsView(folder="/b", time_ms=0, machine="boot", usage=kept) if self.keep else None,
        )

    def notice(self, **changes):
        return " ".join(f"{one.text} {one.hint}" for one in filling_disks(replace(self.snapshot(), **changes)))

    def follow(self, notice):
        for name, days in re.findall(r"--set (\w+)_retention_days=(\d+)", notice):
            self.retention_ms[name] = int(days) * DAY_MS
        for text in re.findall(r"stream alter events --retention (\w+)", notice):
            self.retention_ms["stream"] = parse_duration_ms(text, "")
        for keep in re.findall(r"--keep (\d+)", notice):
            self.keep = int(keep)


def test_fifty_sites_on_80_gb_are_told_after_a_quarter_of_an_hour():
    server = Server().run(900_000, 10_000)
    notice = server.notice()
    assert "The disk of node 1 will be full in 10 days. Until then, PostgreSQL grows by" in notice
    assert "This retention fits: `sudo tidegate sink postgres install --set events_retention_days=" in notice
    assert "--yes" not in notice
    assert server.run(12 * DAY_MS).full_ms // DAY_MS == 10


def test_the_forecast_does_not_rely_on_a_retention_that_fails():
    server = Server(events=1, values=3).run(5 * DAY_MS)
    assert not server.notice()
    (group,) = server.snapshot().groups
    failures = tuple(SinkNotice(RETENTION_FAILS, "", name, "Deleting fails.") for name in ("events", "values"))
    notice = server.notice(groups=(replace(group, sink_reports=(replace(group.sink_reports[0], notices=failures),)),))
    assert re.search(r"will be full in \d days.* First repair the retention that fails", notice)
    assert "_retention_days=" not in notice


def with_values(server, **changes):
    server.stores["values"] = server.stores["values"]._replace(**changes)
    return server


def test_compact_history_is_proposed_before_the_retention_to_a_sink_that_can_use_it():
    server = Server().run(DAY_MS)
    before, _, retention = server.notice().partition("This retention fits")
    assert "compact" not in before + retention + with_values(server, is_compact=True).notice()
    notice = with_values(server, is_compact=False, can_compact=True).notice()
    assert notice.startswith(f"{before}First consider compact history.")
    assert notice.endswith(f"=true`. The rest applies if that is not enough. This retention fits{retention}")


def test_compact_history_is_not_proposed_for_values_that_hardly_matter():
    notice = with_values(Server().run(8 * DAY_MS), can_compact=True, size_bytes=10**6, grown_bytes=10**5).notice()
    assert ("events_retention_days=" in notice, "compact" in notice) == (True, False)


def test_the_retention_comes_first_if_a_conversion_has_no_room():
    notice = with_values(Server().run(10 * DAY_MS), can_compact=True).notice()
    assert re.search(r"retention_days=.* Once there is room for 8\.\d GiB more, consider compact history", notice)


def test_a_store_of_an_earlier_or_a_later_version_is_read():
    released = ["values", 1, 2, 3, 4, 5]
    assert usage_in(StoreUsage, released) == StoreUsage(*released, is_compact=False, can_compact=False)
    assert usage_in(StoreUsage, [*released, False, True, 0, [], True, "", "later"]).can_compact


@pytest.mark.parametrize("events_per_s", [10, 3000])
@pytest.mark.parametrize(("old_hours", "unpackable_share"), [(0, 0), (2400, 0), (0, 0.5)])
def test_the_growth_of_compact_history_ignores_packing_and_a_conversion(events_per_s, old_hours, unpackable_share):
    """An event has one value, which takes 120 bytes as a row, and 20 in a pack."""
    growth, store = CompactGrowth(unpacks=False), StoreUsage("values", 0, grown_bytes=120 * 10**6, events=10**6)
    per_minute = 60 * events_per_s
    old = inserted = old_hours * 60 * per_minute
    deleted = waiting = file_rows = 0
    for minute in range(1, 48 * 60):
        inserted, waiting = inserted + per_minute, waiting + round(per_minute * (1 - unpackable_share))
        packed, old = min(old, 600 * per_minute), max(0, old - 600 * per_minute)
        if minute % 60 == 6:
            packed, waiting = packed + waiting, 0
        deleted += packed
        file_rows = max(inserted - deleted, file_rows if old or minute % 120 != 7 else 0)  # VACUUM truncates at times
        rows, packs = Tables(120 * file_rows, inserted, deleted), Tables(20 * deleted, 0, 0)
        grown_bytes, events = growth.add(60 * minute, per_minute * minute, rows, packs)
        now = StoreUsage("values", rows[0] + packs[0], grown_bytes=grown_bytes, events=events, is_compact=True)
        store = with_growth(store, now, per_minute)
        if minute > (250 if unpackable_share else 60):
            assert store.bytes_per_event == pytest.approx(20 + 100 * unpackable_share, rel=0.3), minute


def test_unpacking_is_no_growth():
    growth = CompactGrowth(unpacks=True)
    growth.add(0, 0, Tables(0, 0, 0), Tables(GB, 0, 0))
    assert growth.add(3600, 5000, Tables(6 * GB, 10**8, 0), Tables(GB, 0, 10**6)) == (0, 0)
    compact = StoreUsage("values", GB, grown_bytes=10**5, events=5000, is_compact=True)
    assert with_growth(compact, StoreUsage("values", 6 * GB), 5000).bytes_per_event == 0


def test_a_layout_that_is_not_applied_is_reported_with_the_sinks_own_next_step():
    snapshot = Server().run(HOUR_MS).snapshot()
    (group,), detail = snapshot.groups, "compact_history = true is not applied: it has a rule. Change that."
    report = replace(group.sink_reports[0], notices=(SinkNotice("layout", "", "", detail),))
    (found,) = sink_notices(replace(snapshot, groups=(replace(group, sink_reports=(report,)),)))
    headline = "The postgres sink of group copy has values that are not in the chosen layout"
    assert (found.text, found.hint) == (f"{headline}: {detail}", "")


def test_a_counter_without_a_rate_is_reported_with_its_command_and_the_meaning_of_its_placeholder():
    snapshot = Server().run(HOUR_MS).snapshot()
    (group,), detail = snapshot.groups, "Run `tidegate mapping set meters/+ --field 'kwh kind=counter max_rate=N/h'`."
    report = replace(group.sink_reports[0], notices=(SinkNotice("counter", "", "meters/+", detail),))
    (found,) = sink_notices(replace(snapshot, groups=(replace(group, sink_reports=(report,)),)))
    assert found.text == f"The postgres sink of group copy has a counter without max_rate at topic meters/+: {detail}"
    assert found.hint.startswith("N is the most that it can rise in an hour.")


def test_the_proposed_remap_is_that_of_tidegate_dev_only_for_its_own_gateway(tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE_DEV_DATA_DIR", str(tmp_path))
    snapshot = Server().run(HOUR_MS).snapshot()
    (group,) = snapshot.groups
    report = replace(group.sink_reports[0], notices=(SinkNotice("mixed", "shop", "t", "It mixes sensors."),))
    snapshot = replace(snapshot, groups=(replace(group, sink_reports=(report,)),))
    for address, expected in [(snapshot.nodes[0].address, "--dsn x`"), ("other:9092", "sink-postgres.toml`")]:
        with announced(tmp_path, RunningCore(address, {}, "tidegate sink postgres remap --dsn x")):
            assert expected in next(sink_notices(snapshot)).hint


def test_a_malformed_payload_is_to_be_repaired_at_the_device():
    snapshot = Server().run(HOUR_MS).snapshot()
    (group,) = snapshot.groups
    report = replace(group.sink_reports[0], notices=(SinkNotice("malformed", "shop", "t", "It is not JSON."),))
    (found,) = sink_notices(replace(snapshot, groups=(replace(group, sink_reports=(report,)),)))
    assert found.hint.startswith("Run `tidegate mapping try --topic t` to see the payload. Repair the device")


def random_server(seed):
    random = Random(seed)
    days = {"stream": random.choice([3, 7, 30])} | random.choice([{}, {"events": 10}, {"events": 60, "values": 365}])
    return Server(random.randint(80, 200) * GB, random.randint(40, 100), keep=random.choice([0, 7]), seed=seed, **days)


@pytest.mark.parametrize("seed", range(20))
def test_the_notice_comes_two_weeks_ahead_and_its_commands_keep_the_disk_from_filling(seed):
    full_ms, server = random_server(seed).run(200 * DAY_MS).full_ms, random_server(seed)
    assert full_ms < math.inf
    while not (notice := server.run(DAY_MS).notice()):
        assert full_ms - server.now_ms > 13 * DAY_MS
    (outlook,) = outlooks(server.snapshot())
    assert outlook.full_in_days == pytest.approx((full_ms - server.now_ms) / DAY_MS, rel=0.25)
    assert "This retention fits" in notice
    assert "other files" not in notice
    server.follow(notice)
    assert [server.run(5 * DAY_MS).notice() for _ in range(30)] == [""] * 30
    assert server.full_ms == math.inf


@pytest.mark.parametrize(
    ("options", "enough_gb", "too_few_gb", "named"),
    [
        ({"sql": False}, 6, 5, "streams grow"),
        ({"sql": False, "keep": 7}, 44, 36, "backups grow"),
        ({"events": 5, "values": 5}, 54, 47, "PostgreSQL grows"),
    ],
)
def test_growth_ends_where_retention_begins_to_delete(options, enough_gb, too_few_gb, named):
    enough, small = (Server(gb * GB, **options).run(2 * DAY_MS) for gb in (enough_gb, too_few_gb))
    assert named in small.notice()
    assert [enough.run(DAY_MS).notice() for _ in range(20)] == [""] * 20
    assert small.run(20 * DAY_MS).full_ms < enough.full_ms == math.inf


def test_a_disk_that_fills_in_two_minutes_is_announced_after_half_a_minute():
    server = Server(GB // 4, 2000).run(30_000, 10_000)
    assert re.search(r"full in 1 minute\..*No retention fits.*events_retention_days=1 .*--yes`", server.notice())
    assert "stream alter" not in server.notice()
    assert server.full_ms == math.inf


@pytest.mark.parametrize(("events_per_s", "seconds"), [(500_000, 20), (20_000, 120), (3_000, 600)])
def test_a_burst_on_a_large_disk_raises_nothing(events_per_s, seconds):
    server = Server(events_per_s=events_per_s)
    for elapsed_s in range(0, 1200, 10):
        server.events_per_s = events_per_s if elapsed_s < seconds else 1
        assert not server.run(10_000, 10_000).notice()


def test_a_backlog_that_drains_raises_nothing():
    server = Server(events_per_s=2000).run(HOUR_MS, 10_000)
    edge = EdgeView(name="a", offline=False, health=Health.OK, reported_at_ms=0, backlog_events=1_900_000)
    assert server.notice(edges=(edge,))
    assert not server.notice(edges=(replace(edge, reported_drain_ms=1_000_000),))


def test_a_paused_sink_has_its_time_counted_down_and_catches_up_without_a_notice():
    server = Server(400 * GB).run(10 * DAY_MS)
    server.paused_since_ms = server.now_ms
    (paused,) = paused_sinks(server.run(12 * HOUR_MS).snapshot())
    assert "Retention deletes its unread events of stream events in 6 days." in paused.text
    assert "has no room left" in server.notice()
    assert has_countdown(server.snapshot(), *server.snapshot().groups)
    urgent, _ = paused_sinks(server.run(4 * DAY_MS).snapshot())
    assert "will lose unread events of stream events in 2 days." in urgent.text
    server.paused_since_ms = 0
    while server.lag_events:
        assert not server.run(600_000, 10_000).notice()


def aged(name, size_gb, days, **fields):
    """A table whose rows span this many days evenly."""
    kept = tuple(min(100, 100 * one // days) for one in RETENTION_DAYS)
    return StoreUsage(name, size_gb * GB, table_bytes=size_gb * GB, kept_percents=kept, **fields)


def paused(*stores, server=None, free_bytes=2 * GB, **fields):
    """The snapshot of a sink that resumes with 2.2 GB free."""
    snapshot = (server or Server(events_per_s=0).run(HOUR_MS)).snapshot()
    usage = SinkUsage(Disk("boot", 1, 80 * GB, free_bytes), 2 * GB, stores, 1, 22 * GB // 10)
    report = SinkReport.decode(SinkReport(sink="postgres", time_ms=snapshot.now_ms, usage=usage, **fields).encode())
    return replace(snapshot, groups=(replace(snapshot.groups[0], sink_reports=(report,)),))


@pytest.mark.parametrize(
    ("stores", "advice"),
    [
        ([aged("events", 40, 300), aged("values", 20, 300)], "install --set events_retention_days=180 --yes`"),
        ([aged("events", 40, 4), aged("values", 20, 4)], "install --set events_retention_days=2 --yes`"),
        (
            [aged("events", 9, 1, retention_ms=DAY_MS), aged("values", 50, 60)],
            "install --set values_retention_days=30 -",
        ),
        ([aged("values", 2, 20), aged("hourly", 50, 900)], "install --set values_retention_days=7 --yes`"),
        ([aged("values", 2, 1), aged("hourly", 50, 900)], "install --set hourly_retention_days=365 --yes`"),
        ([aged("events", 40, 30, retention_ms=4 * DAY_MS)], "The retention in force gives about 30"),
        ([aged("events", 40, 1)], "Free 191 MiB or more, or enlarge the disk. No retention of a day or more frees"),
        ([aged("events", 1, 1), StoreUsage("wal", 99 * GB, size_bytes_max=GB)], "a lower max_wal_size"),
        ([aged("events", 40, 30, can_shrink=False)], "may not compact its tables"),
        (
            [aged("events", 40, 30), StoreUsage("wal", GB, holder="the replication slot x")],
            "for the replication slot x",
        ),
        ([StoreUsage("events", 40 * GB)], "or enlarge the disk. The sink resumes"),
    ],
)
def test_the_advice_for_a_paused_sink_follows_from_the_stored_ages(stores, advice):
    (found,) = paused_sinks(paused(*stores))
    assert advice in found.hint
    assert ("_retention_days" in found.hint) == ("_retention_days" in advice)


def test_the_advice_makes_room_for_the_backlog_and_the_forecast_proposes_no_longer_retention():
    server, events = Server(events_per_s=1).run(5 * DAY_MS), aged("events", 40, 30, grown_bytes=10**6, events=1000)
    assert "events_retention_days=14 " in next(paused_sinks(paused(events, server=server))).hint
    assert "events_retention_days=14 " in next(filling_disks(paused(events, server=server))).hint
    server.lag_events = 25 * 10**6
    assert "events_retention_days=7 " in list(paused_sinks(paused(events, server=server)))[-1].hint


@pytest.mark.parametrize(
    ("problem", "free_bytes", "words"),
    [
        (
            "connection failed: Connection refused Is the server running?",
            GB,
            "is down: connection failed: Connection refused.",
        ),
        ("connection failed: Connection refused", 4096, "is down, and has only 4.0 KiB free on its disk"),
        ("connection failed: FATAL: the database system is in recovery mode", GB, "is starting, recovering or"),
        ("connection timeout expired", GB, "its database can't be reached"),
        ("canceling statement due to lock timeout", GB, "is stuck: canceling statement"),
    ],
)
def test_a_database_that_is_down_is_reported_in_place_of_a_retention(problem, free_bytes, words):
    snapshot = paused(aged("events", 40, 30), free_bytes=free_bytes, problem=problem, stuck_since_ms=1)
    assert words in next(sinks(snapshot)).text
    assert ("_retention_days" in next(paused_sinks(snapshot)).hint) == ("stuck" in words)


def test_a_database_on_another_disk_has_its_own_forecast():
    (found,) = filling_disks(Server().run(DAY_MS).snapshot(Disk("boot", 2, 50 * GB, 38 * GB)))
    assert found.text.startswith("The disk of the postgres sink of group copy will be full in 5 days.")
    assert "stream" not in found.text + found.hint


def test_other_files_are_named_once_they_have_grown_for_days():
    server = Server(sql=False)
    server.other_bytes_per_day = 6 * GB
    assert not server.run(2 * DAY_MS).notice()
    assert "full in 7 days. Until then, other files grow" in server.run(DAY_MS + HOUR_MS).notice()


@pytest.mark.parametrize("seed", range(3))
def test_one_alarm_is_raised_while_the_days_count_down_over_idle_weekends(seed):
    server, problems, changes = Server(200 * GB, seed=seed, events=3).run(7 * DAY_MS), Problems(600_000), []
    while server.full_ms == math.inf:
        server.events_per_s = 100 if server.now_ms // DAY_MS % 7 < 5 else 5
        snapshot = server.run(6 * HOUR_MS).snapshot()
        alerts = [one.as_alert(server.now_ms) for one in filling_disks(snapshot)]
        found = problems_in(snapshot, alerts, ())
        changes += problems.update(found, changes[:1], server.now_ms, _hidden_in(snapshot, alerts))
        assert changes or not alerts
    assert [one.state for one in changes] == ["raised"]


@pytest.mark.parametrize(
    "text", ["null", "[]", "7", '[["a",1,2,"x"],0,[],0]', '[["a",1,2,3],0,[[]],0]', "[[[1e999,{}]]]"]
)
def test_a_malformed_report_or_history_is_ignored(text):
    assert usage_in(SinkUsage, json.loads(text)) is None
    assert SustainedRates.decode(text.encode()).encode() == SustainedRates().encode()


def test_a_load_that_has_just_ended_raises_nothing():
    server = Server(GB, events_per_s=5000, sql=False).run(180_000, 10_000)
    assert server.notice()
    server.events_per_s = 0
    assert not server.run(10_000, 10_000).notice()


def test_a_disk_that_has_stopped_growing_because_it_is_full_is_not_cleared_and_is_sent_at_once():
    server = Server(GB).run(60_000, 10_000)
    server.events_per_s = 0
    assert doubtful_disks(server.run(600_000, 10_000).snapshot()) == set()
    server.other_bytes = GB
    snapshot = server.snapshot()
    assert (server.notice(), doubtful_disks(snapshot)) == ("", {"node:1"})
    snapshot = replace(snapshot, nodes=(replace(snapshot.nodes[0], disk_state=DiskState.FULL),))
    found = problems_in(snapshot, [one.as_alert(0) for one in full_disks(snapshot)], ())
    (alarm,) = Problems(600_000).update(found, [], 1, bool)
    assert "PostgreSQL takes 4." in alarm.text
