"""One client can't take the broker's memory or time from the others, and no deadline depends on the wall clock."""

import random
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from tests.broker.bench import V5, V311, Bench
from tests.broker.durable import DurableBench
from tests.broker.logins import OnlyTele, granted, log_in, subscribe_packet
from tidegate_broker import EndpointLimits
from tidegate_broker.budget import memory_plan
from tidegate_broker.connections import retransmissions
from tidegate_broker.sessions import sorted_topics
from tidegate_broker.storage.clock import Boot
from tidegate_broker.storage.journal import FORBIDDEN, Journal
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.mqtt import ReceivedMessage, encode
from tidegate_wire.mqtt.packets import Pingreq, Pingresp, Puback, Publish, Subscribe, Subscription, Will
from tidegate_wire.mqtt.properties import Properties
from tidegate_wire.mqtt.topics import filter_matches

DAY_MS = 86_400_000
JOBS = "$share/workers/jobs"


def acknowledge_all(client, packets):
    for packet in packets:
        client.acknowledge(packet.packet_id)
        client.bench.work()
        packets += client.read()
    return packets


def test_a_user_has_a_bounded_share_and_the_others_are_served():
    limits = EndpointLimits(user_connections_max=2, user_share=0.1, subscriptions_max=100, retained_messages_max=100)
    bench = Bench(limits, OnlyTele())
    log_in(bench, "asleep", "b", clean_start=False).drop()
    for number in range(9):
        log_in(bench, f"gone-{number}", "a", clean_start=False).drop()
    first, second, third = (log_in(bench, f"a-{number}", "a") for number in range(3))
    assert third.connack.reason_code != 0
    assert sorted(bench.server.broker.sessions) == ["a-0", "a-1", "asleep", "gone-7", "gone-8"]
    assert [granted(one, map(str, range(8))) for one in (first, second, log_in(bench, "b", "b"))] == [8, 2, 8]
    for number in range(30):
        (first, second)[number % 2].publish(f"tele/{number}", b"x", retain=True)
    assert bench.stats.retained_now == 10


def test_by_default_devices_of_one_account_are_separate_and_a_greedy_one_leaves_a_reserve():
    bench = Bench(EndpointLimits(subscriptions_max=1_024, retained_messages_max=1_024), OnlyTele())
    greedy, *others = (log_in(bench, f"device-{number}", "site") for number in range(20))
    assert granted(greedy, map(str, range(2_000))) == 1_024
    for number in range(1_100):
        greedy.publish(f"tele/{number}", b"x", retain=True)
    for number, device in enumerate(others):
        assert granted(device, ["set"]) == 1
        device.publish(f"tele/state/{number}", b"x", retain=True)
    assert bench.stats.retained_now == 1_024 + 19


@pytest.mark.parametrize("has_room", [True, False], ids=["slow disk", "full backlog"])
def test_clients_that_flood_the_intake_wait_and_a_sensor_does_not(has_room):
    site = DurableBench(EndpointLimits(held_bytes_max=1_000_000))
    site.disk.has_room = has_room

    def flood(client_id):
        camera = site.connect(client_id)
        while camera.reading:
            camera.publish("picture", bytes(20_000), 1)
        return camera

    flood("camera").drop()
    held_bytes = site.stats.held_bytes
    flood("camera")
    assert site.stats.held_bytes == held_bytes < 600_000, "a new connection does not get a new share"
    flood("second camera")
    assert site.server.intake.is_full
    sensor = site.connect("sensor")
    sensor.publish("temperature", b"21", 1)
    assert (sensor.reading, sensor.read()) == (True, [])
    site.disk.has_room = True
    site.commit()
    assert (sensor.read(), site.stats.held_bytes) == ([Puback(packet_id=1)], 0)


def test_the_default_limits_of_an_edge_add_up_to_less_than_512_mb(tmp_path):
    limits = EdgeSettings(id="a", data_dir=tmp_path, uplink="mqtt://127.0.0.1:1").endpoint_limits
    assert sum(memory_plan(limits).values()) < 335 * 2**20  # before you raise this, run tests/edge/test_memory.py


