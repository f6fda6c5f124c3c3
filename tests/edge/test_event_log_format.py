"""Tests the log's format: records and views, and implied batch sets through crashes."""

import json
import os
import shutil
from collections import Counter

import pytest

from tests.edge.courier import Core, Courier, crashed, drained
from tests.edge.format1 import write_format1
from tests.edge.logs import TakeNotes
from tests.edge.support import EDGE, burst, event, open_log, query, small_disk
from tests.support.seeds import seeded
from tests.support.waiting import until
from tidegate_edge.devices.router import Router
from tidegate_edge.event_log import SettleBatchSet
from tidegate_edge.event_log.changes import Flush
from tidegate_wire.mqtt import ReceivedMessage
from tidegate_wire.uplink.event import LOSS_STREAM, batch_bytes, property_name

MIB = 1024 * 1024


def odd_events():
    """With lengths on both sides of each width of a varint."""
    chance = seeded()
    lengths = (0, 1, 63, 64, 8191, 8192)
    return [
        event(
            number,
            device="\u00e9" * chance.choice(lengths),
            topic="t" * chance.choice(lengths[1:]),
            payload=chance.randbytes(size),
            packet_id=chance.randrange(65_536),
            event_time_ms=chance.randrange(2**42),
            headers=chance.choice([None, (("", ""),), (("a", "\u00b0" * 70), ('"' * 64, "")), (("n", "v"),) * 60]),
        )
        for number, size in enumerate((*lengths * 5, MIB))
    ]


@pytest.mark.slow
@pytest.mark.parametrize("old", [0, 15])
async def test_the_view_and_the_records_show_every_field_as_it_came(tmp_path, old):
    events = [*odd_events(), event(99)]
    if old:
        write_format1(tmp_path, events[:old])
    async with open_log(tmp_path) as log:
        await log.append(events[old:-1])
        await log.append(events[-1:])
        rows = query(tmp_path, "SELECT * FROM all_events ORDER BY sequence")
        records = (await drained(log)).records["events"]
    for sequence, (one, row, record) in enumerate(zip(events, rows, records, strict=True), 1):
        assert row[:-1] == ("events", sequence, *one[1:7])
        assert (row[-1] and tuple(map(tuple, json.loads(row[-1])))) == one.headers
        assert (record.key, record.value, record.timestamp_ms) == (one.device.encode(), one.payload, one.event_time_ms)
        ours = {"edge": EDGE, "topic": one.topic, "sequence": str(sequence), "received": str(one.receive_time_ms)}
        assert [(name.decode(), value.decode()) for name, value in record.headers] == [
            *ours.items(),
            *(one.headers or ()),
        ]
    assert query(tmp_path, "SELECT count(*) FROM all_events") == [(0,)]


async def test_a_devices_properties_hide_no_header_of_ours_and_stay_readable(tmp_path):
    names = ("edge", "topic", "sequence", "received", "content-type", "user.topic", "user.name", "unit")
    properties = tuple((name, f"its {name}") for name in names)
    message = ReceivedMessage("plc", "a/b", os.urandom(99_000), user_properties=properties, content_type="image/png")
    core = Core()
    async with open_log(tmp_path) as log:
        await log.append(Router([], "events").events([message], 5))
        (batch,) = await (await Courier(log, core.produce).start()).cut()
    headers = {name.decode(): value.decode() for name, value in core.records["events"][0].headers}
    assert [headers.pop(name) for name in names[:5]] == [EDGE, "a/b", "1", "5", "image/png"]
    assert tuple((property_name(name), value) for name, value in headers.items()) == properties
    assert batch.size_bytes <= batch_bytes(EDGE, message)


async def test_notes_come_back_in_order_after_a_crash_and_once(tmp_path):
    chance = seeded()
    notes = [chance.randbytes(chance.choice([1, 30, 30, 700, 9000])) for _ in range(60)]
    async with open_log(tmp_path) as log:
        for note in notes:
            await log.append([event(1)] * chance.randrange(3), note)
        copy = crashed(tmp_path, tmp_path / "copy")
    for expected in (notes, []):
        async with open_log(copy) as log:
            assert await log.change(TakeNotes()) == expected


async def test_an_acknowledgement_reaches_the_disk_though_no_event_follows(tmp_path):
    async with open_log(tmp_path) as log:
        await log.append([event(1)])
        await drained(log)
        await until(lambda: query(tmp_path, "SELECT count(*) FROM batches") == [(0,)], "the cut is settled on disk")


