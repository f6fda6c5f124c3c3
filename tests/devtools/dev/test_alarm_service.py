"""Tests when `tidegate dev` runs the alarm service, and that its rule fits the simulated plant."""

import sys
import tomllib
from dataclasses import replace
from itertools import islice

from tidegate_alarms.settings import AlarmSettings
from tidegate_devtools.dev.alarm_service import RULES, alarm_process
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.dev.options import USUAL, DevOptions
from tidegate_devtools.dev.placement import Placement
from tidegate_sim.fleet import set_up_devices
from tidegate_sim.settings import SimSettings

OWN = Placement.own(USUAL)


def test_the_first_device_is_alarming_for_its_first_45_seconds_and_recovers(tmp_path):
    (rule,) = AlarmSettings(core=["127.0.0.1:9092"], **tomllib.loads(RULES)).alarm
    (boiler,) = set_up_devices(SimSettings(target=["mqtt://127.0.0.1:1883"], plant=True, devices=1), [], 0)
    first = islice(boiler.signal, int(45 * DevOptions(data_dir=tmp_path).rate_hz))
    assert all(rule.is_alarming(value, value, is_raised=False) for value in first)
    assert not all(rule.is_alarming(value, value, is_raised=True) for value in islice(boiler.signal, 100))


def test_edited_rules_are_kept(tmp_path):
    data_dir = DataDir(tmp_path)
    data_dir.alarm_rules.write_text("# mine")
    assert alarm_process(OWN, data_dir) is not None
    assert data_dir.alarm_rules.read_text() == "# mine"


def test_it_is_left_out_on_an_external_core_and_without_its_extra(tmp_path, monkeypatch):
    assert alarm_process(replace(OWN, is_external=True), DataDir(tmp_path)) is None
    monkeypatch.setitem(sys.modules, "apprise", None)
    assert alarm_process(OWN, DataDir(tmp_path)) is None
    assert not list(tmp_path.iterdir())
