"""Sparkplug B payloads, and the state that a reader keeps for each node."""

import json
import zlib
from random import Random

import pytest

from tidegate_wire.sparkplug.births import BirthArchive, Published
from tidegate_wire.sparkplug.codec import decode, encode, read_definitions
from tidegate_wire.sparkplug.message import Context, Metric, SparkplugError
from tidegate_wire.sparkplug.schema import Payload
from tidegate_wire.sparkplug.sessions import Sessions, Source
from tidegate_wire.sparkplug.topics import SparkplugTopic, parse_topic

NDATA = SparkplugTopic("g", "NDATA", "n")
SOURCE = Source(("events", 0), 0)


def payload_of(*metrics, **fields):
    return Payload(metrics=metrics, **fields).SerializeToString()


class SparkplugNodeModel:
    """Publishes the messages of one node, and copies its births as a bridge does."""

    def __init__(self, archive, edge="plant-1"):
        self.archive, self.edge, self.sequence, self.time_ms, self.seq = archive, edge, 0, 1_000, -1

    def publish(self, kind, metrics, device="", stream="events"):
        self.sequence += 1
        self.time_ms += 1
        if kind != "NDEATH":
            self.seq = (self.seq + 1) % 256
        payload = encode(metrics, time_ms=7, seq=None if kind == "NDEATH" else self.seq)
        topic = SparkplugTopic("g", kind, "n", device)
        message = Published(self.edge, stream, topic, self.sequence, self.time_ms, payload)
        if topic.is_birth:
            self.archive.add(message)
        return message

    def birth(self, name, device="", bd_seq=0, **more):
        metrics = [Metric(name, "Int16", 0, alias=1), *([] if device else [Metric("bdSeq", "Int64", bd_seq)])]
        return self.publish("DBIRTH" if device else "NBIRTH", metrics, device, **more)

    def data(self, device=""):
        return self.publish("DDATA" if device else "NDATA", [Metric(None, "Int16", -12, alias=1)], device)


def read(sessions, message, source=SOURCE):
    return decode(message.topic, message.payload, sessions.take(message, source), message.received_ms)


def read_alone(archive, message):
    return read(Sessions(archive.valid_at), message)


@pytest.mark.parametrize(
    "topic",
    ["spBv1.0/STATE/host", "spBv1.0/g/NDATA/n/d", "spBv1.0/g/DDATA/n", "spBv1.0//NDATA/n", "spBv1.0/", "a/g/NDATA/n"],
)
def test_other_topics_are_not_decoded(topic):
    assert parse_topic(topic) is None


@pytest.mark.parametrize(
    ("datatype", "field", "raw", "value"),
    [
        (1, "int_value", 244, -12),
        (1, "int_value", 2**32 - 12, -12),
        (2, "int_value", 65_524, -12),
        (3, "long_value", 2**64 - 12, -12),
        (4, "int_value", 2**32 - 12, -12),
        (7, "long_value", 2**32 - 1, 2**32 - 1),
        (12, "string_value", b"\xff", "\\xff"),
        (99, "int_value", 5, 5),
    ],
)
def test_values_are_read_however_a_node_packs_them(datatype, field, raw, value):
    payload = payload_of({"name": b"m", "datatype": datatype, field: raw})
    assert decode(NDATA, payload, Context()).values == {"m": value}


def test_a_bad_value_costs_only_its_metric():
    payload = payload_of(
        {"name": b"a", "datatype": 24, "bytes_value": b"123"},
        {"name": b"b", "datatype": 32, "bytes_value": b"\xff\xff\xff\xff"},
        {"name": b"c", "datatype": 10, "double_value": float("nan")},
    )
    metrics = json.loads(json.dumps(decode(NDATA, payload, Context()).to_json(), allow_nan=False))["metrics"]
    assert [(one["value"], "error" in one) for one in metrics] == [(None, True), (None, True), ("NaN", False)]


