"""The report of stopped topics is bounded, rests on messages, and reaches the operator without flooding the link."""

import asyncio
from dataclasses import replace

import pytest

from tests.support.waiting import until
from tidegate_edge.devices import stopped_topics
from tidegate_edge.devices.stopped_topics import FILE_NAME, StoppedTopics
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_wire.uplink.status_report import StatusReport


@pytest.fixture
def start(tmp_path):
    def start(*published, forward=("meters/#",)):
        settings = EdgeSettings(id="mill", uplink="mqtt://127.0.0.1:1", data_dir=tmp_path, forward=forward)
        stopped = StoppedTopics(settings)
        for topic in published:
            stopped.add(topic)
            stopped.left_out(topic)
        return stopped

    return start


async def close(stopped):
    stopped.stop()
    await stopped.keep_saving()


@pytest.mark.parametrize(
    ("count", "prefix", "ending"),
    [
        (100, "plc", "plc/00035 and 64 more"),
        (20_000, "plc", "plc/00035 and at least 9,584 more"),
        (2, "ü" * 30_000, "üü/00001"),
        (100, "ü" * 30_000, "üü/00002 and at least 15 more"),
    ],
    ids=["many", "too many", "long", "too long"],
)
def test_the_report_is_short_and_says_what_it_leaves_out(start, count, prefix, ending):
    report = start(*(f"{prefix}/{number:05}" for number in range(count))).report()
    assert (report[-len(ending) :], len(report) < 450) == (ending, True)


async def test_a_topic_without_further_messages_leaves_the_report_until_its_next_one(start, monkeypatch):
    stopped = start("plc/rpm")
    with monkeypatch.context() as later:
        later.setattr(stopped_topics, "REPORTED_S", -1)
        assert not stopped.report()
    await close(stopped)
    stopped = start()
    assert not stopped.report()
    stopped.left_out("plc/rpm")
    assert stopped.report() == "plc/rpm"


async def test_the_report_survives_a_power_cut(start):
    stopped = start()
    saving = asyncio.create_task(stopped.keep_saving())
    stopped.add("plc/rpm")
    stopped.left_out("plc/rpm")
    await until(lambda: start().report() == "plc/rpm", "the file is written while the edge runs")
    stopped.stop()
    await saving


async def test_a_topic_is_watched_again_when_its_correction_is_rolled_back(start):
    await close(start("plc/rpm"))
    await close(start(forward=["#"]))
    stopped = start()
    assert not stopped.report()
    stopped.left_out("plc/rpm")
    assert stopped.report() == "plc/rpm"


def test_a_site_that_forwards_nothing_reports_nothing(start):
    assert not start("plc/rpm", forward=[]).report()


async def test_a_file_that_is_damaged_or_cannot_be_written_does_not_stop_the_report(start, tmp_path):
    (path := tmp_path / FILE_NAME).write_bytes(b'{"published": 7\xff')
    stopped = start("plc/rpm")
    path.unlink()
    path.mkdir()
    await close(stopped)
    assert stopped.report() == "plc/rpm"


@pytest.mark.parametrize(("metered", "pause_s"), [(False, 30), (True, 900)])
def test_the_first_topic_is_sent_at_once_and_further_ones_after_a_pause(metered, pause_s):
    schedule, well = ReportSchedule(None, metered=metered), StatusReport(edge="mill", online=True)
    one, two = (replace(well, stopped_topics=topics) for topics in ("a", "a, b"))
    schedule.sent(0, well, 500, 0)
    assert schedule.is_due(1, one, 0, None)
    schedule.sent(1, one, 500, 0)
    assert [schedule.is_due(now_s, two, 0, None) for now_s in (pause_s, pause_s + 1)] == [False, True]
    assert (StatusReport.decode(two.encode()), b"stopped_topics" in well.encode()) == (two, False)
