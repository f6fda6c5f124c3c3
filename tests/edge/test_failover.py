"""Tests the edge's choice of a bridge, and the file in which it keeps the list."""

import pytest

from tidegate_edge.uplink.failover import SILENCE_S, Failover
from tidegate_edge.uplink.known_bridges import FILE_NAME, KnownBridges
from tidegate_runtime.address import Address
from tidegate_wire.uplink.bridge_list import BRIDGES_MAX, BridgeAddresses, BridgeList

A, B, C = (Address(host, 8883) for host in "abc")


def listing(*uplinks):
    return BridgeList(tuple(BridgeAddresses(uplink=str(one), join="b:8884") for one in uplinks))


def test_every_bridge_is_tried_before_the_edge_backs_off():
    failover = Failover(B, [A, B, C])
    tried = [(failover.current, failover.failed()) for _ in range(6)]
    assert tried == 2 * [(B, True), (A, True), (C, False)]


def test_a_bridge_that_answers_starts_a_new_round():
    failover = Failover(A, [B])
    assert failover.failed()
    failover.answered()
    assert (failover.current, failover.failed(), failover.current) == (B, True, A)


def test_a_bridge_that_is_no_longer_listed_is_not_tried_again():
    failover = Failover(A, [B])
    failover.failed()
    failover.learn([C])
    assert [(failover.failed(), failover.current)[1] for _ in range(4)] == [A, C, A, C]


def test_the_only_bridge_is_never_left():
    failover = Failover(A, [A])
    assert not failover.leaves_silent_bridge(10 * SILENCE_S.longest)
    assert (failover.failed(), failover.current) == (False, A)


def test_silent_bridges_are_left_ever_more_slowly_until_a_batch_gets_through():
    failover = Failover(A, [B])
    waited = [next(filter(failover.leaves_silent_bridge, range(10_000))) for _ in range(8)]
    assert waited == [15, 30, 60, 120, 240, 480, 900, 900]
    failover.delivered()
    assert failover.leaves_silent_bridge(SILENCE_S.first)


async def test_the_list_outlives_a_restart_but_not_a_change_of_uplink(tmp_path):
    known = KnownBridges(tmp_path, A)
    known.replace(listing(A, B))
    await known.save()
    assert KnownBridges(tmp_path, A).uplinks == [A, B]
    assert KnownBridges(tmp_path, C).uplinks == []


@pytest.mark.parametrize("content", [b"", b"\0\0", b"[]", b'{"learned_from": "a:8883", "addresses": [7]}'])
def test_a_damaged_file_is_ignored(tmp_path, content):
    (tmp_path / FILE_NAME).write_bytes(content)
    assert KnownBridges(tmp_path, A).uplinks == []


async def test_the_list_is_used_even_if_it_cannot_be_saved(tmp_path):
    (tmp_path / "file").touch()
    known = KnownBridges(tmp_path / "file", A)
    known.replace(listing(B))
    await known.save()
    assert known.uplinks == [B]


@pytest.mark.parametrize(
    ("configured", "uplinks", "joins"),
    [("a:8883", "a:8883 b:8883 c:8883", "a:8884 b:8884 c:8884"), ("a:443", "a:443 b:443 c:8883", "a:443 b:443 c:8884")],
)
def test_an_edge_fails_over_to_shared_ports_only_if_its_uplink_uses_one(configured, uplinks, joins):
    shared = {"a": "a:443", "b": "b:443", "c": ""}
    bridges = (BridgeAddresses(uplink=f"{host}:8883", join=f"{host}:8884", shared=at) for host, at in shared.items())
    known = KnownBridges(None, Address.parse(configured))
    known.replace(BridgeList.decode(BridgeList(tuple(bridges)).encode()))
    assert ([*map(str, known.uplinks)], [*map(str, known.joins)]) == (uplinks.split(), joins.split())


def test_unusable_addresses_are_skipped_and_a_long_list_is_truncated():
    known = KnownBridges(None, A)
    known.replace(BridgeList.decode(listing("no port", "a..b:1", "a\0:1", "b:99999", *100 * [B]).encode()))
    assert known.uplinks == (BRIDGES_MAX - 4) * [B]
