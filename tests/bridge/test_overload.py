"""A bridge's decisions under overload: what waits, who is told, and when edges are sent away."""

from collections import defaultdict
from dataclasses import replace
from random import Random

import pytest

from tests.bridge.batches import checked
from tests.support.certificates import Authority, identity_settings
from tests.support.ports import free_port
from tests.support.waiting import until
from tidegate_bridge.status.load import Load
from tidegate_bridge.uplink.batch_intake import BatchIntake
from tidegate_bridge.uplink.in_flight_window import InFlightWindow
from tidegate_bridge.uplink.other_bridges import SERVING_S, UNKNOWN_S, Comparison, Finding, ask_bridge
from tidegate_bridge.uplink.overload import Overload
from tidegate_bridge.uplink.unanswered import Unanswered, key_of
from tidegate_bridge.uplink.waiting_room import ENTRY_BYTES, RECALLED_S, HeldBatch, WaitingRoom
from tidegate_edge.uplink.link import DIRECT_MIN_MS
from tidegate_edge.uplink.window import UNANSWERED_MS
from tidegate_wire.uplink.busy import CORE_SILENT, CORE_SLOW
from tidegate_wire.uplink.messages import Feature, Hello

BATCH = checked(1, 0)


def held(edge, number=0, size_bytes=800, priority=5):
    batch = replace(BATCH, edge=edge, stream=f"of-{priority}", message_bytes=size_bytes)
    return HeldBatch(number, batch, lambda: None, priority, arrived_s=number)


def drained(room):
    return list(iter(lambda: room.next_batch(lambda _edge, _size: True), None))


def test_raised_priorities_go_first_and_the_others_keep_a_tenth():
    room = WaitingRoom(10**9)
    for number in range(200):
        room.add(held(f"edge-{number}", number, priority=5 if number < 100 else 9), may_use_reserve=False)
    first = [one.key for one in drained(room)[:100]]
    assert first[:9] == list(range(100, 109))
    assert [number for number in first if number < 100] == list(range(10))


def test_a_metered_site_keeps_its_batch_when_others_lose_theirs():
    room = WaitingRoom(40_000)
    ordinary = [held(f"edge-{number}", number) for number in range(30)]
    metered = held("metered", 30)
    for one in [*ordinary, metered]:
        assert room.add(one, may_use_reserve=one is metered)
    assert list(room.recall(0)) == [], "nothing is asked for again while it would be lost again"
    assert drained(room) == [*ordinary[:15], metered]
    assert list(room.recall(0)) == ordinary[15:25]
    assert list(room.recall(RECALLED_S - 1)) == []
    assert list(room.recall(RECALLED_S)) == ordinary[25:]


@pytest.mark.parametrize("seed", range(30))
def test_every_batch_leaves_once_and_in_order_within_the_memory(seed):
    chance, bytes_max, size_bytes_max = Random(seed), 60_000, 9_000
    room, window = WaitingRoom(bytes_max), InFlightWindow(batches_max=6, bytes_max=40_000, edge_batches_max=2)
    added, left, in_flight = defaultdict(list), defaultdict(list), []
    for step in range(3_000):
        if step < 1_000 and chance.random() < 0.7:
            one = held(f"edge-{chance.randrange(8)}", step, chance.randrange(size_bytes_max), chance.choice((1, 5, 9)))
            room.arrived(one.batch)
            assert room.add(one, may_use_reserve=one.priority == 9)
            added[one.batch.edge, one.priority].append(step)
        if in_flight and chance.random() < 0.5:
            batch = in_flight.pop(chance.randrange(len(in_flight))).batch
            window.release(batch.edge, batch.message_bytes)
            room.released(batch.edge)
        while window.has_room and (one := room.next_batch(window.take)):
            assert one.batch.record_batch
            in_flight.append(one)
            left[one.batch.edge, one.priority].append((one.key, "kept"))
        for one in room.recall(step / 10):
            assert not one.batch.record_batch
            left[one.batch.edge, one.priority].append((one.key, "recalled"))
        assert room.size_bytes < bytes_max + size_bytes_max + ENTRY_BYTES
    assert (room.batches, room.size_bytes, room.share_bytes(1)) == (0, 0, None)
    assert {fate for ones in left.values() for _, fate in ones} == {"kept", "recalled"}
    for lane, numbers in added.items():
        assert sorted(number for number, _ in left[lane]) == numbers
        kept = [number for number, fate in left[lane] if fate == "kept"]
        assert kept == sorted(kept)


def waiting_edge(*features):
    unanswered = Unanswered(10)
    unanswered.greeted(Hello(edge=BATCH.edge, session="s", streams=(), wants_producer_id=False, features=features), 0)
    unanswered.answered(BATCH.edge, "handshake", 0)
    assert unanswered.add(key_of(BATCH), BATCH, 0)
    return unanswered


def notices(unanswered, first_s, last_s, *, sends_away=False):
    return [(now_s, one) for now_s in range(first_s, last_s) for one in unanswered.due(now_s, sends_away=sends_away)]


