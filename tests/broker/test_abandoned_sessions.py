"""Tests that abandoned sessions starve neither a connected nor a sleeping device."""

from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from tests.broker.bench import V5, Bench
from tests.broker.durable import DurableBench
from tests.broker.logins import OnlyTele, granted, log_in
from tests.support.seeds import seeded
from tidegate_broker import EndpointLimits
from tidegate_broker.budget import connected_queue_bytes_max
from tidegate_broker.storage.clock import Boot
from tidegate_wire.mqtt import ReceivedMessage
from tidegate_wire.mqtt.packets import Publish, Pubrec, Pubrel, Will
from tidegate_wire.mqtt.properties import Properties

LIMITS = EndpointLimits(queued_bytes_total_max=200_000, outbound_bytes_max=3_000)


def subscriber(site, client_id, *filters, qos=1, **options):
    client = site.connect(client_id, clean_start=False, **options)
    for topic_filter in filters:
        client.subscribe(topic_filter, qos)
    return client


def send(site, topic, count=1, size=1, qos=1):
    for _ in range(count):
        site.server.publish(ReceivedMessage("hub", topic, bytes(size), qos, False), site.now_s)
        site.server.flush()


def crowded(apps, limits=LIMITS):
    """A site with a sleeping valve, whose room for queues is filled by sessions that left after it."""
    site = DurableBench(limits)
    subscriber(site, "valve", "valve").drop()
    for number in range(apps):
        subscriber(site, f"app-{number}", "sensors").drop()
    send(site, "sensors", limits.queued_bytes_total_max // (300 * apps) + 20)
    site.commit()
    return site


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("apps", "total_bytes"), [(3, 200_000), (2_000, 2_000_000)])
def test_a_sleeping_device_gets_its_commands_beside_full_queues(apps, total_bytes, restarts):
    site = crowded(apps, replace(LIMITS, queued_bytes_total_max=total_bytes))
    if restarts:
        site.restart()
    site.now_s += 60
    with capture_logs() as logs:
        send(site, "valve", 10, size=2_000)
    assert {(line["event"], line["needed_by"]) for line in logs} == {("mqtt_queue_trimmed", "valve")}
    assert site.stats.queue_evicted
    assert site.stats.queued_bytes <= total_bytes
    assert len(subscriber(site, "valve").payloads()) == 10


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("topic_filter", ["sensors", "#"])
@pytest.mark.parametrize("apps", [12, 60])
def test_abandoned_sessions_do_not_push_out_what_a_sleeping_device_has_stored(apps, topic_filter, restarts):
    site = DurableBench(LIMITS)
    subscriber(site, "valve", "valve").drop()
    send(site, "valve", 100)  # the largest queue, of the session that has been offline longest
    for wave in range(3):
        for number in range(apps):
            subscriber(site, f"app-{wave}-{number}", topic_filter, f"reply/{wave}-{number}").drop()
        send(site, "sensors", 60)
        assert site.stats.queue_dropped
        site.commit()
        if restarts:
            site.restart()
    assert len(subscriber(site, "valve").payloads()) == 100


def test_a_sleeping_device_gets_commands_that_abandoned_sessions_get_too():
    site = DurableBench(LIMITS)
    subscriber(site, "valve", "valve").drop()
    for number in range(100):
        subscriber(site, f"explorer-{number}", "#").drop()
    send(site, "sensors", 20)
    send(site, "valve", 15)
    assert len(subscriber(site, "valve").payloads()) == 15


@pytest.mark.parametrize("apps", [3, 100])
def test_full_queues_take_nothing_back_and_cause_no_writes(apps):
    site = crowded(apps)
    lamp = site.connect("lamp")
    lamp.subscribe("lamp", 1)
    send(site, "valve", 15)
    writes = []
    for _ in range(40):
        send(site, "sensors", 3)
        send(site, "lamp", size=10_000)
        (command,) = lamp.read()
        lamp.acknowledge(command.packet_id)
        writes.append(site.server.journal.writes)
    assert writes[10] == writes[-1]
    assert len(subscriber(site, "valve").payloads()) == 15


@pytest.mark.parametrize("qos", [0, 1])
def test_queues_above_a_lowered_limit_block_nobody_and_lose_only_what_is_needed(qos):
    site = crowded(4)
    site.connect("hub").publish("state", b"on", 1, retain=True)
    site.commit()
    site = DurableBench(replace(LIMITS, queued_bytes_total_max=50_000), site.disk)
    lamp = site.connect("lamp")
    assert [packet.payload for packet in lamp.subscribe("state", qos)] == [b"on"]
    lamp.subscribe("valve", 1)
    send(site, "valve", 5)
    assert len(lamp.payloads()) == len(subscriber(site, "valve").payloads()) == 5
    assert site.stats.queue_evicted <= 11


@pytest.mark.parametrize("qos", [1, 2])
def test_messages_in_flight_to_an_offline_session_make_room(qos):
    site = DurableBench(LIMITS)
    subscriber(site, "valve", "valve").drop()
    app = subscriber(site, "app", "sensors", qos=qos)
    send(site, "sensors", 10, size=19_690, qos=qos)
    site.commit()
    app.drop()
    send(site, "valve", 5)
    site.commit()
    site.restart()
    assert len(subscriber(site, "valve").payloads()) == 5
    assert [type(packet) for packet in subscriber(site, "app").read()] == [Publish] * 9 + [Pubrel] * (qos - 1)


