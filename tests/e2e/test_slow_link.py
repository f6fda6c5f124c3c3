"""Applies the manual's stream policies for a slow link to a running edge, and overloads that link."""

import asyncio

from tests.cli.commands.tidegate import tidegate
from tests.support.gateway import Gateway
from tests.support.markdown import manual, programs_of
from tests.support.waiting import wait_until
from tidegate import Table
from tidegate_wire.uplink.event import EDGES_STREAM

PATIENCE_S = 60


def run(line):
    done = tidegate(*line.split(), timeout_s=PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def machines_at_reading(core, sequence, count):
    async with asyncio.timeout(PATIENCE_S), Table("machines", core=core) as machines:
        while sum(event.json()["sequence"] == sequence for event in machines.values()) < count:
            await machines.changed()
        return sorted(machines)


def test_an_alarm_and_the_newest_values_pass_the_backlog(tmp_path):
    (policies,) = programs_of(manual("sites/slow-links"), "toml")
    (fleet := tmp_path / "fleet.toml").write_text(policies.replace("truck-1", "edge-1"))
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        core, sim = gateway.address("core"), f"sim --target mqtt://{gateway.address('edge')}"
        wait_until(lambda: gateway.read(EDGES_STREAM), PATIENCE_S, "the edge reports")
        run(f"config apply {fleet} --all --hold 1 --core {core}")
        run(f"{sim} --topic machine/{{device}} --devices 3 --rate 1000 --seconds 3")
        run(f"{sim} --topic alarm/{{device}} --name siren --devices 1 --rate 1 --seconds 1")
        assert "alarm/siren-0001" in run(f"tail alarms --core {core} --from earliest --count 1")
        assert asyncio.run(machines_at_reading(core, 3000, count=3)) == ["d-0001", "d-0002", "d-0003"]
        assert dict(gateway.site.query("SELECT name, events FROM streams"))["machines"] > 0
