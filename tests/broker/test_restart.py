"""Sessions, wills and retained messages outlive a crash at any instant."""

import random
from dataclasses import replace

import pytest

from tests.broker.bench import V5
from tests.broker.durable import DurableBench
from tidegate_broker import EndpointLimits
from tidegate_wire.mqtt.packets import Connect, Puback, Pubcomp, Publish, Pubrec, Pubrel, Unsubscribe, Will
from tidegate_wire.mqtt.properties import Properties

AN_HOUR = {"version": V5, "clean_start": False, "properties": Properties(session_expiry_interval_s=3600)}
WILL = Will(topic="pump/status", payload=b"dead", qos=1, retain=True)
SAID = Properties(
    user_properties=(("room", "Küche"), ("room", "2")),
    content_type="text/plain",
    response_topic="answers",
    correlation_data=b"\0\xff",
    payload_format_indicator=1,
    message_expiry_interval_s=60,
)


def test_a_session_is_present_with_its_subscriptions_and_all_that_waits():
    site = DurableBench()
    reader, writer = site.connect("reader", **AN_HOUR), site.connect("writer", version=V5)
    reader.subscribe("a/#", 1, identifier=7)
    reader.subscribe("b", 1)
    reader.send(Unsubscribe(packet_id=1, topic_filters=("b",)))
    site.settle()
    writer.publish("a/1", b"done", 1)
    reader.acknowledge(1)
    writer.publish("a/1", b"sent", 1)
    reader.drop()
    writer.publish("a/1", b"queued", 1, properties=SAID)
    site.commit()
    site.restart(after_s=10)
    for topic in ("b", "a/2"):
        site.connect("writer").publish(topic, b"later", 1)
    reader = site.connect("reader", **AN_HOUR)
    assert reader.connack.session_present
    got = reader.read()
    assert [(p.payload, p.packet_id, p.dup) for p in got] == [
        (b"sent", 2, True),
        (b"queued", 3, False),
        (b"later", 4, False),
    ]
    assert got[1].properties == replace(SAID, message_expiry_interval_s=50, subscription_identifiers=(7,))


@pytest.mark.parametrize("end", ["expiry", "clean start", "clock set back"])
def test_a_session_that_has_ended_leaves_nothing_on_disk(end):
    site = DurableBench()
    reader = site.connect("reader", **AN_HOUR)
    reader.subscribe("#", 2)
    reader.publish("local/a", b"x", 2)
    reader.drop()
    site.commit()
    assert site.disk.row_count() == 4
    site.restart(after_s={"expiry": 3601, "clean start": 1, "clock set back": -1e6}[end])
    site.server.tick(site.now_s + (3601 if end == "clock set back" else 0))
    assert not site.connect("reader", version=V5, clean_start=end == "clean start").connack.session_present
    site.commit()
    assert site.disk.row_count() == 0
    assert (site.stats.queued_bytes, site.stats.queued_now, site.stats.qos2_now) == (0, 0, 0)


@pytest.mark.parametrize("is_on", [False, True])
def test_qos_0_messages_are_queued_in_order_for_an_offline_client_if_the_setting_is_on(is_on):
    site = DurableBench(EndpointLimits(queue_qos0_messages=is_on, inflight_max=1, queued_messages_max=4))
    reader, writer = site.connect("reader", clean_start=False), site.connect("writer")
    reader.subscribe("a", 1)
    reader.drop()
    for payload, qos in ((b"1", 0), (b"2", 1), (b"3", 0)):
        writer.publish("a", payload, qos)
    site.commit()
    site.restart()
    reader = site.connect("reader", clean_start=False)
    site.connect("writer").publish("a", b"4")
    got = reader.read()
    reader.acknowledge(*(packet.packet_id for packet in got if packet.qos))
    expected = [(b"1", 0), (b"2", 1), (b"3", 0), (b"4", 0)] if is_on else [(b"2", 1), (b"4", 0)]
    assert [(packet.payload, packet.qos) for packet in got + reader.read()] == expected
    site.commit()
    assert (site.stats.queued_now, site.disk.tables()["deliveries"]) == (0, [])


def test_what_promises_the_disk_waits_for_it_unless_the_disk_is_full():
    site = DurableBench()
    device = site.socket()
    device.send(Connect(client_id="d", clean_start=False))
    assert device.read() == []
    site.settle()
    assert len(device.read()) == 1
    device.publish("local/a", b"x", 1, retain=True)
    site.wait(30)
    assert device.read() == []
    site.disk.can_keep = False
    site.wait(1)
    assert device.read() == [Puback(packet_id=1)]


@pytest.mark.parametrize("is_clean_stop", [False, True])
@pytest.mark.parametrize(("fate", "stored"), [("died", [b"dead"]), ("came back", []), ("said goodbye", [])])
def test_after_a_restart_a_dead_device_is_said_to_be_dead_once(fate, stored, is_clean_stop):
    site = DurableBench()
    pump = site.connect("pump", will=WILL, keep_alive_s=20)
    if fate == "said goodbye":
        pump.disconnect()
    if is_clean_stop:
        pump.connection.shut_down(site.now_s)
    site.settle()
    site.restart(after_s=86_400)
    site.wait(29)
    assert site.connect("dashboard").subscribe("#") == []
    if fate == "came back":
        site.connect("pump")
    for _ in range(2):
        site.wait(40)
        site.commit()
        site.restart()
    assert site.stored == stored
    assert [packet.payload for packet in site.connect("dashboard").subscribe("#")] == stored