@pytest.mark.parametrize("in_flight", range(1, 6))
async def test_a_start_sends_no_batch_that_kafka_has_forgotten(tmp_path, in_flight):
    core = Core()
    async with open_log(tmp_path) as log:
        courier = await Courier(log, core.produce).start()
        for number in range(in_flight):
            await log.append([event(number)])
            await courier.cut()
        await log.append([event(9)])
        await log.change(SettleBatchSet(cut=1))
        await courier.cut()
        copy = crashed(tmp_path, tmp_path / "copy")
    async with open_log(copy) as log:
        assert (await drained(log, core)).sequences() == list(range(1, in_flight + 2))


async def test_a_clean_stop_implies_no_cut(tmp_path):
    async with open_log(tmp_path) as log:
        await log.append([event(1)])
        await drained(log)
        await log.append([event(2)])
        copy = crashed(tmp_path, tmp_path / "copy")
    async with open_log(tmp_path) as stopped, open_log(copy) as killed:
        assert (len(stopped.batches), len(killed.batches)) == (0, 1)


async def live(courier, chance, appended):
    """Append, cut, settle out of order, and give back, at random."""
    log = courier.log
    cuts = {"events": [], "alarms": []}
    for _ in range(chance.randrange(100)):
        name = chance.choice(["events", "events", "events", "alarms"])
        stream, roll = log.stats.streams[name], chance.random()
        open_cuts = sorted({batch.cut for batch in stream.batches})
        may_cut = stream.unbatched and (not open_cuts or open_cuts[0] in cuts[name][-4:])
        if roll < 0.3 and log.stats.events - stream.unbatched < 600:
            count = chance.choice([1, 1, 1, 2, 5, 20, 400])
            numbers = range(appended[name] + 1, appended[name] + count + 1)
            events = [event(number, stream=name, device=f"d{number % 7}") for number in numbers]
            if count >= 20 and chance.random() < 0.5:
                part = slice(chance.randrange(3), count - chance.randrange(3))
                events[part] = [burst(numbers[part], stream=name)]
            await log.append(events)
            appended[name] += count
        elif roll < 0.7 and may_cut:
            cuts[name].append((await courier.cut(name, chance.choice([400, 5_000, 90_000, 90_000])))[0].cut)
        elif roll < 0.94 and open_cuts:
            await log.change(SettleBatchSet(cut=chance.choice(open_cuts)))
        elif roll >= 0.94 and may_cut:
            probed, *others = await courier.cut(name, 5_000, sends=False)
            await courier.send(probed, records_max=1)
            for batch in others:
                await courier.send(batch)
            await log.change(
                SettleBatchSet(cut=probed.cut, returned={probed.number}, stored_records={probed.number: 1})
            )
            await courier.take_producer()


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("old", [0, 500])
async def test_through_any_crash_each_event_is_in_the_core_once_or_in_a_loss_record(
    tmp_path, monkeypatch, partitions, old
):
    monkeypatch.setattr("tidegate_edge.event_log.writer.FLUSH_AFTER_S", 1000)  # nothing writes while files are copied
    chance = seeded()
    limits = small_disk(backlog_events_max=700, when_full="drop_oldest")
    core, appended, directory = Core(), Counter(events=old), tmp_path / "first"
    if old:
        write_format1(directory, [event(n, device=f"d{n % 7}") for n in range(1, old + 1)], cuts=[(1, 9), (10, 40)])
    for life in range(8):
        async with open_log(directory, "events", "alarms", limits=limits) as log:
            assert not list(directory.glob("damaged*"))
            await live(await Courier(log, core.produce, partitions).start(), chance, appended)
            copy = crashed(directory, tmp_path / str(life))
            await log.change(Flush())
            assert query(directory, "SELECT count(*) FROM all_events") == [(log.stats.events,)]
        shutil.rmtree(directory)
        directory = copy
    async with open_log(directory) as log:
        await drained(log, core)
    for name, count in appended.items():
        sequences = core.sequences(name)
        assert sequences == [json.loads(record.value)["sequence"] for record in core.records[name]]
        for device in range(7):
            own = [n for n, record in zip(sequences, core.records[name], strict=True) if record.key == b"d%d" % device]
            assert own == sorted(set(own))
        losses = [json.loads(record.value) for record in core.records[LOSS_STREAM]]
        assert len(sequences) + sum(loss["count"] for loss in losses if loss["stream"] == name) == count
