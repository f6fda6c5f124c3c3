"""Tests the fleet's file of desired configuration."""

import pytest

from tests.support.markdown import manual, programs_of
from tidegate_admin.fleet.configuration.fleet import FleetFile, differences
from tidegate_admin.settings.loading import read_toml
from tidegate_edge.configuration.desired import mistake_in
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.desired_config import Document


def fleet(directory, text):
    (directory / "fleet.toml").write_text(text, encoding="utf-8-sig")
    return FleetFile(read_toml(directory / "fleet.toml"), mistake_in)


def test_the_manuals_file_is_for_a_site_a_group_or_all(tmp_path):
    file = fleet(tmp_path, *programs_of(manual("sites/configure", "Change one site"), "toml"))
    known = ["truck-1", "shop"]
    assert file.choose(known, ["shop"], []) == ["shop"]
    assert file.choose(known, [], ["cellular"]) == ["pump-2", "truck-1"]
    assert file.choose(known, [], []) == ["plant-7", "pump-2", "shop", "truck-1"]
    assert file.document("truck-1").settings == {"when_full": "drop_oldest", "metered": True}
    for chosen in ((["shpo"], []), ([], ["shpo"])):
        with pytest.raises(ConfigError, match="shpo"):
            file.choose(known, *chosen)


@pytest.mark.parametrize(
    "page",
    [
        "sites/device-settings",
        "sites/hubs",
        "sites/limit-backlog",
        "sites/local-topics",
        "sites/metered-links",
        "sites/record-time",
        "sites/sd-cards",
        "sites/stopped-readings",
    ],
)
def test_the_manuals_other_fleet_files_are_valid(tmp_path, page):
    texts = programs_of(manual(page), "toml")
    assert texts
    for text in texts:
        file = fleet(tmp_path, text)
        assert any(file.document(site) != Document() for site in file.choose(["truck-1"], [], []))


def test_a_site_wins_over_its_groups_and_they_over_all(tmp_path):
    file = fleet(
        tmp_path,
        "[sites.a]\nlinger_ms = 3\ndevices.d.x = 3\n[groups.g]\nsites = ['a', 'b']\nlinger_ms = 2\n"
        "[all]\nlinger_ms = 1\ndevices.d = {x = 1, y = 1}",
    )
    assert [file.document(site).settings["linger_ms"] for site in "abc"] == [3, 2, 1]
    assert [file.document(site).devices["d"] for site in "ab"] == [{"x": 3, "y": 1}, {"x": 1, "y": 1}]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("", "is empty"),
        ("linger_ms = 1", ":1: linger_ms is outside"),
        ("[all]\nlingerms = 1", ":2: all.lingerms: is not an edge setting; did you mean linger_ms"),
        ("[groups.g]\nsites = 'a'", ":1: groups.g needs a list of sites"),
        ("sites = ['a']", ":1: sites is not a table"),
        ("[sites.'truck-*']", "put patterns in a group"),
        ("[all]\ndevices.d = 1", "device d are not a table"),
        ("[all]\ndevices.d.day = 2020-01-01", "date"),
        pytest.param(f"[all]\ndevices.d.x = '{'x' * 70_000}'", "the limit is 65536", id="large"),
    ],
)
def test_a_mistake_is_named_before_anything_is_sent(tmp_path, text, line):
    with pytest.raises(ConfigError, match=line):
        fleet(tmp_path, text)


def test_a_new_password_is_a_difference_and_is_not_shown():
    old, new = (Document(settings={"uplink": f"mqtt://me:{word}@host:1"}) for word in ("old", "new"))
    assert differences(old, new) == [f'{sign} uplink = "mqtt://me:***@host:1"' for sign in "-+"]
