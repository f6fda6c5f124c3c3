"""What scripts and notebooks use: the blocking loop, tables of events, pickling, and identities."""

import json
import pickle
from dataclasses import replace

import pytest

from tests.sdk.streams import Core, numbers
from tidegate import BlockingConsumer, Event, Table
from tidegate.frames import to_arrow, to_pandas
from tidegate_values.mappings import TopicMapping, TopicMappings


def reading(edge=b"north", sequence=b"1", received=b"5", **fields):
    headers = [("edge", edge), ("topic", b"t"), ("sequence", sequence), ("received", received)]
    plain = {"stream": "s", "partition": 0, "offset": 0, "device": "boiler", "event_time_ms": 5, "payload": b"{}"}
    return Event(**plain | {"headers": headers} | fields)


def test_a_blocking_loop_commits_only_what_was_handled(core: Core) -> None:
    stream = core.new_stream(1)
    core.produce(stream, 5, partitions=1)
    for event in BlockingConsumer(stream, core=core.address, group=stream, auto_commit=True):
        if event.offset == 2:
            break
    assert numbers(BlockingConsumer(stream, core=core.address, group=stream, until_end=True)) == [3, 4, 5]


async def test_a_blocking_loop_works_inside_a_running_event_loop_and_its_events_can_be_pickled(core: Core) -> None:
    stream = core.new_stream(1)
    core.produce(stream, 5, partitions=1)
    events = list(BlockingConsumer(stream, core=core.address, until_end=True))
    copies = pickle.loads(pickle.dumps(events))
    assert copies == events
    assert [(copy.edge, copy.sequence) for copy in copies] == [("plant-7", number) for number in range(1, 6)]


def test_an_id_does_not_depend_on_the_cluster_and_differs_between_events() -> None:
    assert reading().id == reading(partition=3, offset=77).id == "north/s/1/5"
    foreign = reading(headers=())
    others = [reading(b"south"), reading(sequence=b"2"), reading(received=b"6"), reading(stream="t")]
    others += [reading(), foreign, replace(foreign, payload=b"1"), replace(foreign, offset=1)]
    assert len({event.id for event in others}) == len(others)


@pytest.mark.slow
def test_any_event_becomes_a_row() -> None:
    events = [
        reading(payload=b'{"motor": {"rpm": 7}}'),
        reading(sequence=b"9" * 19, payload=b"\xff", event_time_ms=2**62),
        reading(headers=(), payload=b'{"motor": {"rpm": 1%s}}' % (b"0" * 400)),
    ]
    table = to_arrow(events, fields=["motor.rpm"]).to_pydict()
    assert table["motor.rpm"] == [7.0, None, None]
    assert table["sequence"] == [1, None, None]
    assert [time is None for time in table["event_time"]] == [False, True, False]
    frame = to_pandas(events)
    assert list(frame["edge"]) == ["north", "north", ""]
    assert str(frame["sequence"].dtype) == "Int64"
    assert list(to_pandas([]).columns) == list(frame.columns)


@pytest.mark.slow
def test_a_column_never_shows_one_sensors_number_for_another(caplog: pytest.LogCaptureFixture) -> None:
    mappings = TopicMappings([TopicMapping.parse({"topic": "t", "records": "$[*]", "device": "at", "time": "t"})])

    def columns(payloads, *fields, **options):
        events = [reading(payload=json.dumps(payload).encode(), **options) for payload in payloads]
        table = to_arrow(events, fields=fields).to_pydict()
        return list(zip(*(table[name] for name in ("device", *fields)), strict=True))

    one, other = {"at": "a", "t": 1_700_000_009, "c": 1}, {"at": "b", "t": 1_700_000_009, "c": 2}
    earlier = one | {"t": 1_700_000_001, "c": 3}
    payloads = [[one], [one, other], [one, earlier]]
    rows = columns(payloads, "c", "b/c", mappings=mappings, event_time_ms=1_700_000_010_000)
    assert rows == [("a", 1, None), ("boiler", None, 2), ("a", 1, None)]
    assert columns(payloads[:1], mappings=mappings) == [("a",)]
    sources = [{"model": "TH", "id": 41, "c": 1}, {"model": "TH", "id": 42, "c": 2}]
    assert columns(sources[:1], "c", "TH,41/c") == [("boiler", 1, 1)]
    assert columns(sources, "c", "TH,41/c") == [("boiler", 1, 1), ("boiler", 2, None)]
    assert "ask for a field such as 'TH,42/c'" in caplog.text


async def test_a_table_merges_two_sites_only_if_its_key_says_so(core: Core) -> None:
    stream, producer = core.new_stream(1), core.producer()
    for edge in (b"north", b"south", b"north"):
        producer.produce(stream, b"1", b"boiler", headers=[("edge", edge)])
    assert producer.flush(20) == 0
    async with Table(stream, core=core.address, key=lambda event: event.device_id) as apart:
        assert set(apart) == {("north", "boiler"), ("south", "boiler")}
    async with Table(stream, core=core.address) as by_default:
        assert set(by_default) == {"north/boiler", "south/boiler"}
    async with Table(stream, core=core.address, key=lambda event: event.device) as merged:
        assert list(merged) == ["boiler"]
