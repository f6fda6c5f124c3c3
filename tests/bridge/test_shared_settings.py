"""Tests which of another bridge's settings a bridge follows."""

import pytest

from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.shared_settings import SharedSettings


@pytest.fixture
def start(tmp_path):
    links = {"listen": "127.0.0.1:0", "core": ["127.0.0.1:1"], "join": "127.0.0.1:2"}
    files = {"site_authority": tmp_path / "site.crt", "cluster_file": tmp_path / "cluster.json"}
    return lambda **own: SharedSettings(BridgeSettings(**links, **files, **own))


def test_a_change_is_followed_also_after_a_restart_and_without_the_copied_line(start):
    shared = start(streams=["a"])
    shared.take({"streams": ["a"], "site_key_streams": []})
    shared.take({"streams": ["b"], "site_key_streams": ["b"], "listen": "127.0.0.1:3"})
    for one in (shared, start(streams=["a"]), start()):
        assert (one.settings.streams, one.settings.site_key_streams, one.warnings) == (("b",), ("b",), ())
        assert one.settings.listen == "127.0.0.1:0"


@pytest.mark.parametrize("own", [{}, {"streams": ("b",)}])
def test_a_difference_from_before_the_upgrade_stays_and_is_reported(start, own):
    shared = start(**own)
    shared.take({"streams": ["a"]})
    assert (shared.settings.streams, "streams differs" in shared.warnings[0]) == (own.get("streams", ("*",)), True)


def test_a_later_change_on_this_bridge_wins(start):
    start(streams=["a"]).take({"streams": ["a"]})
    assert start(streams=["c"]).settings.streams == ("c",)


def test_values_that_do_not_fit_change_nothing(start):
    shared = start(in_flight_bytes_max=2_000_000)
    shared.take({"batch_bytes_max": 1_000_000})
    shared.take({"batch_bytes_max": 3_000_000})
    assert (shared.settings.batch_bytes_max, "can't use" in shared.warnings[0]) == (1_000_000, True)


def test_spreading_is_followed_by_a_bridge_that_is_upgraded_after_it_was_turned_on(start):
    start().take({"spread_sites": True, "spread_window_s": 30})
    assert (start().settings.spread_sites, start().settings.spread_window_s, start().warnings) == (True, 30, ())


def test_a_bridge_that_is_set_not_to_spread_is_reported(start):
    shared = start(spread_sites=False)
    shared.take({"spread_sites": True})
    assert (shared.settings.spread_sites, "spread_sites differs" in shared.warnings[0]) == (False, True)
