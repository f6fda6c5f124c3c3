"""Tests how an edge ranks the bridges, in which order it fails over, and when it moves. There is no network."""

import math
from collections import Counter
from itertools import pairwise, permutations

import pytest

from tests.support.seeds import seeded
from tidegate_edge.uplink.failover import Failover
from tidegate_edge.uplink.known_bridges import KnownBridges
from tidegate_edge.uplink.reconnects import MOVE_DELAY_S_MAX, MOVE_LATE_S, SETTLED_WINDOWS, Reconnects
from tidegate_runtime.address import Address
from tidegate_wire.uplink.bridge_list import BridgeAddresses, BridgeList, Spread, ranked
from tidegate_wire.uplink.json_fields import UplinkMessageError

EDGE, WINDOW_S = "plant-7", 600
UPLINKS = [f"bridge-{number}.example.com:8883" for number in range(1, 7)]
ORDER = OWN, SECOND, THIRD, FOURTH, FIFTH, LAST = [*map(Address.parse, ranked(EDGE, UPLINKS))]
BALANCER = Address("lb.example.com", 8883)


def listing(sender, among=ORDER):
    spread = Spread(
        among=tuple(UPLINKS.index(str(one)) for one in among), sender=UPLINKS.index(str(sender)), window_s=WINDOW_S
    )
    return BridgeList(tuple(BridgeAddresses(uplink=one) for one in UPLINKS), spread=spread)


class Edge:
    """Drives the classes as the uplink does."""

    def __init__(self, configured, name=EDGE, chance=None):
        self.name, self.chance, self.known = name, chance or seeded().random, KnownBridges(None, configured)
        self.failover = Failover(configured, [])
        self.reconnects = Reconnects(self.failover, 30)

    def learn(self, listed, now_s=0):
        self.known.replace(BridgeList.decode(listed.encode()), self.failover.current)
        ranking = self.known.ranking(self.name)
        self.failover.learn(self.known.uplinks, ranking)
        self.reconnects.learned(ranking, now_s, self.chance)
        return self

    def try_to_move(self):
        now_s = self.reconnects.move_due_s
        return now_s, self.reconnects.begin_move(now_s, self.chance)

    def disconnect(self, now_s=0):
        self.reconnects.disconnected(now_s, was_welcomed=True, was_taken_over=False)

    def attempts(self, count):
        """Return the addresses of the next attempts to connect, all of which fail."""
        return [(self.reconnects.begin_attempt(), self.reconnects.end_attempt())[0] for _ in range(count)]


@pytest.fixture(params=["plant-{}", "{:05}", "shop-{0}-{0:x}"])
def fleet(request):
    """The names of 10,000 sites and the addresses of five bridges, each differing in few characters."""
    chance = seeded()
    first, port = chance.randrange(100_000), chance.randrange(1_024, 60_000)
    return [request.param.format(first + one) for one in range(10_000)], [f"gw:{port + one}" for one in range(5)]


def fullest_to_mean(bridges, count):
    shares = Counter(bridges)
    return max(shares.values()) * count / shares.total()


def test_four_bridges_get_equal_shares(fleet):
    names, bridges = fleet
    assert fullest_to_mean((ranked(name, bridges[:4])[0] for name in names), 4) <= 1.1


def test_an_added_bridge_takes_its_share_and_no_other_site_moves(fleet):
    names, bridges = fleet
    moved = [after for name in names if (after := ranked(name, bridges)[0]) != ranked(name, bridges[:4])[0]]
    assert (set(moved), len(moved)) == ({bridges[4]}, pytest.approx(2_000, rel=0.12))


def test_a_lost_bridges_sites_spread_evenly_over_the_rest(fleet):
    names, (lost, *rest) = fleet
    orders = {name: ranked(name, [lost, *rest]) for name in names}
    assert all([one for one in order if one != lost] == ranked(name, rest[::-1]) for name, order in orders.items())
    assert fullest_to_mean((order[1] for order in orders.values() if order[0] == lost), 4) <= 1.25


def test_the_hash_is_the_same_in_every_version():
    assert [one.host[7] for one in ORDER] == list("524163")