def test_whatever_the_others_do_a_short_queue_loses_nothing_and_the_disk_matches_the_memory():
    chance, site, commands = seeded(), crowded(5), 0
    for _ in range(600):
        topic, step = f"t{chance.randrange(4)}", chance.random()
        if step < 0.3:
            topic_filter = chance.choice([topic, f"$share/g/{topic}"])
            app = subscriber(site, f"app-{chance.randrange(20)}")
            site.commit()
            app.read()
            app.subscribe(topic_filter, chance.choice([1, 2]))
            app.drop()
        elif step < 0.35:
            site.connect(f"app-{chance.randrange(20)}").drop()
        elif step < 0.38:
            site.commit()
            before = site.stats.queued_bytes
            site.restart()
            assert site.stats.queued_bytes == before
        elif step < 0.8:
            send(site, topic, chance.randrange(10), chance.choice([1, 500, 9_000]), chance.choice([1, 2]))
        elif commands < 10:
            send(site, "valve")
            commands += 1
        else:
            valve = subscriber(site, "valve")
            packets, commands = valve.read(), 0
            assert len(packets) == 10
            valve.acknowledge(*(packet.packet_id for packet in packets))
            valve.drop()
        held = sum(one.size_bytes for session in site.server.broker.sessions.values() for one in session.deliveries())
        assert held == site.stats.queued_bytes <= connected_queue_bytes_max(LIMITS)


@pytest.mark.parametrize("boot", [None, Boot("second", 5_000, 0)], ids=["kill", "power cut"])
def test_sessions_are_dropped_in_the_order_of_leaving_after_restarts(boot):
    chance, site = seeded(), DurableBench(EndpointLimits(sessions_max=12))
    expiries = {f"d{n}": Properties(session_expiry_interval_s=chance.randrange(900, 600_000)) for n in range(12)}
    clients = {name: subscriber(site, name, version=V5, properties=expiry) for name, expiry in expiries.items()}
    order = chance.sample(list(clients), 12)
    for name in order[:-1]:
        clients[name].drop()
        site.wait(1)
    for _ in range(2):
        site.commit()
        site.restart(boot=boot)
    for number in range(12):
        site.connect(f"new-{number}")
        assert site.server.broker.sessions.keys() & clients.keys() == set(order[number + 1 :])


@pytest.mark.parametrize(("apps", "each", "levels"), [(5, 100, 0), (200, 4, 0), (60, 2, 25)])
def test_abandoned_subscriptions_make_room_for_new_ones_and_for_retained_messages(apps, each, levels):
    site = DurableBench(EndpointLimits(subscriptions_max=300, retained_messages_max=10, retained_bytes_max=40_000))
    subscriber(site, "valve", "valve").drop()
    for number in range(apps):
        subscriber(site, f"app-{number}", *("+/" * levels + str(n) for n in range(each))).drop()
    site.commit()
    site.restart()
    site.connect("hub").publish("state", bytes(39_000), retain=True)
    assert len(site.connect("lamp").subscribe("state")) == 1
    assert subscriber(site, "valve").connack.session_present
    assert not subscriber(site, "app-0").connack.session_present


def test_a_scripts_empty_sessions_do_not_end_a_sleeping_devices_session():
    site = DurableBench(EndpointLimits(sessions_max=12))
    subscriber(site, "valve", "valve").drop()
    send(site, "valve")
    for number in range(30):
        subscriber(site, f"script-{number}").drop()
    assert len(subscriber(site, "valve").payloads()) == 1


def test_a_greedy_connected_client_does_not_end_a_sleeping_devices_session():
    bench = Bench(EndpointLimits(subscriptions_max=100))
    subscriber(bench, "valve", "valve").drop()
    assert granted(bench.connect("greedy"), map(str, range(200))) == 99


def test_a_user_at_its_share_loses_only_its_own_offline_sessions():
    bench = Bench(EndpointLimits(subscriptions_max=100, user_share=0.2), OnlyTele())
    for client_id, user in [("other", "b"), ("old", "a"), ("new", "a")]:
        client = log_in(bench, client_id, user, clean_start=False)
        assert granted(client, map(str, range(20))) == 20
        client.drop()
    assert list(bench.server.broker.sessions) == ["other", "new"]


def test_the_delayed_will_of_a_dropped_session_is_published():
    bench = Bench(EndpointLimits(subscriptions_max=2))
    will = Will(topic="gone", payload=b"app", properties=Properties(will_delay_interval_s=500))
    subscriber(
        bench, "app", "a", "b", version=V5, will=will, properties=Properties(session_expiry_interval_s=900)
    ).drop()
    watcher = subscriber(bench, "watcher", "gone")
    bench.wait(0.25)
    assert watcher.payloads() == [b"app"]


def test_abandoned_qos2_exchanges_make_room():
    site = DurableBench(EndpointLimits(qos2_total_max=16))
    for number in range(10):
        app = subscriber(site, f"app-{number}")
        for packet_id in range(1, 7):
            app.publish("t", b"x", 2, packet_id=packet_id)
        site.commit()
        assert [type(packet) for packet in app.read()] == [Pubrec] * 6
        app.drop()
    assert list(site.server.broker.sessions) == ["app-7", "app-8", "app-9"]