def test_a_program_that_starts_with_a_new_client_id_is_not_called_dead_by_its_old_will():
    site = DurableBench()
    site.connect("mqttjs_1", will=WILL)
    site.restart()
    site.connect("mqttjs_2", will=WILL).publish(WILL.topic, b"alive", retain=True)
    site.commit()
    assert site.stored == [b"dead", b"alive"]
    assert [row[0] for row in site.disk.tables()["wills"]] == ["mqttjs_2"]


def test_devices_that_share_the_topic_of_their_wills_are_each_awaited():
    site = DurableBench()
    for name in "ab":
        site.connect(name, will=WILL)
    site.restart()
    site.connect("stranger", will=replace(WILL, topic="other"))
    for name in "abc":
        site.connect(name, will=WILL)
    site.commit()
    assert site.stored == []


def test_a_will_keeps_its_delay_over_a_restart():
    site = DurableBench()
    site.connect("pump", will=replace(WILL, properties=Properties(will_delay_interval_s=100)), **AN_HOUR).drop()
    site.settle()
    site.restart(after_s=90)
    for stored in ([], [b"dead"]):
        site.wait(9)
        site.commit()
        assert site.stored == stored


def test_the_last_retained_message_of_a_topic_is_kept_with_all_that_was_said_of_it_until_it_expires():
    site = DurableBench()
    device = site.connect("d", version=V5)
    for topic, payload in (("a", b"dim"), ("a", b"on"), ("b", b"x"), ("b", b"")):
        device.publish(topic, payload, retain=True, properties=SAID)
        site.commit()
    site.restart(after_s=10)
    kept = Publish(topic="a", payload=b"on", retain=True, properties=replace(SAID, message_expiry_interval_s=50))
    assert site.connect("s", version=V5).subscribe("#") == [kept]
    site.restart(after_s=60)
    assert site.connect("s").subscribe("#") == []


def test_a_garbled_note_does_not_keep_the_edge_from_starting_and_runs_nothing(tmp_path):
    site = DurableBench()
    site.disk.notes += [b"zzz", b"cos\nmkdir\n(V%s\ntR." % bytes(tmp_path / "made")]
    site.connect("d").publish("a", b"x", retain=True)
    site.commit()
    site.restart()
    assert len(site.connect("s").subscribe("#")) == 1
    assert not (tmp_path / "made").exists()


def test_other_bytes_under_a_qos_2_id_that_was_never_released_are_a_new_message():
    site = DurableBench()
    for payload in (b"a", b"a", b"b", b"b"):
        site.connect("reboots", clean_start=False).publish("t", payload, 2)
        site.commit()
        site.restart()
    assert site.stored == [b"a", b"b"]


class Peer:
    """A client that keeps its half of a session as the specification says, with few packet ids."""

    def __init__(self, site, name):
        self.site, self.name = site, name
        self.heard, self.receiving, self.sending = [], set(), {}
        self.connect()

    def connect(self):
        self.link = self.site.connect(self.name, clean_start=False)
        self.link.send(*(replace(p, dup=True) if isinstance(p, Publish) else p for p in self.sending.values()))

    def send(self, packet):
        self.sending[packet.packet_id] = packet
        self.link.send(packet)

    def step(self):
        match self.link.inbox.pop(0) if self.link.inbox else None:
            case Publish(packet_id=packet_id, payload=payload, qos=qos):
                if packet_id not in self.receiving:
                    self.heard.append(payload)
                if qos == 2:
                    self.receiving.add(packet_id)
                self.link.send((Pubrec if qos == 2 else Puback)(packet_id=packet_id))
            case Pubrel(packet_id=packet_id):
                self.receiving.discard(packet_id)
                self.link.send(Pubcomp(packet_id=packet_id))
            case Pubrec(packet_id=packet_id):
                self.send(Pubrel(packet_id=packet_id))
            case Pubcomp(packet_id=packet_id) | Puback(packet_id=packet_id):
                del self.sending[packet_id]


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["events", "local/a"])
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("seed", range(15))
def test_over_crashes_a_subscriber_misses_nothing_and_at_qos_2_nothing_is_doubled(seed, qos, topic):
    chance, site = random.Random(seed), DurableBench()
    reader, writer = Peer(site, "reader"), Peer(site, "writer")
    reader.link.subscribe("#", 2)
    sent = []

    def publish():
        if free := {1, 2, 3} - writer.sending.keys():
            sent.append(b"%d" % len(sent))
            writer.send(Publish(topic=topic, payload=sent[-1], qos=qos, packet_id=min(free)))

    def crash():
        site.restart()
        for peer in chance.sample([reader, writer], 2):
            peer.connect()
            assert peer.link.connack.session_present

    steps = [publish, reader.step, writer.step, site.keep, site.commit, crash, reader.connect, writer.connect]
    for step in chance.choices(steps, [6, 10, 10, 2, 4, 1, 0.5, 0.5], k=500):
        step()
    while writer.sending or site.stats.queued_now:
        for step in (site.commit, reader.step, writer.step):
            step()
    assert len(sent) > 10
    once = list if qos == 2 else lambda payloads: list(dict.fromkeys(payloads))
    assert once(reader.heard) == sent
    assert once(site.stored) == (sent if topic == "events" else [])
