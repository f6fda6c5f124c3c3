"""Tests the trial of settings on a real edge, to which devices publish."""

import asyncio
import time
from contextlib import contextmanager, suppress
from functools import partial
from types import SimpleNamespace

import pytest

from tests.edge.command_source import command_source, commanded_edge
from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.waiting import until
from tidegate_edge.configuration import change
from tidegate_edge.configuration.change import IF_MEANT
from tidegate_edge.devices import forwarding
from tidegate_edge.devices.forwarded_topics import FILE_NAME
from tidegate_edge.silence import rule, watch
from tidegate_edge.trial import recent_topics as recent_topics_module
from tidegate_edge.trial.recent_topics import recent_topics
from tidegate_wire.uplink.desired_config import SETTINGS_HANDLER, Document

METERS = {"name": "meters", "topics": ["meters/#"]}


@pytest.fixture
async def source():
    async with command_source() as source:
        yield source


@pytest.fixture
def edge(monkeypatch, source, tmp_path):
    return partial(commanded_edge, monkeypatch, source, tmp_path)


async def publish(source, *topics):
    def work():
        with Device(source.port, "pump") as device:
            device.connect()
            for topic in topics:
                device.publish_acknowledged([b'{"value": 1}'] * 3, topic=topic)

    await asyncio.to_thread(work)


def send(source, settings, **fields):
    fields = {"hold_s": 0, "trial_s": 30, "may_stop_readings": False} | fields
    payload = Document(version=1, settings=settings, **fields).encode()
    return source.send("", topic=SETTINGS_HANDLER, payload=payload, answer=True)


async def begin_trial(source, settings, **fields):
    starts, command = source.starts, send(source, settings, **fields)
    await until(lambda: source.starts > starts, "the trial has begun")
    return command


@contextmanager
def trial_clock_stopped():
    """Keep a trial from running out of time during the block. The test may advance `now_s` of the yielded clock."""
    clock = SimpleNamespace(now_s=int(time.monotonic()), monotonic=lambda: clock.now_s)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(change, "time", clock)
        yield clock


async def publish_during_trial(source, settings, *topics):
    with trial_clock_stopped():
        command = await begin_trial(source, settings, hold_s=2)
        await publish(source, *topics)
    return command


def stored(source):
    return source.agent.running.log.stats.events


def other_address():
    return f"127.0.0.1:{free_port()}"


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"forward": ["sensor/#", "tele/#"]}, "forward does not match meters/1, sensors/pump, so readings would"),
        ({"forward": ["meters/#", "sensor/#"]}, "forward does not match sensors/pump, so readings would"),
        ({"forward": []}, "forward does not match meters/1, sensors/pump, so readings would"),
        ({"forward": ["meters/#"], "local": ["meters/1"]}, "forward does not match sensors/pump, so readings would"),
        ({"local": ["#"]}, "local matches meters/1, sensors/pump only by wildcards"),
        ({"local": ["+/+"]}, "local matches meters/1, sensors/pump only by wildcards"),
        (
            {"streams": [METERS | {"topics": ["meter/#"]}]},
            "meters would no longer get meters/1, and meter/# matches no",
        ),
        ({"backlog_events_max": 2, "when_full": "drop_oldest"}, "below the site's backlog of 9 events"),
    ],
)
async def test_harm_to_readings_from_before_a_restart_is_seen_in_advance_unless_it_is_meant(
    source, edge, settings, words
):
    async with edge(streams=[METERS]):
        await publish(source, "sensors/pump", "meters/1", "tele/plug/LWT")
    async with edge(streams=[METERS]):
        reason = (await source.outcome(send(source, settings))).reason
        assert (words in reason, IF_MEANT in reason, source.starts) == (True, True, 2), reason
        assert (await source.outcome(send(source, settings, may_stop_readings=True))).ok


@pytest.mark.parametrize(
    ("stopped", "is_refused"),
    [
        ("spBv1.0/G1/DDATA/N1/D1", True),
        ("spBv1.0/G1/NBIRTH/N1", True),
        ("homeassistant/sensor/kitchen/state", True),
        ("state/pump", True),
        ("river/bridge/strain", True),
        ("spBv1.0/G1/NDEATH/N1", False),
        ("spBv1.0/G1/NCMD/N1", False),
        ("STATE/scada", False),
        ("cmnd/plug/POWER", False),
        ("tele/plug/LWT", False),
        ("zigbee2mqtt/bridge/info", False),
        ("tasmota/discovery/A4CF12/config", False),
        ("homeassistant/sensor/0x1/temperature/config", False),
    ],
)
async def test_a_stopped_topic_is_refused_if_it_has_readings_and_otherwise_named(source, edge, stopped, is_refused):
    async with edge():
        await publish(source, "edge/joined", "meters/1", stopped)
        outcome = await source.outcome(send(source, {"forward": ["meters/#"]}))
        if is_refused:
            assert f"forward does not match {stopped}, so" in outcome.reason
        else:
            assert Document.decode(outcome.answer).notes[0] == f"it no longer forwards {stopped}"


