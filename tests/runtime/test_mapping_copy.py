"""A reader's copy gives its events the values that all mappings give them, and names nothing else."""

import json
from dataclasses import replace

import pytest

from tests.support.seeds import seeded
from tidegate import Event
from tidegate.mapping_records import CopiedRecords, encode_mapping
from tidegate_runtime import mapping_copy
from tidegate_runtime.mapping_copy import GatewayMappings, MappingCopy, is_read_by
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import values_of
from tidegate_wire.records import RecordBatchBuilder, read_records

OWN_SITES, OTHER_SITE = ("acme-1", "acme-2"), "globex"
OWN_TOPICS, OTHER_TOPIC = ("shared/1", "shared/2", "own/a/b", "$own/1", "own"), "shared/globex-fridge"
FILTERS = ("#", "+/+", "shared/+", "shared/1", "own/#", "own/+/b", "$own/+", "globex/#", OTHER_TOPIC)


def record(key, value):
    batch = RecordBatchBuilder()
    batch.append(0, key.encode(), value)
    return next(read_records(batch.build()))


def some_mapping(chance, topic_filter):
    matches = TopicMappings([TopicMapping(topic=topic_filter)]).find
    topics = [None, *filter(matches, (*OWN_TOPICS, OTHER_TOPIC))]
    sensors = [
        {"name": f"{'globex' if topic == OTHER_TOPIC else site} {number}", "site": site, "topic": topic}
        for site in (*OWN_SITES, OTHER_SITE)
        for number, topic in enumerate(topics)
        if chance.random() < 0.3
    ]
    places = [{}, *({"site": one} for one in (*OWN_SITES, OTHER_SITE))]
    places += [{"sensor": one["name"]} | chance.choice([{}, {"site": one["site"]}]) for one in sensors]
    places += [{"sensor": f"{site} {number}"} for site in (*OWN_SITES, OTHER_SITE) for number in range(2)]
    unique = {str(one): one for one in places if chance.random() < 0.4}.values()
    fields = [{"name": "c", chance.choice(["scale", "offset"]): chance.randint(2, 999)} | one for one in unique]
    rules = chance.choice([{}, {}, {"ignore": "rssi"}, {"per_client": False}, {"without": "fields"}])
    rules |= {"inherit": chance.random() < 0.8}
    return TopicMapping.parse({"topic": topic_filter, "sensors": sensors, "fields": fields} | rules)


def reading(mappings, site, topic):
    event = replace(Event.of({"c": 1, "rssi": -60}, edge=site, topic=topic), mappings=mappings)
    mapping = mappings.find(topic)
    name = mapping and mapping.sensor_name(site, topic, event.device, ())
    return name, mapping and mapping.per_client, [(one.name, one.number) for one in values_of(event)]


@pytest.mark.parametrize("site_bytes_max", [1, 10_000])
def test_the_values_are_those_of_all_mappings_and_no_record_names_another_customer(site_bytes_max, monkeypatch):
    monkeypatch.setattr(mapping_copy, "SITE_BYTES_MAX", site_bytes_max)
    chance = seeded()
    for _ in range(15):
        gateway, writer, reader, whole, origins = GatewayMappings(), MappingCopy(), CopiedRecords(), {}, []
        for _ in range(20):
            if chance.random() < 0.4:
                origins.append((chance.choice(OWN_SITES), chance.choice(OWN_TOPICS)))
                new = origins[-1:]
            else:
                topic_filter = chance.choice(FILTERS)
                whole[topic_filter] = one = some_mapping(chance, topic_filter) if chance.random() < 0.8 else None
                gateway.take(record(topic_filter, one and encode_mapping(one)))
                new = origins if writer.crowded else []  # the command then searches the events again
            for key, value in writer.changes(gateway, new).items():
                assert "globex" not in f"{key} {value}"
                writer.take(key.encode(), value)
                reader.take(replace(Event.of(value or b"", device=key), deleted=value is None))
            assert writer.changes(gateway) == {}
            everything = TopicMappings(filter(None, whole.values()))
            for origin in origins:
                assert reader.copy.knows(*origin) or origin[0] in reader.copy.crowded
                assert reading(reader.mappings(), *origin) == reading(everything, *origin)


def test_a_topic_is_recorded_after_its_mappings_and_two_bridges_share_no_key_that_differs():
    gateway = GatewayMappings()
    fields = [{"name": "c", "site": site, "scale": 2} for site in OWN_SITES]
    gateway.take(record("a/+", encode_mapping(TopicMapping.parse({"topic": "a/+", "fields": fields}))))
    first, second = (MappingCopy().changes(gateway, [(site, "a/1")]) for site in OWN_SITES)
    assert [json.loads(key)[0] for key in first] == ["entries", "mapping", "topic"]
    assert all(first[key] == second[key] for key in first.keys() & second.keys())


@pytest.mark.parametrize("value", [b"\xff", b'{"version": 5, "mapping": {"owners": ["globex"]}}', b'{"version": 1}'])
def test_a_record_of_an_unknown_format_is_not_copied_and_the_reader_reports_it(value):
    gateway, reader = GatewayMappings(), CopiedRecords()
    gateway.take(record("a", value))
    for key, copied in MappingCopy().changes(gateway, [("acme-1", "a")]).items():
        assert b"globex" not in copied
        reader.take(Event.of(copied, device=key))
    assert list(reader.skipped) == ["a"]


def test_a_copy_covers_latest_values_but_no_denied_or_internal_stream():
    streams = ["t1", "t2", "tidegate.latest.t1", "tidegate.latest.t2", "tidegate.losses", "u"]
    assert [one for one in streams if is_read_by(["t*", "!t2"], one)] == ["t1", "tidegate.latest.t1"]
