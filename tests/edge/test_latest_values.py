"""The search for the newest event of each device and topic finds them all, in bounded memory."""

from tests.edge.support import event
from tests.support.seeds import seeded
from tidegate_edge.event_log.event import EventEncoder, decode_body
from tidegate_edge.uplink import latest_values
from tidegate_edge.uplink.latest_values import LatestValues, newest_in
from tidegate_wire.uplink.latest import EVENT_BYTES_MAX


def search(values, events, chunks=1_000, rows_max=1_000):
    rows = EventEncoder("edge-1").encode(range(1, len(events) + 1), events)
    values.backlog_is(1, len(events))
    for number in range(chunks):
        if wanted := values.next_range(may_be_old=number > 0):
            copies, last = newest_in(rows.between(*wanted)[:rows_max])
            values.searched(wanted[0], last, copies)


def test_the_last_copy_of_each_key_is_its_newest_event_and_none_goes_back(monkeypatch):
    monkeypatch.setattr(latest_values, "CHUNK_EVENTS", 16)
    chance, values, events, arrived = seeded(), LatestValues(), [], {}

    def deliver(copies):
        for copy in copies:
            device, _, _, topic, *_ = decode_body(copy.body)
            assert copy.sequence > arrived.get((device.decode(), topic.decode()), 0)
            arrived[device.decode(), topic.decode()] = copy.sequence

    for _ in range(80):
        devices = [f"d{int(chance.expovariate(0.3))}" for _ in range(chance.randrange(1, 30))]
        events += [event(1, device=device, topic=chance.choice("ab")) for device in devices]
        search(values, events, chunks=chance.randrange(2), rows_max=chance.choice([3, 100]))
        chance.choice([deliver, values.put_back])(values.take(chance.randrange(1_000)))
    search(values, events, chunks=5_000)
    deliver(values.take(2**30))
    assert arrived == {(one.device, one.topic): number for number, one in enumerate(events, start=1)}
    assert not values.is_incomplete


def test_sparkplug_and_large_events_are_not_copied_and_no_older_event_stands_in():
    values, picture = LatestValues(), event(1, topic="camera", payload=bytes(EVENT_BYTES_MAX))
    search(values, [event(1, topic="camera"), picture, event(1, topic="spBv1.0/g/NDATA/n"), event(1, topic="a")])
    assert [copy.sequence for copy in values.take(2**30)] == [4]
    assert values.is_incomplete


def test_memory_is_bounded_and_events_that_are_on_their_way_need_no_copy():
    values = LatestValues(share=0.001)
    search(values, [event(1, topic=f"t{number}") for number in range(500)])
    assert values.is_incomplete
    assert len(values._sequences) <= latest_values.KEYS_MAX / 1000
    assert values._waiting_bytes <= latest_values.WAITING_BYTES_MAX / 1000
    values.backlog_is(499, 500)
    assert [copy.sequence for copy in values.take(2**30)] == [500, 499]
    assert values._waiting_bytes == 0