def test_historical_and_older_values_do_not_replace_the_current_one():
    metrics = [Metric("m", "Int8", 1, 20), Metric("m", "Int8", 2, 10), Metric("m", "Int8", 3, 30, is_historical=True)]
    assert decode(NDATA, encode(metrics), Context()).values == {"m": 1}


def test_payloads_that_expand_too_far_are_refused():
    nested = {"name": b"t"}
    for _ in range(20):
        nested = {"name": b"t", "template_value": {"metrics": [nested]}}
    context = Context(read_definitions(encode([Metric("x" * 1_000_000, "Int8", 0, alias=1)])))
    for payload, reason in [
        (b"\x12\x00" * 200_000, "expands"),
        (payload_of(*[{"alias": 1}] * 100), "expands"),
        (payload_of(nested), "nested"),
        (payload_of(uuid=b"SPBV1.0_COMPRESSED", body=zlib.compress(bytes(5_000_000))), "larger"),
        (payload_of(uuid=b"SPBV1.0_COMPRESSED", body=zlib.compress(b"\x18\x01")[:-3]), "truncated"),
    ]:
        with pytest.raises(SparkplugError, match=reason):
            decode(NDATA, payload, context)


def test_damaged_payloads_raise_only_the_documented_error():
    rng, archive = Random(1), BirthArchive()
    sessions, refused = Sessions(archive.valid_at), 0
    table = {"columns": [b"a"], "types": [2], "rows": [{"cells": [{"int_value": 1}]}]}
    good = payload_of(
        {"name": b"bdSeq", "alias": 1, "datatype": 30, "bytes_value": b"\xff\xff\x7f\x7f"},
        {"name": b"d", "dataset_value": table, "properties": {"keys": [b"engUnit"], "values": [{"float_value": 1}]}},
        {"name": b"t", "template_value": {"metrics": [{"alias": 1, "datatype": 32, "bytes_value": b"\1\0\0\0\0"}]}},
        seq=1,
    )
    for sequence in range(3_000):
        payload = bytes(rng.randrange(40) if rng.random() < 0.02 else byte for byte in good)
        topic = NDATA._replace(type=rng.choice(["NBIRTH", "NDATA", "NDEATH", "NCMD"]))
        context = sessions.take(Published("e", "s", topic, sequence, 0, payload), SOURCE)
        try:
            message = decode(topic, payload, context)
        except SparkplugError:
            refused += 1
        else:
            json.dumps([message.to_json(), message.summary()], allow_nan=False)
    assert 100 < refused < 2_900


@pytest.mark.parametrize("seed", range(10))
def test_a_reader_that_starts_or_jumps_anywhere_uses_the_birth_of_that_time(seed):
    rng, archive = Random(seed), BirthArchive()
    sites, names, log = [SparkplugNodeModel(archive, "plant-1"), SparkplugNodeModel(archive, "plant-2")], {}, []
    for step in range(200):
        site, device = rng.choice(sites), rng.choice(["", "a", "b"])
        if (site.edge, "") not in names:
            device = ""
        if (site.edge, device) not in names or rng.random() < 0.15:
            if not device:
                names = {key: name for key, name in names.items() if key[0] != site.edge}
                if seed % 2 and rng.random() < 0.3:
                    site.time_ms -= 500  # the edge rebooted without a clock battery
                elif not seed % 2 and rng.random() < 0.3:
                    site.sequence = 0  # the edge has a new disk
            names[site.edge, device] = f"m{step}"
            log.append((site.birth(f"m{step}", device), None))
        else:
            log.append((site.data(device), {names[site.edge, device]: -12}))
    sessions = Sessions(archive.valid_at)
    for jumps in range(40):
        start = rng.randrange(len(log))
        for message, values in log[start : start + 15]:
            decoded = read(sessions, message, SOURCE._replace(jumps=jumps))
            assert values in (None, decoded.values)
            assert decoded.missed == 0