@pytest.mark.parametrize("topics", [["sensors/pump"], ["meters/1", "sensors/pump"]])
async def test_a_change_that_stops_a_topic_of_its_trial_is_rolled_back_and_loses_nothing(source, edge, topics):
    settings = {"forward": ["meters/#", "sensor/#"], "metered": True}
    async with edge():
        command = await publish_during_trial(source, settings, *topics)
        assert "forward does not match sensors/pump" in (await source.outcome(command)).reason
        assert (stored(source), source.agent.unmatched_topics) == (3 * len(topics), "")


@pytest.mark.parametrize("local", ["plant/+/debug", "+/+/debug", "plant/#"])
async def test_a_topic_that_local_names_may_stop_and_a_filter_may_match_nothing(source, edge, local):
    async with edge():
        await publish(source, "plant/press/temperature", "plant/press/debug")
        outcome = await source.outcome(send(source, {"forward": ["plant/+/temperature", "pcl/#"], "local": [local]}))
        assert outcome.ok, outcome.reason
        assert Document.decode(outcome.answer).notes[0].startswith("it no longer forwards plant/press/debug")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("published", "note"),
    [
        ("tele/plug/SENSOR", "it forwarded no reading during the trial, because all of them came on tele/plug/SENSOR"),
        ("tele/plug/LWT", "no reading came during the trial"),
    ],
)
async def test_the_answer_says_when_the_kept_topics_were_silent_during_the_trial(source, edge, published, note):
    async with edge():
        await publish(source, "stat/plug/RESULT", "tele/plug/SENSOR")
        command = await publish_during_trial(source, {"local": ["tele/#"], "metered": True}, published)
        assert Document.decode((await source.outcome(command)).answer).notes[-1] == note


async def test_a_rare_topic_is_protected_after_a_restart_although_the_log_has_none_of_its_events(source, edge):
    async with edge(backlog_events_max=4, when_full="drop_oldest"):
        await publish(source, "yearly/1", *["meters/1"] * 4)
        assert list(await recent_topics(source.agent.running.log)) == ["meters/1"]
    async with edge():
        assert "does not match yearly/1" in (await source.outcome(send(source, {"forward": ["meters/#"]}))).reason


async def test_a_topic_that_may_stop_stays_stopped_after_a_restart(source, edge):
    async with edge():
        await publish(source, "debug/1")
        assert (await source.outcome(send(source, {"forward": ["meters/#"]}, may_stop_readings=True))).ok
        await publish(source, "debug/1")
    async with edge():
        await publish(source, "debug/1")
        assert (stored(source), source.agent.unmatched_topics) == (3, "")


async def test_a_topic_stays_protected_if_the_change_that_may_stop_it_fails(source, edge):
    async with edge():
        await publish(source, "debug/1")
        failing = {"forward": ["meters/#"], "listen": (address := other_address()), "listen_ws": address}
        assert not (await source.outcome(send(source, failing, may_stop_readings=True))).ok
    async with edge(forward=["meters/#"]):
        assert source.agent.unmatched_topics == "debug/1"


async def test_an_edit_at_the_site_stops_a_topic_only_once_that_is_declared(source, edge):
    typo = ["meters/#", "pcl/#"]
    async with edge():
        await publish(source, "debug/1", "plc/rpm")
    async with edge(forward=typo):
        await publish(source, "debug/1", "plc/rpm", "plc/new")
        assert (stored(source), source.agent.unmatched_topics) == (15, "debug/1, plc/rpm")
    async with edge(forward=typo, local=["debug/#"]):
        await publish(source, "debug/1", "plc/rpm")
        assert (stored(source), source.agent.unmatched_topics) == (18, "plc/new, plc/rpm")
    async with edge(forward=typo):
        assert (await source.outcome(send(source, {"forward": typo}, may_stop_readings=True))).ok
        await publish(source, "debug/1", "plc/rpm", "plc/newer")
        assert (stored(source), source.agent.unmatched_topics) == (18, "")


async def test_a_refused_edit_forwards_nothing_that_the_previous_forward_left_out(source, edge):
    async with edge(forward=["plc/#"]):
        await publish(source, "plc/rpm")
    async with edge(forward=["pcl/#"]):
        await publish(source, "plc/new", "private/1")
        assert stored(source) == 6


async def test_an_upgraded_edge_protects_the_topics_of_its_log_and_revives_none(source, edge, tmp_path):
    async with edge():
        await publish(source, "meters/1", "stopped/before")
    (tmp_path / FILE_NAME).unlink()
    async with edge(forward=["meters/#"]):
        await until((tmp_path / FILE_NAME).exists, "the log has been searched")
    async with edge(forward=["other/#"]):
        assert source.agent.unmatched_topics == "meters/1"


