"""Tests that a change starts with one site, and that it can be undone, with model edges."""

from dataclasses import replace

import pytest

from tests.desired.model_edge import BAD_SETTING, TRIAL_MS, Card
from tests.desired.model_gateway import ModelGateway
from tidegate_admin.fleet.configuration.history import History
from tidegate_runtime.desired.declarations import ALL_AT_ONCE, DeclaredSettings, Layer, Waves, id_at
from tidegate_runtime.desired.scope import EVERY_SITE, Scope
from tidegate_wire.errors import RefusedError

HOUR_MS, WAVE_MS = 3_600_000, TRIAL_MS + 10_000
WAVES = Waves(ALL_AT_ONCE, 420, starts_with_one=True)


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    gateway = ModelGateway(tmp_path, monkeypatch)
    for name in "abcdefg":
        gateway.join(name, has_readings=name not in "bc")
    gateway.run(10_000)
    gateway.set_online("a", online=False)
    gateway.run(10_000)
    return gateway


def declare(gateway, declaration):
    gateway.declare(replace(declaration, revision=gateway.reconciler.desired.revision + 1))


def history(gateway):
    return History(gateway.reconciler.desired, gateway.reconciler.progress)


def apply(gateway, settings, scope=EVERY_SITE, run_ms=HOUR_MS, *, is_meant=False):
    new = DeclaredSettings(
        id=id_at(gateway.now_ms),
        scope=scope,
        revision=0,
        layers=(Layer(settings),),
        waves=WAVES,
        may_stop_readings=is_meant,
    )
    has = {name: edge.card.document for name, edge in gateway.edges.items() if scope.has(name, {})}
    declare(gateway, history(gateway).recorded(new, has))
    gateway.run(run_ms)


def roll_back(gateway, *sites):
    for declaration in history(gateway).undoing(sites, gateway.edges, id_at(gateway.now_ms)):
        declare(gateway, declaration)
    gateway.run(HOUR_MS)


def tried(gateway):
    return "".join(name for name, edge in gateway.edges.items() if edge.trials)


def numbers(gateway):
    return "".join(str(edge.card.document.settings.get("number", "-")) for edge in gateway.edges.values())


def test_the_first_site_is_neither_offline_nor_idle_and_all_others_follow_it(gateway):
    apply(gateway, {"number": 1}, run_ms=10_000)
    assert tried(gateway) == "d"
    gateway.restart_bridge()
    gateway.run(WAVE_MS)
    assert tried(gateway) == "bcdefg"
    assert gateway.edges["b"].trials[0].may_stop_readings is False


@pytest.mark.parametrize("subject", ["settings", "version"])
def test_a_failure_at_the_first_site_stops_even_those_that_return_later(gateway, subject):
    if subject == "settings":
        apply(gateway, {BAD_SETTING: 1})
    else:
        gateway.upgrade(EVERY_SITE, "2.13", Waves(10, 3_600, starts_with_one=True))
    gateway.run(HOUR_MS)
    gateway.set_online("a", online=True)
    gateway.run(HOUR_MS)
    assert tried(gateway) == "d"


def test_a_site_that_has_fallen_idle_vouches_for_no_other(gateway):
    for edge in gateway.edges.values():
        edge.has_readings = False
    apply(gateway, {"number": 1}, run_ms=10_000)
    for sites in ("d", "de", "bcdefg"):
        assert tried(gateway) == sites
        gateway.run(WAVE_MS)


def test_once_a_change_is_tested_a_site_that_vanishes_holds_up_no_other(gateway):
    apply(gateway, {"number": 1}, run_ms=WAVE_MS + 10_000)
    gateway.set_online("e", online=False)
    gateway.run(HOUR_MS)
    gateway.set_online("a", online=True)
    gateway.run(HOUR_MS)
    assert numbers(gateway) == "1111111"


def test_a_filter_that_was_meant_still_reaches_a_new_site_and_a_new_card(gateway):
    apply(gateway, {"forward": ["a"]}, is_meant=True)
    apply(gateway, {"forward": ["a"], "number": 1})
    gateway.join("h")
    gateway.edges["d"].restart(gateway.now_ms, Card())
    gateway.run(HOUR_MS)
    assert [gateway.edges[name].trials[-1].may_stop_readings for name in "deh"] == [True, False, True]


def test_a_rollback_gives_each_site_what_it_had_and_a_later_site_the_last_file_that_worked(gateway):
    gateway.set_online("a", online=True)
    apply(gateway, {"number": 1})
    apply(gateway, {"number": 2}, Scope(frozenset("b")))
    apply(gateway, {"number": 3, BAD_SETTING: 1})
    for scope in (Scope(frozenset("c")), EVERY_SITE, EVERY_SITE):
        apply(gateway, {"number": 4}, scope)
    roll_back(gateway)
    gateway.join("h")
    gateway.run(HOUR_MS)
    assert numbers(gateway) == "12111111"
    with pytest.raises(RefusedError, match="no previous settings"):
        roll_back(gateway)


def test_one_site_can_be_rolled_back_alone_and_the_others_after_it(gateway):
    apply(gateway, {"number": 1})
    roll_back(gateway, "c")
    assert numbers(gateway) == "-1-1111"
    roll_back(gateway)
    assert numbers(gateway) == "-------"


def test_a_second_rollback_does_not_undo_an_earlier_change(gateway):
    apply(gateway, {"number": 1})
    apply(gateway, {"number": 2}, Scope(frozenset("b")))
    roll_back(gateway)
    with pytest.raises(RefusedError, match="no previous settings"):
        roll_back(gateway)
    assert numbers(gateway) == "-111111"
