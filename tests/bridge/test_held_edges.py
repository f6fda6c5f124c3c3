"""Tests which edges must repeat their handshake before the bridge produces their batches."""

import pytest

from tidegate_bridge.uplink import held_edges
from tidegate_bridge.uplink.held_edges import ASK_AGAIN_S, ASKED_PER_S, SHARED_HOLD_S, STARTING_S, HeldEdges


def holding(*names, is_behind_broker=False):
    edges = HeldEdges(is_behind_broker=is_behind_broker)
    edges.meet(names)
    edges.hold(names)
    return edges


def test_a_batch_that_arrived_before_the_handshake_is_never_produced():
    edges = HeldEdges(is_behind_broker=False)
    edges.greeted("a", ("events",))
    edges.greeted("b", ("events",))
    first = edges.generation
    for _ in range(3):
        arrived = edges.generation
        assert not edges.refuses("a", arrived)
        edges.hold(["a"])
        edges.meet(["a"])
        assert edges.is_held("a")
        assert edges.refuses("a", arrived)
        edges.greeted("a", ("events",))
        edges.greeted("a", ("events",))
        assert not edges.is_held("a")
        assert edges.refuses("a", arrived)
    assert not edges.refuses("b", first)


def test_an_edge_without_receipts_is_never_held():
    edges = holding("old")
    edges.greeted("old", ("events",), has_receipts=False)
    edges.hold(["old"])
    assert not edges.refuses("old", 0)


def test_a_deleted_stream_concerns_its_writers_and_the_edges_with_unknown_streams():
    edges = holding("unknown")
    edges.greeted("a", ("events",))
    edges.greeted("b", ("other",))
    assert edges.writers_of("events") == ["unknown", "a"]
    assert edges.writers_of(None) == ["unknown", "a", "b"]


def test_at_the_limit_the_edge_with_the_oldest_handshake_is_forgotten(monkeypatch):
    monkeypatch.setattr(held_edges, "EDGES_MAX", 2)
    edges = holding("a", "b")
    edges.greeted("a", None)
    edges.greeted("c", None)
    assert edges.writers_of(None) == ["a", "c"]
    assert not edges.is_held("b")


def test_each_hold_is_extended_once_and_the_edge_is_asked_again_at_once():
    edges = holding("a", is_behind_broker=True)
    for _ in range(2):
        edges.hold(["a"])
        assert edges.to_ask(100.0, 1.0) == ["a"]
        assert edges.extend_once("a")
        assert edges.to_ask(100.0, 1.0) == ["a"]
        assert not edges.extend_once("a")
        assert edges.release_due(100.0 + SHARED_HOLD_S) == ["a"]
        assert not edges.extend_once("a")


def test_held_edges_are_asked_at_a_limited_rate_and_again_after_a_minute():
    edges = holding("a", "b", "c", "told")
    edges.hold(["c"])
    for now_s in (100.0, 101.0):
        edges.told("told", now_s)
        edges.told("not held", now_s)
    assert edges.to_ask(101.0, 1.5 / ASKED_PER_S) == ["a", "b"]
    assert edges.to_ask(101.0, 1.0) == ["c"]
    assert edges.to_ask(100.0 + ASK_AGAIN_S, 1.0) == ["told"]


@pytest.mark.parametrize("is_behind_broker", [False, True])
def test_behind_a_broker_an_edge_is_released_although_another_bridge_gets_its_handshake(is_behind_broker):
    edges = holding("a", is_behind_broker=is_behind_broker)
    arrived = edges.generation
    assert edges.release_due(100.0) == [], "it was not asked yet"
    assert edges.to_ask(100.0, 1.0) == ["a"]
    assert edges.release_due(100.0 + SHARED_HOLD_S / 2) == []
    assert edges.release_due(100.0 + SHARED_HOLD_S) == ["a"] * is_behind_broker
    assert edges.refuses("a", edges.generation) != is_behind_broker
    assert edges.refuses("a", arrived), "a batch that was queued is never produced"


@pytest.mark.parametrize("is_behind_broker", [False, True])
def test_behind_a_broker_a_new_bridge_doubts_unknown_edges_for_a_while_after_its_first_batch(is_behind_broker):
    edges = holding("known", is_behind_broker=is_behind_broker)
    assert edges.is_stranger("new", 100.0) == is_behind_broker
    assert not edges.is_stranger("known", 100.0)
    assert not edges.is_stranger("new", 100.0 + STARTING_S)