def test_an_edge_is_told_before_it_repeats_anything_and_then_about_once_a_minute():
    sent = notices(waiting_edge(Feature.BUSY), 0, 3_600)
    until_s = DIRECT_MIN_MS / 1000
    for now_s, notice in sent:
        assert now_s < until_s
        assert notice.batch is None
        until_s = now_s + notice.wait_s
    assert until_s > 3_600
    assert len(sent) < 75


def test_an_older_edge_gets_one_error_for_a_transmission_before_it_gives_up():
    unanswered = waiting_edge()
    ((now_s, notice),) = notices(unanswered, 0, 100)
    assert (notice.batch, now_s < UNANSWERED_MS / 1000) == (BATCH, True)
    assert not unanswered.add(key_of(BATCH), BATCH, 100)
    assert notices(unanswered, 100, 200, sends_away=True) == []
    assert len(notices(unanswered, 200, 300)) == 1
    assert unanswered.answered(BATCH.edge, key_of(BATCH), 300) == 1
    assert unanswered.edges == 0


def test_an_older_edge_without_tls_hears_before_its_third_round_ends():
    unanswered = waiting_edge()
    unanswered.add(key_of(BATCH), BATCH, 1)
    assert [now_s for now_s, _ in notices(unanswered, 1, 3)] == [2]
    unanswered.add(key_of(BATCH), BATCH, 3)
    assert [now_s for now_s, _ in notices(unanswered, 3, 30)] == [13]


def test_an_edge_learns_at_once_that_it_should_leave_or_stay():
    unanswered = waiting_edge(Feature.BUSY)
    notices(unanswered, 0, 100)
    assert [now_s for now_s, _ in notices(unanswered, 100, 110, sends_away=True)] == [100]
    assert [now_s for now_s, _ in notices(unanswered, 110, 120)] == [110]


def sent_away_after_s(findings_at):
    comparison = Comparison()
    for now_s in range(600):
        comparison.found(findings_at(now_s), now_s, stalled_s=now_s)
        if comparison.sends_away:
            return now_s
    return None


def test_edges_are_sent_away_only_if_another_bridge_may_be_better():
    assert sent_away_after_s(lambda _: []) is None
    assert sent_away_after_s(lambda _: [Finding.NO_BETTER]) is None
    assert sent_away_after_s(lambda now_s: [Finding.SERVING if now_s % 60 < 5 else Finding.NO_BETTER]) is None
    assert sent_away_after_s(lambda _: [Finding.NO_BETTER, Finding.SERVING]) == SERVING_S
    assert sent_away_after_s(lambda _: [Finding.NO_BETTER, Finding.UNKNOWN]) == UNKNOWN_S


async def test_a_bridge_answers_another_with_tls_and_no_other_role(stage, tmp_path, monkeypatch):
    authority = Authority(tmp_path / "pki")
    core = await stage.core(**identity_settings(authority.identity("node-1", role="node")))
    address = (await stage.bridge(core, **identity_settings(authority.identity("bridge-1", role="bridge"))))["listen"]
    other = authority.identity("bridge-2", role="bridge")
    slow, silent = (CORE_SLOW,), (CORE_SLOW, CORE_SILENT)
    for own, theirs, finding in (
        (slow, (), Finding.SERVING),
        (slow, slow, Finding.NO_BETTER),
        (slow, silent, Finding.NO_BETTER),
        (silent, slow, Finding.SERVING),
        (silent, silent, Finding.NO_BETTER),
    ):
        monkeypatch.setattr(Overload, "troubles", theirs)
        assert await ask_bridge(address, other, own) is finding
    assert await ask_bridge(address, authority.identity("analyst"), slow) is Finding.UNKNOWN
    assert await ask_bridge(f"127.0.0.1:{free_port()}", other, slow) is Finding.NO_BETTER


@pytest.mark.parametrize(("load_percent", "blames_core"), [(30, True), (100, False)])
async def test_only_a_bridge_with_time_to_spare_blames_the_core(stage, monkeypatch, load_percent, blames_core):
    told = []
    monkeypatch.setattr(Overload, "waits_for_core", True)
    monkeypatch.setattr(Load, "recent_percent", load_percent)
    monkeypatch.setattr(BatchIntake, "tell_edges", lambda _, is_core_slow, **_others: told.append(is_core_slow))
    await stage.bridge(await stage.core())
    assert await until(lambda: told[:1]) == [blames_core]


@pytest.mark.parametrize(("cpu_share", "late_s", "percent"), [(0.3, 0.001, 30), (0.9, 0.001, 90), (0.1, 0.2, 100)])
def test_the_load_counts_time_in_which_the_bridge_was_not_allowed_to_run(cpu_share, late_s, percent):
    load = Load(0, 0)
    for now_s in range(1, 61):
        load.sample(now_s, cpu_share * now_s, due_s=now_s - late_s)
    assert (load.recent_percent, load.lasting_percent) == (percent, percent // 10)
    for now_s in range(61, 700):
        load.sample(now_s, cpu_share * now_s, due_s=now_s - late_s)
    assert load.lasting_percent == percent
