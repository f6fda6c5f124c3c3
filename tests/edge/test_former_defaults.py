"""Tests that an existing site keeps the larger default limits, and that only a new site gets the smaller ones."""

import json
import sqlite3
import subprocess
from contextlib import closing
from unittest.mock import patch

import pytest

from tests.edge.logs import fill, flip
from tests.edge.raw_devices import TIDEGATE, connect, publish, running
from tests.edge.support import EDGE, open_log
from tests.support.commits import RELEASES, V0_2_0, V0_3_0, V0_4_0
from tests.support.markdown import manual
from tests.support.ports import free_port
from tidegate_broker.listeners.endpoint import MqttEndpoint
from tidegate_edge.agent import Agent
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.recovery.backup import back_up, restore
from tidegate_edge.former_defaults import FORMER_DEFAULTS, describe_site_commits, read_kept_defaults
from tidegate_edge.memory import peak_bytes
from tidegate_edge.settings import EdgeSettings


def kept(data_dir, **given):
    return read_kept_defaults(EdgeSettings(id=EDGE, data_dir=data_dir, uplink="mqtt://127.0.0.1:1", **given))


def on_ssd(data_dir, **given):
    uplink = f"mqtt://127.0.0.1:{free_port()}"
    return EdgeSettings(id=EDGE, data_dir=data_dir, listen="127.0.0.1:0", uplink=uplink, sd_card_bytes=0, **given)


async def pauses_ms(data_dir, **given):
    """Start an edge, and return the pauses that its broker gets."""
    agent = Agent(on_ssd(data_dir, **given))
    with patch("tidegate_edge.agent.MqttEndpoint", wraps=MqttEndpoint) as endpoint:
        try:
            await agent.start()
        finally:
            await agent.close()
    return endpoint.call_args.kwargs["commit_pause_ms"], endpoint.call_args.kwargs["qos0_pause_ms"]


async def make_log(data_dir, *, is_old):
    async with open_log(data_dir) as log:
        assert kept(data_dir) == {}
        await fill(log)
    with closing(sqlite3.connect(data_dir / FILE_NAME)) as connection, connection:
        connection.execute("DELETE FROM meta WHERE key IN ('small_defaults', 'short_pauses') AND ?", (is_old,))


def options(port=0):
    return f"--id={EDGE}", "--data-dir=data", f"--listen=127.0.0.1:{port}", f"--uplink=mqtt://127.0.0.1:{free_port()}"


def run_release(release, directory):
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("PYTHONPATH", release.python_path())
        with running(directory, "edge", *options()):
            pass


@pytest.mark.parametrize("is_old", [False, True])
async def test_the_defaults_survive_a_backup_and_a_salvage(tmp_path, is_old):
    expected, restored = FORMER_DEFAULTS if is_old else {}, tmp_path / "restored"
    await make_log(tmp_path / "data", is_old=is_old)
    back_up(tmp_path / "data", tmp_path / "backup")
    restore(tmp_path / "backup", restored)
    assert kept(restored) == expected
    flip(restored / FILE_NAME, 301)
    async with open_log(restored) as log:
        assert log.stats.losses["damaged"]
        assert kept(restored) == expected
        assert ("(900 ms at QoS 0); the site keeps" in describe_site_commits(on_ssd(restored))) == is_old


async def test_reading_writes_nothing_and_an_unreadable_log_is_unknown(tmp_path):
    assert kept(tmp_path) == {}
    await make_log(tmp_path, is_old=True)
    before = {file: file.stat().st_mtime_ns for file in (tmp_path, *tmp_path.iterdir())}
    assert kept(tmp_path) == FORMER_DEFAULTS
    assert {file: file.stat().st_mtime_ns for file in before} == before
    (tmp_path / FILE_NAME).write_bytes(b"rubbish" * 1_000)
    assert kept(tmp_path) is None


@pytest.mark.slow
def test_config_explain_shows_the_kept_defaults_and_given_settings_win(tmp_path, monkeypatch):
    run_release(V0_2_0, tmp_path)
    (tmp_path / "edge.toml").write_text("queue_bytes_total_max = 5")
    monkeypatch.setenv("TIDEGATE_EDGE_RETAINED_BYTES_MAX", "6")
    command = [*TIDEGATE, "config", "explain", "edge", *options(), "--config=edge.toml", "--sessions-max=10000"]
    facts = json.loads(subprocess.check_output([*command, "--json"], cwd=tmp_path))
    values = {fact["name"]: fact["value"] for fact in facts["settings"]}
    assert [values[name] for name in FORMER_DEFAULTS] == [10_000, 100_000, 6, 5]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "is_rollback"),
    [*((one, False) for one in RELEASES if one <= V0_3_0), (V0_3_0, True)],
    ids=lambda value: getattr(value, "name", None),
)
def test_a_released_site_gets_the_larger_limits_and_a_rollback_does_not_make_a_site_old(tmp_path, release, is_rollback):
    if is_rollback:
        with running(tmp_path, "edge", *options()):
            pass
    run_release(release, tmp_path)
    port = free_port()
    with running(tmp_path, "edge", *options(port), "--local=#"), connect(port, "hub") as hub:
        publish(hub, [(f"picture/{number}", bytes(900_000)) for number in range(22)], first_byte=0x33)
    assert ("mqtt_not_retained" in (tmp_path / "edge.log").read_text()) == is_rollback
    assert kept(tmp_path / "data") == ({} if is_rollback else FORMER_DEFAULTS)


@pytest.mark.slow
@pytest.mark.parametrize("is_rollback", [False, True])
async def test_only_a_site_that_began_on_0_4_0_keeps_its_pauses_until_it_sets_a_limit(tmp_path, is_rollback):
    data = tmp_path / "data"
    if is_rollback:
        assert await pauses_ms(data) == (40, 40)
    run_release(V0_4_0, tmp_path)
    assert await pauses_ms(data, commit_interval_ms_max=40) == (40, 40)
    assert await pauses_ms(data) == ((40, 40) if is_rollback else (200, 900))
    assert kept(data) == {}


def test_the_manual_gives_the_memory_of_the_former_defaults():
    assert f"up to {peak_bytes(FORMER_DEFAULTS) / 2**20:.0f} MiB" in manual("install/sizing")