def test_an_event_says_that_its_birth_is_unknown():
    archive = BirthArchive()
    site = SparkplugNodeModel(archive)
    site.birth("node")
    site.birth("old", "a")
    site.birth("node")  # ends the session in which the device was born
    message = read_alone(archive, site.data("a"))
    assert (message.is_birth_known, message.metrics[0].name) == (False, None)
    assert message.summary() == "alias 1=4294967284 [birth unknown]"
    archive.add(site.birth("node")._replace(sequence=99, payload=b""))  # too large for the bridge to keep
    assert not read_alone(archive, site.data()._replace(sequence=100)).is_birth_known


def test_births_may_be_in_another_stream():
    site = SparkplugNodeModel(archive := BirthArchive())
    site.birth("old", stream="births")
    first = site.data()
    site.birth("new", stream="births")
    sessions = Sessions(archive.valid_at)
    assert [read(sessions, one).values for one in (first, site.data())] == [{"old": -12}, {"new": -12}]


def test_gaps_are_counted_for_the_node_across_its_devices_and_the_wrap():
    site, sessions = SparkplugNodeModel(BirthArchive()), Sessions(lambda _: [])
    site.seq = 250
    messages = [site.birth("n"), site.birth("a", "a"), *(site.data("a" * (index % 2)) for index in range(8))]
    del messages[4:7]
    assert [read(sessions, one).missed for one in messages] == [0, 0, 0, 0, 3, 0, 0]


def test_a_death_counts_only_for_the_connection_that_it_belongs_to():
    site = SparkplugNodeModel(archive := BirthArchive())
    site.birth("n", bd_seq=4)
    site.birth("m", "a")
    assert read_alone(archive, site.publish("DDEATH", [], "a")).stale == {"a": ("m",)}
    assert read_alone(archive, site.publish("NDEATH", [Metric("bdSeq", "UInt64", 3)])).stale is None
    death = read_alone(archive, site.publish("NDEATH", [Metric("bdSeq", "UInt64", 4)]))
    assert (death.stale, death.time_ms) == ({"": ("n", "bdSeq"), "a": ("m",)}, site.time_ms)


@pytest.mark.parametrize("in_birth", ["bdSeq", "bdseq", "Node Info/bdSeq"])
@pytest.mark.parametrize(
    ("name", "alias", "kind"),
    [("bdSeq", None, int), ("BDSEQ", None, str), ("bd_seq", None, float), (None, 9, int), (None, None, int)],
)
def test_a_death_is_recognised_however_it_names_its_connection(in_birth, name, alias, kind):
    site = SparkplugNodeModel(archive := BirthArchive())
    site.publish("NBIRTH", [Metric(in_birth, "Int64", 4, alias=9), Metric("other/node/bdSeq", "Int64", 3)])
    datatype = {int: "UInt64", str: "String", float: "Double"}[kind]
    others = [Metric("reason", "Int64", 3)] if name or alias else []
    earlier, own = (site.publish("NDEATH", [*others, Metric(name, datatype, kind(n), alias=alias)]) for n in (3, 4))
    assert read_alone(archive, earlier).stale is None
    assert read_alone(archive, own).stale is not None
    assert read_alone(archive, site.publish("NDEATH", [])).stale is not None


def test_a_site_that_floods_births_does_not_displace_another_site():
    archive = BirthArchive(bytes_max=20_000)
    quiet, flooding = SparkplugNodeModel(archive, "quiet"), SparkplugNodeModel(archive, "flooding")
    quiet.birth("m")
    sessions = Sessions(archive.valid_at, bytes_max=20_000)
    first = (flooding.birth("first"), flooding.data())[1]
    for number in range(300):
        birth = flooding.birth("x")
        birth = birth._replace(topic=birth.topic._replace(node=str(number)))
        archive.add(birth)
        read(sessions, birth)
    assert read(sessions, quiet.data()).values == {"m": -12}
    assert not read_alone(archive, first).is_birth_known
