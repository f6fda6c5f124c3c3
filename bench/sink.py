"""The PostgreSQL sink draining a backlog of flat JSON with four numbers, beside a plain loader.

In one shape, 30,000 sensors at 10,000 sites take turns, so a transaction has each sensor once, as after an outage of
the sink. In the other, 100 sensors do. Both writers first store the start of the stream, which creates the tables and
series. They are then paused while the backlog is produced, and drain it in turns, each into its own database.
"""

import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import psycopg
from tests.sdk.streams import Core
from tests.sinks.rig import sink
from tests.support.postgres import Postgres, row_count
from tests.support.processes import Process
from tests.support.waiting import wait_until

from bench import sink_plain_loader
from bench.report import Measurement, ratio
from bench.sink_rig import START_S, Sensors, core_and_database, scaled

__all__ = ["LIMIT", "START_S", "flat_reading", "run"]

LIMIT = """\
The sink reads and parses the next batch while the server writes this one, so its ratio depends on a free core for each.
Python limits it. It stores a row with the payload and a row of values for each event, keeps each topic's last event,
and checks for duplicates and mixed sensors. It closes the hours after the backlog. The loader writes one row.
"""

_POLL_INTERVAL_S = 0.04
_SETTLE_S = 3
_SINK_PROGRESS = "SELECT sum(next_offset) FROM readings_offsets"
_OTHER_BACKENDS = """
    SELECT pid, state FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
"""


class _Shape(NamedTuple):
    sensors: int
    sites: int
    events: int
    aim: float
    """For the ratio of the sink's rate to the plain loader's."""


SHAPES = (
    _Shape(sensors=3 * scaled(10_000), sites=scaled(10_000), events=scaled(60_000), aim=0.35),
    _Shape(sensors=100, sites=4, events=scaled(150_000), aim=0.5),
)


class _Took(NamedTuple):
    wall_s: float
    own_cpu_s: float
    server_cpu_s: float


class _Writer:
    """A process that writes into a database of its own."""

    def __init__(self, process: Process, connection: psycopg.Connection, progress: str) -> None:
        self._process, self._connection, self._progress = process, connection, progress
        self._backends_s: dict[int, float] = {}

    def wait_for(self, events: int) -> None:
        while self._stored() < events:
            assert self._process.running(), self._process.output()
            time.sleep(_POLL_INTERVAL_S)

    def pause(self) -> None:
        """Also wait for a statement that is running, so that it takes no time from the other writer."""
        self._process.send_signal(signal.SIGSTOP)
        wait_until(lambda: "active" not in self._backends().values(), 600, "the writer's statements have finished")

    def drain(self, events: int) -> _Took:
        """Resume the process, and time it up to its last commit."""
        own_s, server_s, began_s = _cpu_s(self._process.pid), self.server_cpu_s(), time.perf_counter()
        self._process.send_signal(signal.SIGCONT)
        self.wait_for(events)
        return _Took(time.perf_counter() - began_s, _cpu_s(self._process.pid) - own_s, self.server_cpu_s() - server_s)

    def server_cpu_s(self) -> float:
        """A connection that has closed counts as of the last call."""
        for pid in self._backends():
            with suppress(psutil.NoSuchProcess):
                self._backends_s[pid] = _cpu_s(pid)
        return sum(self._backends_s.values())

    def _backends(self) -> dict[int, str]:
        return dict(self._connection.execute(_OTHER_BACKENDS).fetchall())

    def _stored(self) -> int:
        with suppress(psycopg.errors.UndefinedTable):
            return self._connection.execute(self._progress).fetchall()[0][0] or 0
        return 0


def run(directory: Path) -> list[Measurement]:
    rows = []
    for number, shape in enumerate(SHAPES):  # each has its own servers, so that it inherits no autovacuum
        (folder := directory / str(number)).mkdir()
        with core_and_database(folder) as (core, postgres):
            rows += _measure(shape, core, postgres, folder)
    return rows


