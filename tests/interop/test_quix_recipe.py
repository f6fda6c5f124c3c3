"""Runs the recipe for Quix Streams as printed, with two real sites of which one delivers late."""

import json
import zlib
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from paho.mqtt.publish import multiple

from tests.interop.site_programs import installed, pip_install
from tests.support.gateway import Gateway
from tests.support.markdown import manual, programs_of
from tests.support.processes import Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer, pytest.mark.timeout(600)]

RECIPE = manual("data/quix-streams")
REQUIREMENTS = Path(__file__).with_name("quix-requirements.txt")
START = datetime(2026, 3, 2, 8, tzinfo=UTC)


@pytest.fixture
def python(monkeypatch):
    monkeypatch.delenv("UV_CONSTRAINT", raising=False)  # it pins our own versions
    name = f"quixstreams-{zlib.crc32(REQUIREMENTS.read_bytes()):08x}"
    return str(installed(name, lambda home: pip_install(home, "--requirement", REQUIREMENTS)) / "bin/python")


def reading(time, celsius):
    return json.dumps({"time": time.isoformat(), "celsius": celsius}).encode()


def publish(site, name, celsius):
    """Publish 32 minutes of readings, among which are some that the recipe must skip. Return the expected lines."""
    payloads = [reading(START + timedelta(minutes=minute), celsius + minute / 10) for minute in range(32)]
    payloads[3:3] = [b"\xff", b"", b"[1]", reading(START, "NaN"), reading(datetime.now(UTC) + timedelta(hours=5), 0)]
    messages = [(f"{kind}/{name}", payload, 1) for payload in payloads for kind in ("freezers", "ovens")]
    multiple(messages, "127.0.0.1", site.port(), client_id="hub")
    return [
        f"{site.id}/{name} 2026-03-02 08:{minute:02} mean={celsius + (minute + 2) / 10:.1f} count=5"
        for minute in range(0, 30, 5)
    ]


def windows(quix, count):
    def lines():
        assert quix.running(), quix.output()
        return [line for line in quix.output().splitlines() if " mean=" in line]

    wait_until(lambda: len(lines()) >= count, 120, f"Quix Streams has closed {count} windows")
    return lines()


def test_a_late_site_gets_all_its_windows_and_none_of_another_sites_readings(tmp_path, python, monkeypatch):
    (setting, stream), (program,), (printed,) = (
        programs_of(RECIPE, language) for language in ("toml", "python", "text")
    )
    monkeypatch.chdir(tmp_path)  # Quix Streams keeps its state in the working directory
    Path("bridge.toml").write_text(setting)
    config = f'reconnect_delay_s_max = 0.2\n{stream}\ntime_field = "time"\n'
    with Gateway(tmp_path, options={"bridge": [f"--config={tmp_path}/bridge.toml"]}) as gateway:
        punctual, late = gateway.add_site("shop-1", config), gateway.add_site("shop-3", config)
        link = late.add_relay()
        link.cut()
        gateway.start("core", "bridge", "shop-1", "shop-3")
        on_time = publish(punctual, "freezer-1", -20) + publish(punctual, "freezer-10", -30)
        delayed = publish(late, "freezer-1", -5)
        gateway.settled("shop-1")
        Path("means.py").write_text(program.replace("127.0.0.1:19092", gateway.address("core")))
        with Process([python, "-I", "means.py"], tmp_path / "quix.log") as quix:
            assert windows(quix, 12) == on_time
            link.mend()
            assert windows(quix, 18) == on_time + delayed
        assert len({event.partition for event in gateway.read("events")}) == 1, "the sites must share a partition"
    assert set(printed.splitlines()) <= {*on_time, *delayed}