def test_edges_arrive_at_an_even_rate_within_the_window():
    chance = seeded().random
    edges = [Edge(LAST, chance=chance).learn(listing(LAST)) for _ in range(2_000)]
    minutes = Counter(edge.reconnects.move_due_s // 60 for edge in edges)
    assert (sorted(minutes), max(minutes.values()) < 300) == (list(range(10)), True)


def test_an_edge_tries_only_the_running_bridges_that_it_prefers_to_its_present_one():
    edge = Edge(FOURTH).learn(listing(FOURTH, among=[OWN, THIRD, FOURTH, LAST]))
    assert edge.reconnects.begin_move(edge.reconnects.move_due_s - 0.001, edge.chance) == ()
    assert edge.try_to_move()[1] == (OWN, THIRD)


def test_an_edge_stays_if_a_load_balancer_has_led_it_to_its_own_bridge():
    assert Edge(BALANCER).learn(listing(OWN)).reconnects.move_due_s == math.inf


def test_an_edge_stays_at_a_bridge_that_does_not_spread_or_sends_no_list():
    edge = Edge(LAST).learn(listing(LAST))
    edge.disconnect()
    assert edge.reconnects.move_due_s == math.inf
    assert edge.learn(BridgeList(listing(LAST).bridges)).reconnects.move_due_s == math.inf


def test_bridges_that_disagree_about_the_list_never_send_an_edge_in_a_circle():
    chance = seeded()
    for number in range(300):
        lists = {one: listing(one, chance.sample(ORDER, chance.randrange(7))) for one in ORDER}
        edge, visited = Edge(start := chance.choice(ORDER), f"site-{number}"), [start]
        while edge.learn(lists[visited[-1]]).reconnects.move_due_s < math.inf:
            target = chance.choice(edge.try_to_move()[1])
            assert target not in visited
            edge.disconnect()
            edge.reconnects.moved(target)
            visited.append(target)


def test_attempts_that_fail_become_rare_also_if_the_edge_reconnects_between_them():
    edge, times_s = Edge(BALANCER, chance=lambda: 0.5).learn(listing(LAST)), []
    for _ in range(11):
        times_s.append(edge.try_to_move()[0])
        edge.disconnect(times_s[-1])
        edge.learn(listing(LAST), times_s[-1])
    pauses_s = [later - earlier for earlier, later in pairwise(times_s)]
    assert pauses_s == [900 * 2**doublings for doublings in range(7)] + 3 * [0.75 * MOVE_DELAY_S_MAX]


def test_a_bridge_that_comes_back_is_tried_within_the_window_however_often_that_has_failed():
    edge = Edge(SECOND).learn(listing(SECOND))
    now_s = max(edge.try_to_move()[0] for _ in range(10))
    assert edge.learn(listing(SECOND, among=[SECOND]), now_s).reconnects.move_due_s == math.inf
    assert edge.learn(listing(SECOND), now_s).reconnects.move_due_s <= now_s + WINDOW_S


@pytest.mark.parametrize(("stay_s", "delay_s"), [(60, 900), (SETTLED_WINDOWS * WINDOW_S, 300)])
def test_an_edge_returns_more_slowly_to_a_bridge_that_has_failed_soon_after_a_move(stay_s, delay_s):
    edge = Edge(SECOND, chance=lambda: 0.5).learn(listing(SECOND))
    now_s = edge.try_to_move()[0]
    edge.learn(listing(OWN), now_s).learn(listing(SECOND), now_s + stay_s)
    assert edge.reconnects.move_due_s == now_s + stay_s + delay_s


def test_a_move_that_an_outage_has_delayed_gets_a_new_time():
    edge = Edge(SECOND, chance=lambda: 0.5).learn(listing(SECOND))
    now_s = edge.reconnects.move_due_s + MOVE_LATE_S + 1
    assert (edge.reconnects.begin_move(now_s, edge.chance), edge.reconnects.move_due_s) == ((), now_s + 300)


def test_failover_follows_the_ranking_and_returns_to_the_address_that_worked():
    edge = Edge(BALANCER).learn(listing(LAST, among=ORDER[1:]))
    edge.disconnect()
    one_round = [BALANCER, SECOND, THIRD, BALANCER, FOURTH, FIFTH, BALANCER, LAST, OWN]
    assert edge.attempts(18) == 2 * one_round


def test_an_edge_goes_back_if_the_bridge_that_it_has_moved_to_does_not_answer():
    edge = Edge(THIRD).learn(listing(THIRD))
    edge.disconnect()
    edge.reconnects.moved(OWN)
    edge.reconnects.disconnected(1, was_welcomed=False, was_taken_over=False)
    edge.reconnects.end_attempt()
    assert edge.reconnects.begin_attempt() == THIRD


@pytest.mark.parametrize("start", ORDER, ids=str)
def test_bridges_that_answer_handshakes_and_no_batches_are_all_tried(start):
    edge, visited = Edge(start), []
    for _ in ORDER:
        visited.append(edge.reconnects.begin_attempt())
        assert edge.learn(listing(visited[-1])).reconnects.leaves_silent_bridge(10_000)
        edge.disconnect()
        edge.reconnects.end_attempt()
    assert sorted(map(str, visited)) == UPLINKS


async def test_a_restarted_edge_begins_at_the_address_that_worked(tmp_path):
    known = KnownBridges(tmp_path, BALANCER)
    known.replace(listing(THIRD), THIRD)
    await known.save()
    known = KnownBridges(tmp_path, BALANCER)
    failover = Failover(BALANCER, known.uplinks, known.ranking(EDGE))
    assert [(failover.current, failover.failed())[0] for _ in range(3)] == [THIRD, OWN, SECOND]


def test_a_site_on_a_shared_port_has_the_same_own_bridge():
    for hosts in permutations("abc"):
        bridges = tuple(BridgeAddresses(uplink=f"{host}:8883", shared=f"{host}:443") for host in hosts)
        known = KnownBridges(None, Address("a", 443))
        known.replace(BridgeList(bridges, spread=Spread(among=(0, 1, 2), sender=0, window_s=1)))
        expected = [one.replace("8883", "443") for one in ranked(EDGE, ["a:8883", "b:8883", "c:8883"])]
        assert [*map(str, known.ranking(EDGE).bridges)] == expected


@pytest.mark.parametrize(
    "spread",
    [
        "7",
        '{"among":[1],"sender":0,"window_s":1}',
        '{"among":[[]],"sender":0,"window_s":1}',
        '{"among":[0],"sender":-1,"window_s":1}',
        '{"among":[0],"sender":0,"window_s":0}',
    ],
)
def test_a_malformed_spread_is_refused_on_the_uplink_and_ignored_in_the_file(tmp_path, spread):
    with pytest.raises(UplinkMessageError):
        BridgeList.decode(f'{{"bridges":[{{"uplink":"a:1"}}],"spread":{spread}}}'.encode())
    content = f'{{"learned_from":"{BALANCER}","addresses":[{{"uplink":"a:1"}},{{"spread":{spread}}}]}}'
    (tmp_path / "bridges.json").write_text(content)
    known = KnownBridges(tmp_path, BALANCER)
    assert (known.uplinks, known.ranking(EDGE)) == ([Address("a", 1)], None)
