"""Settings and installation of the sinks."""

import stat
from pathlib import Path

import pytest
import yaml
from pydantic import ValidationError

from tests.sinks.rig import tidegate
from tidegate_admin.components import COMPONENTS
from tidegate_admin.settings.loading import load_settings
from tidegate_admin.settings.models import settings_model
from tidegate_runtime.address import hide_password
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.postgres.settings import PostgresSettings


@pytest.mark.slow
def test_install_writes_private_settings_and_a_unit_that_hands_them_over(tmp_path):
    values = ("--set", "core=127.0.0.1:9092", "--set", "dsn=host=127.0.0.1 password=secret")
    done = tidegate("sink", "postgres", "install", "--root", tmp_path, *values)
    assert done.returncode == 0, done.stderr
    config = tmp_path / "etc/tidegate/sink-postgres.toml"
    assert f"tidegate sink postgres --config {config}" in done.stderr
    assert stat.S_IMODE(config.stat().st_mode) == 0o600
    unit = (tmp_path / "etc/systemd/system/tidegate-sink-postgres.service").read_text()
    assert 'sink postgres --config "%d/settings"' in unit
    explained = tidegate("config", "explain", "sink-postgres", "--config", config)
    assert 'dsn = "host=127.0.0.1 password=***"' in explained.stdout


@pytest.mark.parametrize("part", [part for part in COMPONENTS if part.is_sink], ids=lambda part: part.name)
def test_the_compose_service_has_valid_settings(part):
    command = yaml.safe_load((Path(__file__).parents[2] / "compose.yaml").read_text())["services"][part.name]["command"]
    assert command[:2] == part.words
    flags = {flag[2:].replace("-", "_"): value for flag, _, value in (word.partition("=") for word in command[2:])}
    assert flags.keys() <= settings_model(part).model_fields.keys()
    load_settings(settings_model(part), component=part.name, flags=flags, environment={}, file=None)


@pytest.mark.parametrize(
    "dsn", ["postgresql://me:s3cr3t@db/x", "postgresql://db/x?password=s3cr3t", "host=db password = 'a \\' s3cr3t'"]
)
def test_no_form_of_dsn_shows_its_password(dsn):
    assert "s3cr3t" not in hide_password(dsn)


@pytest.mark.parametrize(
    ("model", "settings", "message"),
    [
        (PostgresSettings, {"dsn": "mysql://me:s3cr3t@db/x"}, "is not postgresql://"),
        (PostgresSettings, {"dsn": "postgresql://me:s3cr3t@a@db/x"}, "write @"),
        (PostgresSettings, {"dsn": "dbname=x", "table": "a.b.c"}, "is not TABLE or SCHEMA.TABLE"),
        (PostgresSettings, {"dsn": "dbname=x", "table": "x" * 60}, "at most 54 bytes"),
        (ParquetSettings, {"to": "gs://bucket"}, "give a folder or s3://"),
        (ParquetSettings, {"to": "s3://me:s3cr3t@bucket"}, "give a folder or s3://"),
        (ParquetSettings, {"to": "archive", "stream": ["../up"]}, "is not a stream name"),
        (MqttSettings, {"broker": "mqtt://broker", "topic_prefix": "a/#"}, "is not a topic name"),
        (MqttSettings, {"broker": "mqtt://broker", "broker_authorities": "ca.crt"}, "need mqtts://"),
    ],
)
def test_a_wrong_setting_is_explained_without_its_password(model, settings, message):
    with pytest.raises(ValidationError) as raised:
        model(core=["127.0.0.1:9092"], **settings)
    (error,) = raised.value.errors()
    assert message in error["msg"]
    assert "s3cr3t" not in error["msg"]