def flat_reading(number: int, *_: int) -> dict[str, float]:
    return {"celsius": 20 + number % 97 / 10, "humidity": number % 61, "battery": 3.61, "rssi": -70}


def _measure(shape: _Shape, core: Core, postgres: Postgres, directory: Path) -> list[Measurement]:
    sensors = Sensors(count=shape.sensors, sites=shape.sites, reading=flat_reading)
    first = max(shape.events // 2, shape.sensors)
    total, stream = first + shape.events, core.new_stream()
    dsn, plain_dsn = postgres.new_database(), postgres.new_database()
    sensors.produce(core, stream, range(first))
    options = ("--dsn", dsn, "--session-timeout-ms", "300000")  # the sink stays in its group while it is paused
    command = [sys.executable, "-P", sink_plain_loader.__file__, core.address, stream, plain_dsn]
    with (
        sink("postgres", core, stream, directory, *options, name="timed") as sink_process,
        Process(command, directory / "plain.log") as plain_process,
        psycopg.connect(dsn, autocommit=True) as connection,
        psycopg.connect(plain_dsn, autocommit=True) as plain_connection,
    ):
        ours = _Writer(sink_process, connection, _SINK_PROGRESS)
        plain = _Writer(plain_process, plain_connection, sink_plain_loader.PROGRESS)
        for writer in (ours, plain):
            writer.wait_for(first)
        time.sleep(_SETTLE_S)
        for writer in (ours, plain):
            writer.pause()
        sensors.produce(core, stream, range(first, total))
        plain_took = plain.drain(total)  # it goes first, because the sink works on after its last commit
        took = ours.drain(total)
        assert sink_process.terminate(120) == 0
        deferred_s = _deferred_cpu_s(core, stream, dsn, connection, directory)
    assert (row_count(dsn), row_count(dsn, "readings_values"), row_count(plain_dsn, "wide")) == (
        total,
        4 * total,
        total,
    )
    return _rows(shape, took, deferred_s, plain_took)


def _deferred_cpu_s(core: Core, stream: str, dsn: str, connection: psycopg.Connection, directory: Path) -> float:
    """PostgreSQL's CPU time for what the sink does in the background after a drain, such as the summaries."""
    with sink("postgres", core, stream, directory, "--dsn", dsn, "--until-end") as process:
        writer = _Writer(process, connection, _SINK_PROGRESS)
        began_s = writer.server_cpu_s()
        while process.running():
            writer.server_cpu_s()
            time.sleep(_POLL_INTERVAL_S)
        assert process.wait(1) == 0, process.output()
    return writer.server_cpu_s() - began_s


def _rows(shape: _Shape, ours: _Took, deferred_s: float, plain: _Took) -> list[Measurement]:
    name, note = f"{shape.sensors:,} sensors", f"{shape.events:,} events from {shape.sites:,} sites"
    cpu_s = {
        "the sink": ours.own_cpu_s,
        "PostgreSQL for the sink": ours.server_cpu_s,
        "PostgreSQL for deferred work": deferred_s,
        "the plain loader": plain.own_cpu_s,
        "PostgreSQL for the plain loader": plain.server_cpu_s,
    }
    return [
        Measurement(subject=f"{name}: the sink", value=shape.events / ours.wall_s, unit="events/s", note=note),
        Measurement(subject=f"{name}: the plain loader", value=shape.events / plain.wall_s, unit="events/s"),
        ratio(f"{name}: sink / plain loader", plain.wall_s, ours.wall_s, f"the aim is at least {shape.aim}"),
        *(
            Measurement(subject=f"{name}: CPU time of {part}", value=1e6 * seconds / shape.events, unit="us/event")
            for part, seconds in cpu_s.items()
        ),
    ]


def _cpu_s(pid: int) -> float:
    return sum(psutil.Process(pid).cpu_times()[:2])
