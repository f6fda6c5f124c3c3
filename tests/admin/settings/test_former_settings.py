"""Stored settings with former names still open, and the former options and variables are refused."""

import json
import os
import subprocess
import sys
import tomllib

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.commits import V0_6_0
from tidegate_admin.components import COMPONENTS
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.join_settings import with_inherited
from tidegate_admin.settings.loading import SettingsError, flag_for, gather_settings, variable_for
from tidegate_admin.settings.models import settings_model
from tidegate_admin.settings.quantities import quantity_of
from tidegate_edge.configuration.desired import FILE_NAME, DesiredConfiguration
from tidegate_edge.configuration.stored import Stored
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.former_settings import FORMER_SETTINGS
from tidegate_wire.uplink.desired_config import Document

MODELS = {one.name: settings_model(one) for one in COMPONENTS if one.name in FORMER_SETTINGS}
REQUIRED = {
    "core": {"data_dir": "data"},
    "edge": {"id": "shop", "uplink": "mqtt://127.0.0.1:1", "data_dir": "data"},
    "sim": {"target": "mqtt://127.0.0.1:1"},
}
every_name = pytest.mark.parametrize(
    ("component", "old", "name"),
    [(component, *pair) for component, names in FORMER_SETTINGS.items() for pair in names.items()],
)


def gather(tmp_path, component, text, **environment):
    (file := tmp_path / "given.toml").write_text(text)
    flags = REQUIRED[component]
    return gather_settings(MODELS[component], component=component, flags=flags, environment=environment, file=file)


def unusual_value(component, name):
    return int(MODELS[component].model_fields[name].default or 60) + 1


@every_name
def test_a_file_with_a_former_name_opens(tmp_path, component, old, name):
    value = unusual_value(component, name)
    gathered = gather(tmp_path, component, f"\n{old} = {value}")
    assert getattr(gathered.valid(), name) == value
    assert gathered.provenance[name].name == f"{tmp_path}/given.toml:2: {name}"


@pytest.mark.slow
@pytest.mark.parametrize("component", FORMER_SETTINGS)
def test_the_table_has_every_name_that_0_6_0_accepts(component):
    command = [sys.executable, "-m", "tidegate", "config", "explain", component, "--json"]
    done = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": V0_6_0.python_path()}, capture_output=True, check=False
    )
    renamed = {one["name"]: one["renamed_to"] for one in json.loads(done.stdout)["settings"] if "renamed_to" in one}
    assert renamed == FORMER_SETTINGS[component]


@every_name
def test_a_former_variable_is_a_mistake_that_names_todays(tmp_path, component, old, name):
    variable = variable_for(component, old)
    with pytest.raises(SettingsError, match=f"^{variable} is now called {variable_for(component, name)}$"):
        gather(tmp_path, component, "", **{variable: "1"}).valid()


@pytest.mark.slow
def test_a_former_option_is_refused():
    done = in_process("config", "explain", "core", "--data-dir=data", flag_for("heartbeat_ms"), "77")
    assert (done.exit_code, "--heartbeat-interval-ms" in done.stderr) == (2, True)


def test_a_file_may_have_both_names_only_with_one_value(tmp_path):
    assert gather(tmp_path, "core", "heartbeat_ms = 70\nheartbeat_interval_ms = 70").mistakes == []
    (mistake,) = gather(tmp_path, "core", "heartbeat_ms = 70\nheartbeat_interval_ms = 80").mistakes
    assert str(mistake).endswith("are the same setting: give only heartbeat_interval_ms")


def test_a_fleet_file_gets_the_same_units_under_both_names():
    assert [old for old, name in FORMER_SETTINGS["edge"].items() if quantity_of(old) != quantity_of(name)] == []


def test_a_kept_document_applies_under_todays_names_and_is_reported_as_it_was_sent(tmp_path):
    document = Document(version=1, settings={"session_expiry_max_s": 61})
    (tmp_path / FILE_NAME).write_bytes(Stored().keeping(document).encode())
    found = DesiredConfiguration(EdgeSettings(**REQUIRED["edge"] | {"data_dir": tmp_path}, session_expiry_s_max=5))
    assert (found.settings.session_expiry_s_max, found.overridden) == (61, ("session_expiry_s_max",))
    assert found.stored.kept == document


@pytest.fixture
def edge(tmp_path):
    installation = Installation("edge", EdgeSettings, tmp_path)
    installation.config.parent.mkdir(parents=True)
    installation.config.write_text('id = "shop"\nuplink = "mqtt://127.0.0.1:1"\nsession_expiry_max_s = 61\n')
    return installation


@pytest.mark.parametrize("name", ["session_expiry_s_max", "session_expiry_max_s"])
@pytest.mark.parametrize(("given", "written"), [("2m", {"session_expiry_s_max": 120}), ("", {})])
def test_a_changed_setting_replaces_its_former_name_in_the_file(edge, name, given, written):
    values = tomllib.loads(edge.settings_with({name: given}, {}))
    assert {key: value for key, value in values.items() if key.startswith("session")} == written


def test_a_replacement_inherits_a_join_option_with_a_former_name(edge):
    text = with_inherited(edge, edge.settings_with({}, {}), {"inflight_messages_max": 7}, {}, lambda _: None)
    assert edge.parse(text).in_flight_messages_max == 7
