"""Every duration and size among the settings takes units, wherever it is written."""

import re
import tomllib
from pathlib import Path
from typing import get_args

import pytest

from tidegate_admin.components import COMPONENTS
from tidegate_admin.fleet.configuration.fleet import FleetFile
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.combining import keeping_data
from tidegate_admin.settings.loading import ConfigFile, key_lines, load_settings
from tidegate_admin.settings.models import settings_model
from tidegate_admin.settings.quantities import in_numbers, quantity_of
from tidegate_admin.settings.shapes import nested_model
from tidegate_edge.configuration.desired import mistake_in
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.upgrade.installer import StepError, trial_seconds
from tidegate_wire.errors import ConfigError

STREAM = 'name = "cold"\ntopics = ["#"]\n'


@pytest.mark.parametrize(
    ("name", "text", "number"),
    [
        ("keepalive_s", "2m", 120),
        ("age_s_max", "1d12h", 129_600),
        ("keep_delivered_s", "0s", 0),
        ("batch_wait_s", "250ms", 0.25),
        ("uplink_linger_ms", "1.1 s", 1_100),
        ("offsets_retention_minutes", "1w", 10_080),
        ("events_retention_days", "2y", 730),
        ("events_retention_days", "720min", 0.5),
        ("backlog_bytes_max", "2GiB", 2**31),
        ("backlog_bytes_max", "1.1KiB", 1_126),
        ("sd_card_bytes", "32 GB", 32 * 10**9),
        ("uplink_bytes_per_s_max", "50kB/s", 50_000),
        ("scrub_bytes_per_s", "1MiB", 2**20),
        ("disk_write_budget_gb_day", "500MB/day", 0.5),
    ],
)
def test_a_value_becomes_a_number_of_the_unit_in_the_name(name, text, number):
    assert repr(in_numbers({name: text})[name]) == repr(number)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("events_retention_days", "6m"),
        ("events_retention_days", "1y6m"),
        ("age_s_max", "6M"),
        ("age_s_max", "-1d"),
        ("age_s_max", "1,5h"),
        ("age_s_max", "2GiB"),
        ("backlog_bytes_max", "10s"),
        ("uplink_bytes_per_s_max", "64kb/s"),
        ("uplink_bytes_per_s_max", "1GB/day"),
    ],
)
def test_a_doubtful_value_is_reported_and_never_guessed_at(name, text):
    reasons = {}
    assert in_numbers({name: text}, reasons.__setitem__) == {name: text}
    assert list(reasons) == [(name,)]


def test_topic_defaults_stay_text_and_the_users_own_keys_are_left_alone():
    own = {"alarm": [{"labels": {"shift_s": "8h"}}], "device_events_per_s_max": "5m"}
    found = in_numbers(own | {"topic_defaults": {"retention.ms": "1h", "retention.bytes": "-1"}})
    assert found == own | {"topic_defaults": {"retention.ms": "3600000", "retention.bytes": "-1"}}


@pytest.mark.slow
@pytest.mark.parametrize("component", COMPONENTS, ids=lambda one: one.name)
def test_each_setting_that_names_a_unit_takes_units_and_no_other(component):
    top = settings_model(component)
    for model in (top, *filter(None, map(nested_model, top.model_fields.values()))):
        for name, field in model.model_fields.items():
            is_number = bool({int, float} & {field.annotation, *get_args(field.annotation)})
            has_unit = re.search(r"(^|(?<!per)_)(ms|s|seconds|minutes|hours|days|bytes|[kmg]i?b)(_|$)", name)
            assert bool(quantity_of(name)) == bool(is_number and has_unit), name


def edge_settings(tmp_path, text, environment=None, **flags):
    (file := tmp_path / "edge.toml").write_text(text)
    flags |= {"id": "shop", "uplink": "mqtt://127.0.0.1:1", "data_dir": tmp_path}
    return load_settings(EdgeSettings, component="edge", flags=flags, environment=environment or {}, file=file).settings


def test_options_variables_and_the_tables_of_a_file_take_units(tmp_path):
    text = f'[[streams]]\n{STREAM}age_s_max = "7d"'
    found = edge_settings(tmp_path, text, {"TIDEGATE_EDGE_KEEPALIVE_S": "2m"}, backlog_bytes_max="2GiB")
    assert (found.streams[0].age_s_max, found.keepalive_s, found.backlog_bytes_max) == (604_800, 120, 2**31)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f'[[streams]]\n{STREAM}age_s_max = "soon"', r":4: streams\[0\].age_s_max: 'soon' is not a duration; .* 7d; "),
        ('keepalive_s = "1500ms"', r":1: keepalive_s: 1.5 is not an integer .*, in seconds; "),
        ("keepalive_s = 2m", r":1: is not TOML: .*needs quotes.*"),
    ],
)
def test_a_mistake_is_one_line_with_its_place(tmp_path, text, message):
    with pytest.raises(ConfigError) as caught:
        edge_settings(tmp_path, text)
    assert re.fullmatch(f".*edge.toml{message}", f"{caught.value}; {caught.value.hint}")


def test_sites_get_numbers_from_a_fleet_file_and_devices_their_text():
    def document(text):
        file = ConfigFile(path=Path("fleet.toml"), values=tomllib.loads(text), lines=key_lines(text))
        return FleetFile(file, mistake_in).document("shop")

    text = f'[all]\nkeepalive_s = "2m"\ndevices.pump.pause_s = "2m"\n[[all.streams]]\n{STREAM}age_s_max = "1h"'
    sent = document(text)
    assert (sent.settings["keepalive_s"], sent.settings["streams"][0]["age_s_max"]) == (120, 3_600)
    assert sent.devices == {"pump": {"pause_s": "2m"}}
    with pytest.raises(ConfigError, match=r"^fleet.toml:7: all.streams\[0\].age_s_max: '1x' is not a duration.*$"):
        document(text.replace("1h", "1x"))


def test_set_writes_a_number_which_every_version_reads(tmp_path):
    given = {"id": "shop", "uplink": "mqtt://127.0.0.1:1", "keepalive_s": "2m"}
    assert "keepalive_s = 120\n" in ServerLayout(tmp_path).installation("edge").settings_with(given, {})


def test_a_restore_notices_a_shorter_retention_in_another_unit(tmp_path):
    sink = ServerLayout(tmp_path).installation("sink-postgres")
    text, lines = keeping_data(sink, 'events_retention_days = "1y"', 'events_retention_days = "2w"')
    assert (tomllib.loads(text), len(lines)) == ({"events_retention_days": 365}, 1)


def test_the_installer_reads_its_trial_as_the_other_settings_are_read():
    for given in (600, "90s", "10m", "10 min", "1h30m", "1.5h", "1d"):
        assert trial_seconds(given) == in_numbers({"trial_s": given})["trial_s"]
    for wrong in (True, "5s", "2d", "10M", "600ms", ""):
        with pytest.raises(StepError):
            trial_seconds(wrong)
