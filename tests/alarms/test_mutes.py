"""Tests how mutes and retirements are typed, stored and followed."""

import asyncio
import json
import subprocess
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from paho.mqtt import publish

from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.waiting import until
from tidegate.alarms import ALARMS_STATE_STREAM, Alarm
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.settings.reader_settings import ReaderSettings
from tidegate_alarms import mutes
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.journal import Journal, create_streams, read_open
from tidegate_alarms.mute_end import parse_end_ms
from tidegate_alarms.mutes import Mute, MuteTable, Retirement, Target
from tidegate_wire.errors import ConfigError, RefusedError

BERLIN = ZoneInfo("Europe/Berlin")
DAY_MS = 86_400_000


def ms(text):
    return round(1000 * datetime.fromisoformat(text).timestamp())


@pytest.mark.parametrize(
    ("text", "end"),
    [
        ("1d", "2026-03-29T12:00Z"),
        ("18:00", "2026-03-28T17:00Z"),
        ("6:00", "2026-03-29T04:00Z"),
        ("2026-04-01", "2026-03-31T22:00Z"),
        ("2026-04-01 08:00Z", "2026-04-01T08:00Z"),
    ],
)
def test_the_end_is_in_the_zone_also_across_the_start_of_summer_time(text, end):
    assert parse_end_ms(text, ms("2026-03-28T12:00Z"), BERLIN) == ms(end)


@pytest.mark.parametrize(
    ("text", "error"),
    [("18", "not a time"), ("25:00", "not a time"), ("2026-03-28", "past"), ("forever", "a year"), ("9y", "a year")],
)
def test_a_bad_end_is_explained(text, error):
    with pytest.raises(ConfigError, match=error):
        parse_end_ms(text, ms("2026-03-28T12:00Z"), BERLIN)


def store(table, changes):
    for key, value in changes.items():
        table.take(key, value, 1000)
    return [(one.site, one.from_ms, one.until_ms) for one in table.mutes.values()]


def test_a_mute_keeps_its_real_period_for_30_days():
    table = MuteTable()
    store(table, table.mute(Mute(site="a", from_ms=1, until_ms=90)))
    assert store(table, table.mute(Mute(site="a", from_ms=5, until_ms=50))) == [("a", 1, 50)]
    with pytest.raises(RefusedError, match="all of a is muted"):
        table.unmute(Target(site="a", sensor="x"), 6)
    store(table, table.unmute(Target(site="a"), 7))
    assert store(table, table.mute(Mute(site="a", from_ms=8, until_ms=9))) == [("a", 1, 7), ("a", 8, 9)]
    assert store(table, table.prune(30 * DAY_MS + 8)) == [("a", 8, 9)]


def test_a_fast_clock_delays_no_mute_and_a_damaged_record_is_ignored():
    table = MuteTable()
    assert store(table, table.mute(Mute(site="a", from_ms=5000, until_ms=9000)) | {"mute/b": b"{"}) == [
        ("a", 1000, 9000)
    ]


def test_only_an_ended_mute_makes_room_at_the_limit(monkeypatch):
    monkeypatch.setattr(mutes, "MUTES_MAX", 2)
    table = MuteTable()
    for site, until_ms in ("a", 90), ("b", 5):
        store(table, table.mute(Mute(site=site, from_ms=1, until_ms=until_ms)))
    with pytest.raises(RefusedError, match="2 mutes already"):
        table.mute(Mute(site="c", from_ms=4, until_ms=9))
    assert store(table, table.mute(Mute(site="c", from_ms=6, until_ms=9))) == [("a", 1, 90), ("c", 6, 9)]


def test_a_retirement_counts_towards_the_limit_for_a_year(monkeypatch):
    monkeypatch.setattr(mutes, "RETIREMENTS_MAX", 1)
    table = MuteTable()
    store(table, table.retire(Retirement(site="a", sensor="x", time_ms=0)))
    store(table, table.prune(365 * DAY_MS))
    with pytest.raises(RefusedError, match="limit"):
        table.retire(Retirement(site="a", sensor="y", time_ms=0))
    store(table, table.prune(366 * DAY_MS))
    assert not table.retirements


