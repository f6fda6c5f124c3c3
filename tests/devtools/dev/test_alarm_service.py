"""Tests when `tidegate dev` runs the alarm service, and that its rule fits the simulated plant."""

import asyncio
import json
import sys
import tomllib
import urllib.request
from itertools import islice

import pytest

from tidegate_alarms.settings import AlarmSettings
from tidegate_devtools.dev.alarm_inbox import alarm_inbox
from tidegate_devtools.dev.alarm_service import RULES, alarm_process, usual_rules
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.dev.options import USUAL, DevOptions
from tidegate_devtools.dev.placement import Placement
from tidegate_sim.fleet import set_up_devices
from tidegate_sim.settings import SimSettings
from tidegate_wire.errors import ConfigError

OWN = Placement.own(USUAL)


def test_the_first_device_is_alarming_for_its_first_45_seconds_and_recovers(tmp_path):
    (rule,) = AlarmSettings(core=["127.0.0.1:9092"], **tomllib.loads(RULES)).alarm
    (boiler,) = set_up_devices(SimSettings(target=["mqtt://127.0.0.1:1883"], plant=True, devices=1), [], 0)
    first = islice(boiler.signal, int(45 * DevOptions(data_dir=tmp_path).rate_hz))
    assert all(rule.is_alarming(value, value, is_raised=False) for value in first)
    assert not all(rule.is_alarming(value, value, is_raised=True) for value in islice(boiler.signal, 100))


def test_edited_rules_are_kept_and_checked(tmp_path):
    data_dir = DataDir(tmp_path)
    data_dir.alarm_rules.write_text(edited := RULES.replace("80", "90"))
    assert usual_rules(data_dir, has_devices=False)["alarm"][0]["above"] == 90
    assert data_dir.alarm_rules.read_text() == edited
    data_dir.alarm_rules.write_text(RULES.replace("above", "abov"))
    with pytest.raises(ConfigError, match="abov"):
        usual_rules(data_dir, has_devices=True)


def test_the_boilers_rule_applies_only_if_there_are_boilers(tmp_path):
    counts = [len(usual_rules(DataDir(tmp_path), has_devices=has)["alarm"]) for has in (False, True)]
    assert counts == [0, 1]


def test_it_is_left_out_without_its_extra(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "apprise", None)
    assert usual_rules(DataDir(tmp_path), has_devices=True) is None
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("own", [[], [{"url": "http://127.0.0.1:2/own"}]])
def test_the_alarms_are_printed_only_if_the_rules_have_no_destination(tmp_path, own):
    data_dir, inbox = DataDir(tmp_path), "http://127.0.0.1:1/inbox"
    alarm_process({"notify": own}, inbox, OWN.core, data_dir)
    (destination,) = tomllib.loads(data_dir.alarm_settings.read_text())["notify"]
    assert destination["url"] == (own[0]["url"] if own else inbox)


async def test_the_inbox_prints_messages_to_its_own_url_without_control_characters():
    def post(url):
        request = urllib.request.Request(url, json.dumps({"message": "one\n\ntwo\x1b[2J"}).encode())
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30).status

    told = []
    async with alarm_inbox(told.append) as url:
        with pytest.raises(OSError):  # noqa: PT011 # a reset or a close
            await asyncio.to_thread(post, url[:-1])
        assert await asyncio.to_thread(post, url) == 204
    assert told == ["one", r"'two\x1b[2J'"]