def test_retransmission_windows_shrink_when_more_devices_connect():
    windows = []
    with mock.patch.object(retransmissions, "WINDOW_ENTRIES_MAX", 8_000):
        table = retransmissions.Retransmissions(Journal(is_durable=True))
        for number in range(20):
            windows.append(table.open(f"device-{number}"))
            for packet_id in range(1, 1 + 8_000 // (number + 1)):
                windows[-1].add(ReceivedMessage("", "t", b"", 1, packet_id=packet_id), 0.0)
            if number % 2:
                table.close(f"device-{number}", windows[-1])
    assert 6_000 < sum(len(window.entries) for window in windows) < 10_000


@pytest.mark.parametrize("count", [300, 20_000], ids=["searched", "indexed"])
def test_a_duplicate_is_found_in_a_window_of_any_length(count):
    window = retransmissions.Retransmissions(Journal(is_durable=True)).open("device")
    for packet_id in range(1, count + 1):
        window.add(ReceivedMessage("", "t", b"", 1, packet_id=packet_id), 0.0)
    window.forget(10)
    for packet_id, is_duplicate in ((10, False), (11, True), (256, True), (count, True), (count + 1, False)):
        message = ReceivedMessage("", "t", b"", 1, dup=True, packet_id=packet_id)
        assert window.sift(message) == [(message, is_duplicate)]


def test_the_levels_of_wildcard_filters_count_against_the_memory_budget():
    bench = Bench(EndpointLimits(retained_bytes_max=0, retained_messages_max=0, subscriptions_max=1_000))
    assert granted(bench.connect("deep"), (f"{number}{'/+' * 31}" for number in range(500))) < 25
    assert granted(bench.connect("flat"), map(str, range(400))) == 400


@pytest.mark.parametrize("has_logged_in", [False, True])
def test_half_sent_packets_are_bounded_and_cost_only_their_senders(has_logged_in):
    bench = Bench(EndpointLimits(buffered_bytes_max=0))
    device = bench.connect("device")
    senders = [bench.connect(f"s{number}") if has_logged_in else bench.socket() for number in range(30)]
    for sender in senders:
        sender.send_bytes((b"\x30" if has_logged_in else b"\x10") + b"\xc0\x84\x3d" + bytes(900_000))
    assert sum(not sender.closed for sender in senders) <= 10
    device.send(Pingreq())
    assert device.read() == [Pingresp()]
    for sender in senders:
        sender.drop()
    assert bench.server.budget.buffers.used == 0


def test_bytes_that_sockets_do_not_take_are_bounded():
    bench = Bench(EndpointLimits(buffered_bytes_max=0))
    readers = [bench.connect(f"r{number}") for number in range(30)]
    must_pause = [reader.connection.report_unsent(900_000, bench.now_s) for reader in readers]
    assert (must_pause[0], must_pause[-1], sum(not reader.closed for reader in readers)) == (False, True, 9)


def test_retained_messages_are_not_copied_for_a_session_and_all_arrive_across_a_restart():
    site = DurableBench()
    plant = site.connect("plant")
    for number in range(500):
        plant.publish(f"local/{number}", b"x", 1, retain=True)
    dashboard = site.connect("dashboard", clean_start=False)
    dashboard.subscribe("#", 1)
    dashboard.drop()
    site.commit()
    assert (len(site.disk.tables()["deliveries"]), site.stats.queued_now) == (100, 100)
    site.restart()
    dashboard = site.connect("dashboard", clean_start=False)
    topics = [packet.topic for packet in acknowledge_all(dashboard, dashboard.read())]
    assert sorted(topics) == sorted(f"local/{number}" for number in range(500))
    site.commit()
    assert site.disk.tables()["retained_scans"] == []


def test_a_costly_subscribe_yields_to_other_clients_and_keeps_its_own_order():
    bench = Bench()
    costly, other = bench.connect("costly"), bench.connect("other")
    for number in range(1_000):
        other.publish(f"home/{number}/config", b"x", retain=True)
    costly.send(subscribe_packet([*(f"home/+/f{number}" for number in range(100)), "+/7/#"]), Pingreq())
    other.send(Pingreq())
    assert (other.read(), len(costly.read())) == ([Pingresp()], 1)
    bench.work()
    assert costly.read() == [Publish(topic="home/7/config", payload=b"x", retain=True), Pingresp()]
    assert costly.reading


LEVELS = ["", "a", "a.", "a0", "ab", "$a", "\n", "é"]


@given(
    st.sets(st.lists(st.sampled_from(LEVELS), min_size=1, max_size=3).map("/".join).filter(bool), max_size=60),
    st.lists(st.sampled_from([*LEVELS, "+", "+", "+"]), max_size=3),
    st.sampled_from([*LEVELS[1:], "+", "#", "#"]),
    st.integers(1, 5),
)
def test_a_search_in_steps_finds_exactly_the_matching_topics(names, levels, last, step):
    levels, topics, found, start = [*levels, last], sorted_topics.SortedTopics(), [], ""
    for name in names:
        topics.add(name)
    with mock.patch.object(sorted_topics, "_STEP_NAMES", step):
        while start is not None:
            more, start = topics.search("/".join(levels), start)
            found += more
    assert found == sorted(name for name in names if filter_matches(levels, name.split("/")))


@pytest.mark.parametrize("qos", [1, 2])
def test_a_forbidden_message_of_an_mqtt_3_client_is_recorded_as_lost_at_the_second_try(qos):
    site = DurableBench()
    site.server.rules[""] = OnlyTele()
    plug = log_in(site, "plug", None)
    plug.publish("discovery", b"{}", qos)
    site.wait(0.5)
    assert (plug.closed, plug.read()) == (True, [])
    plug = log_in(site, "plug", None)
    plug.publish("discovery", b"{}", qos, dup=True)
    plug.publish("tele/power", b"7", 1, packet_id=2)
    site.commit()
    assert ([packet.packet_id for packet in plug.read()], site.stored) == ([1, 2], [b"7"])
    assert [(loss.topic, loss.reason) for loss in site.disk.losses] == [("discovery", FORBIDDEN)]


@pytest.mark.parametrize("fate", ["session ends", "session stays", "edge restarts"])
def test_the_messages_of_a_dead_member_of_a_shared_subscription_go_to_another(fate):
    site = DurableBench(EndpointLimits(inflight_max=3))
    hung, source = site.connect("hung", clean_start=fate == "session ends"), site.connect("source")
    hung.subscribe(JOBS, 1)
    for number in range(10):
        source.publish("jobs", b"%d" % number, 1)
    site.commit()
    if fate == "edge restarts":
        site.restart()
    worker = site.connect("worker")
    got = worker.subscribe(JOBS, 1)
    if fate != "edge restarts":
        hung.drop()
    assert [int(packet.payload) for packet in acknowledge_all(worker, got + worker.read())] == list(range(10))
    assert (site.stats.queued_now, site.stats.queue_discarded) == (0, 0)


def test_a_queue_that_ends_with_its_session_is_logged_and_counted():
    bench = Bench()
    reader = bench.connect("reader")
    reader.subscribe(JOBS, 1)
    bench.connect("source").publish("jobs", b"x", 1)
    with capture_logs() as logs:
        reader.drop()
    assert [(line["client_id"], line["messages"]) for line in logs if line["event"] == "mqtt_queue_dropped"] == [
        ("reader", 1)
    ]
    assert bench.stats.queue_discarded == 1


@pytest.mark.parametrize("wall_ms", [-400 * DAY_MS, 400 * DAY_MS])
@pytest.mark.parametrize(("boot_id", "uptime_ms", "left_s"), [("first", 1_400_000, 600), ("second", 5_000, 700)])
def test_deadlines_survive_a_restart_whatever_the_wall_clock_says(wall_ms, boot_id, uptime_ms, left_s):
    site = DurableBench()
    kept = {"version": V5, "clean_start": False, "properties": Properties(session_expiry_interval_s=2_000)}
    will = Will(topic="dead", payload=b"will", properties=Properties(will_delay_interval_s=1_000))
    valve = site.connect("valve", will=will, **kept)
    valve.subscribe("local/set", 1)
    valve.drop()
    expiring = Properties(message_expiry_interval_s=1_000)
    site.connect("source", version=V5).publish("local/set", b"x", 1, retain=True, properties=expiring)
    site.commit()
    site.wait(300)
    site.commit()
    site.restart(boot=Boot(boot_id, uptime_ms, wall_ms))
    site.wait(left_s - 2)
    site.commit()
    assert (site.stats.queued_now, site.stats.retained_now, site.stored) == (1, 1, [])
    site.wait(4)
    site.commit()
    assert (site.stats.sessions_now, site.stats.retained_now, site.stored) == (1, 0, [b"will"])
    site.wait(1_000)
    assert site.stats.sessions_now == 0


def test_deadlines_that_an_earlier_version_stored_as_unix_times_are_read():
    site = DurableBench()
    site.disk.database.execute("INSERT INTO sessions VALUES (1, 'old', NULL, '', 3600, ?, -1)", (DAY_MS + 60_000,))
    site.restart(boot=Boot("other", 5_000, DAY_MS))
    site.wait(59)
    assert site.stats.sessions_now == 1
    site.wait(2)
    assert site.stats.sessions_now == 0


def test_a_session_whose_unix_time_passed_while_an_earlier_version_was_off_gets_its_interval_once_more():
    site = DurableBench()
    site.disk.database.execute("INSERT INTO sessions VALUES (1, 'old', NULL, '', 60, ?, -1)", (DAY_MS,))
    site.restart(boot=Boot("other", 5_000, 9 * DAY_MS))
    site.commit()
    site.wait(30)
    site.restart(boot=Boot("other", 35_000, 9 * DAY_MS + 30_000))
    site.wait(29)
    assert site.stats.sessions_now == 1
    site.wait(2)
    assert site.stats.sessions_now == 0


@pytest.mark.parametrize("seed", range(10))
def test_arbitrary_and_oversized_input_leaks_nothing_and_the_next_client_is_served(seed):
    rng = random.Random(seed)
    site = DurableBench(EndpointLimits(packet_bytes_max=3_000, session_expiry_max_s=5))
    for number in range(60):
        version = rng.choice([V311, V5])
        client = site.connect(f"c{number % 7}", version=version, clean_start=rng.random() < 0.5)
        for _ in range(8):
            topic, qos = "/".join(rng.choices("ab", k=rng.choice([1, 1, 2, 40]))), rng.randrange(3)
            payload = bytes(rng.choice([0, 9, 5_000]))
            subscription = Subscription(topic_filter=rng.choice([topic, "#", "+/a", "$share/g/#"]), qos=qos)
            publish = Publish(topic=topic, payload=payload, qos=qos, packet_id=qos, retain=rng.random() < 0.5)
            packets = [publish, Subscribe(packet_id=1, subscriptions=(subscription,)), Puback(packet_id=1)]
            data = bytearray(encode(rng.choice(packets), version))
            if rng.random() < 0.2:
                at = rng.randrange(min(12, len(data)))
                data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(4))
            if client.reading and not client.closed:
                client.send_bytes(bytes(data))
        site.commit()
    for client in site.clients:
        client.drop()
    site.wait(6)
    budget = site.server.budget
    assert (budget.buffers.used, budget.subscriptions.used, budget.session_memory.used) == (0, 0, 0)
    assert (site.stats.queued_bytes, site.stats.queued_now) == (0, 0)
    good = site.connect("good")
    good.publish("t", b"good", 1)
    site.commit()
    assert (good.read(), site.stored[-1]) == ([Puback(packet_id=1)], b"good")