@pytest.fixture
def gateway(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        yield gateway


def run(gateway, *words, code=0):
    command = [*COMMAND, *words, "--core", gateway.address("core")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


@pytest.mark.slow
async def test_the_journal_has_a_mute_before_the_next_alarm_and_marks_the_open_alarms(gateway):
    async def next_instance():
        journal = Journal(cluster, lambda: asyncio.sleep(0))
        await journal.load()
        return journal

    async def until_marked(until_ms):
        await until(
            lambda: read_open(cluster),
            "the mute is marked",
            300,
            every_s=0.1,
            holds=lambda alarms: alarms["1"].muted_until_ms == until_ms,
        )

    cluster = Cluster(ReaderSettings(core=(gateway.address("core"),)))
    probe = Alarm(id="1", state="raised", rule="status", text="", site="a", topic="ovens/1", began_ms=1, raised_ms=2)
    old, mute = Mute(site="b", from_ms=1, until_ms=2), Mute(site="a", from_ms=1, until_ms=wall_ms() + DAY_MS)
    async with cluster.admin as admin, asyncio.TaskGroup() as tasks:
        await create_streams(admin)
        journal = await next_instance()
        await append_records(admin, ALARMS_STATE_STREAM, (MuteTable().mute(old) | MuteTable().mute(mute)).items())
        await journal.publish([probe])
        assert journal.mutes == (old, mute)
        following = tasks.create_task(journal.follow("UTC"))
        await until_marked(mute.until_ms)
        await until(lambda: journal.mutes == (mute,))
        following.cancel()

        journal = await next_instance()
        assert (journal.mutes, journal.open["1"].muted_until_ms) == ((mute,), None)
        following = tasks.create_task(journal.follow("UTC"))
        await asyncio.to_thread(run, gateway, "alarms", "unmute", "a")
        await until_marked(None)
        await asyncio.to_thread(run, gateway, "alarms", "retire", "a", "ovens/1")
        await until(lambda: journal.retirements and journal.retirements[0].covers(probe))
        await journal.publish([probe.model_copy(update={"id": "2", "rule": "warm", "topic": "ovens/2"})])
        following.cancel()
    gateway.start("bridge")
    status = run(gateway, "status")
    assert "Your rules have 1 open alarm." in status
    assert "can't be applied to 1 sensor: 'ovens/1' at a." in status


@pytest.mark.slow
def test_the_commands_know_the_services_sensors_and_zone_also_while_it_is_down(gateway, tmp_path):
    def alarms(words, code=0):
        return run(gateway, "alarms", *words.split(" "), code=code)

    gateway.start("bridge", "edge")
    publish.multiple([("freezers/cold", "-20", 1), ("freezers/warm", "-3", 1)], "127.0.0.1", gateway.ports["edge"])
    gateway.settled()
    assert len(gateway.read("events")) == 2
    assert "is not running" in alarms("mute edge-1 freezers/new --until 1h --force")
    config = tmp_path / "alarms.toml"
    config.write_text('time_zone = "Asia/Tokyo"\n[[alarm]]\nname = "warm"\ntopic = "#"\nabove = -15\n')
    with TidegatePart(["alarms", f"--config={config}", f"--core={gateway.address('core')}"], tmp_path) as service:
        service.wait_ready()
        service.wait_for_log("alarm_raised", 60)
        assert "is not running" not in alarms("mute edge-1 freezers/warm --until 2h --reason cleaning")
        assert "JST. It is muted until" in alarms("list")
        listed = [json.loads(line) for line in alarms("mutes --json").splitlines()]
        assert [(one["sensor"], one["reason"]) for one in listed] == [
            ("freezers/new", ""),
            ("freezers/warm", "cleaning"),
        ]
        assert "watches it again" in alarms("retire edge-1 freezers/warm")
        service.wait_for_log("Closed: warm", 60)
        publish.single("freezers/warm", "-2", 1, hostname="127.0.0.1", port=gateway.ports["edge"])
        service.wait_for_log("last value -2)", 60)
        assert service.terminate() == 0
    assert "did you mean edge-1?" in alarms("mute egde-1 --until 1h", 4)
    assert "did you mean freezers/cold?" in alarms("retire edge-1 freezer/cold", 4)
    assert "did you mean freezers/cold?" in alarms("mute edge-1 Cold --until 1h", 4)
    assert "did you mean freezers/warm?" in alarms("unmute edge-1 freezer/warm", 4)
    assert "is empty" in run(gateway, "alarms", "mute", "edge-1", "", "--until=1h", code=2)
    assert "18:00:00 JST" in alarms("mute edge-1 freezers/cold --until 18:00")
    alarms("unmute edge-1")
    assert alarms("mutes").startswith("freezers/warm at edge-1 was retired at")


def test_a_long_mute_of_one_sensor_does_not_extend_the_mute_of_its_site():
    table = MuteTable()
    store(table, table.mute(Mute(site="a", from_ms=1, until_ms=50)))
    store(table, table.mute(Mute(site="a", sensor="x", from_ms=5, until_ms=900)))
    assert {one.sensor: one.until_ms for one in table.mutes.values()} == {"": 50, "x": 900}