async def test_a_site_with_more_topics_than_it_remembers_refuses_any_narrower_forward(source, edge, monkeypatch):
    monkeypatch.setattr(forwarding, "TOPICS_BYTES_MAX", 1)
    async with edge():
        await publish(source, "meters/1", "unremembered/1")
        monkeypatch.setattr(recent_topics_module, "EVENTS_MAX", 0)
        assert "no longer covers #" in (await source.outcome(send(source, {"forward": ["meters/#"]}))).reason


async def test_deliberate_filters_pass_and_the_answer_says_what_they_do(source, edge):
    async with edge(local=["lamps/#"], keepalive_s=9):
        await publish(source, "debug/1", "meters/1")
        settings = {"local": ["debug/#"], "keepalive_s": 9, "streams": [METERS | {"deadband": {"value": 5}}]}
        command = await publish_during_trial(source, settings | {"metered": True}, "debug/1", "meters/1")
        answer = Document.decode((await source.outcome(command)).answer)
        notes = (
            "it no longer forwards debug/1",
            "some readings change their stream: from events to meters",
            "the desired configuration overrides these local settings: local",
        )
        assert (answer.is_tested, answer.notes, source.agent.running.log.stats.events) == (True, notes, 7)


async def test_a_narrower_forward_and_a_rate_limit_pass_and_the_answer_says_what_they_drop(source, edge):
    async with edge(streams=[METERS]):
        await publish(source, "debug/1", "meters/1")
        settings = {"forward": ["meters/#", "zigbee2mqtt/#"], "local": ["debug/#"]}
        settings["streams"] = [METERS | {"device_events_per_s_max": 0.001}]
        command = await publish_during_trial(source, settings, "debug/2", "meters/1")
        assert Document.decode((await source.outcome(command)).answer).notes[:2] == (
            "it no longer forwards debug/1, debug/2",
            "readings that a rate limit has dropped during the trial: 2",
        )


async def test_a_backlog_limit_that_drops_readings_ends_the_trial_at_once_and_they_are_counted(source, edge):
    async with edge():
        limit = {"backlog_events_max": 4, "when_full": "drop_oldest"}
        command = await begin_trial(source, limit, hold_s=3_000, trial_s=3_600)
        with suppress(ConnectionError):  # the rollback may come before the last acknowledgement
            await publish(source, *["meters/1"] * 4)  # a commit drops only the events of earlier ones
        reason = (await source.outcome(command)).reason
        assert "no room for readings" in reason
        assert reason.endswith(f"readings lost during the trial: {source.agent.running.log.stats.lost_events}")


async def test_another_port_needs_a_device_even_if_the_sensors_are_slow(source, edge):
    async with edge():
        await publish(source, "sensors/pump")
    async with edge():
        outcome = await source.outcome(send(source, {"listen": other_address()}, trial_s=0.3))
        assert "no device has connected" in outcome.reason
        command = await begin_trial(source, {"listen": other_address()})
        await publish(source, "sensors/pump")
        assert (await source.outcome(command)).ok


async def test_a_trial_that_is_interrupted_still_waits_for_the_devices(source, edge):
    with trial_clock_stopped():
        async with edge():
            with Device(source.port, "display") as device:
                await asyncio.to_thread(device.connect)
                command = await begin_trial(source, {"listen": other_address()}, trial_s=1.5)
    async with edge():
        assert "no device has connected" in (await source.outcome(command)).reason
        assert source.starts == 5


async def test_a_limit_that_locks_out_some_devices_is_rolled_back(source, edge):
    def knock(port):
        with suppress(OSError, AssertionError), Device(port, "second") as device:
            device.connect()

    async with edge():
        with trial_clock_stopped() as clock:
            command = await begin_trial(source, {"connections_max": 1}, hold_s=1.5, trial_s=2)
            with Device(port := source.port, "first") as first:
                await asyncio.to_thread(first.connect)
                for _ in range(8):
                    await asyncio.to_thread(knock, port)
                    await asyncio.sleep(0.15)
                    clock.now_s += 0.25
            assert "refused or closed connections" in (await source.outcome(command)).reason


@pytest.mark.parametrize("is_meant", [None, True])
async def test_a_site_without_readings_keeps_any_filter_and_reports_its_silence_unless_that_is_meant(
    source, edge, monkeypatch, is_meant
):
    monkeypatch.setattr(watch, "SAMPLE_INTERVAL_S", 0.05)
    monkeypatch.setattr(rule, "EVIDENCE_S", 0.1)
    async with edge():
        outcome = await source.outcome(send(source, {"forward": ["sensor/#"]}, may_stop_readings=is_meant))
        if is_meant is None:  # as 0.4.0 needs it
            assert outcome.json().keys() == {"version", "settings", "devices", "hold_s", "trial_s"}
        for _ in range(6):
            await publish(source, "sensors/pump")
            await asyncio.sleep(0.1)
        assert ("sensors/pump" in source.agent.silence.trouble) == (not is_meant)
