"""Starts and observes PostgreSQL, its sinks and the alarm service, all with their default settings."""

import re
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

import psutil
from tests.support.ports import free_port
from tests.support.postgres import Postgres, query

from bench.fleet.gateway import START_S_MAX, FleetGateway
from bench.whole_fleet.sites import VALUES_PER_EVENT
from tidegate.alarms import ALARMS_STREAM, Alarm

LIMIT_CELSIUS = 60
_RULES = """
[[alarm]]
name = "limit"
topic = "temperature"
field = "celsius"
above = {limit}

[[alarm]]
name = "silence"
topic = "temperature"
silent_for = "{silent_s}s"
"""
_SEQUENCES = "SELECT edge, count(*), count(DISTINCT sequence), min(sequence), max(sequence) FROM readings GROUP BY 1"


class Readers:
    """The processes that read the sites' events."""

    def __init__(self, gateway: FleetGateway, sinks: int, silent_s: int, directory: Path, stack: ExitStack) -> None:
        self._gateway = gateway
        self.sinks = ["sink", *(f"sink-{number}" for number in range(2, sinks + 1))]
        self._metrics = {name: f"127.0.0.1:{free_port()}" for name in (*self.sinks, "alarms")}
        postgres = stack.enter_context(Postgres())
        self._postmaster, self._dsn = psutil.Process(postgres.pid), postgres.new_database()
        self._rules = directory / "alarms.toml"
        self._rules.write_text(_RULES.format(limit=LIMIT_CELSIUS, silent_s=silent_s))

    def start(self) -> None:
        """Call this before the first event, because the alarm service does not count earlier ones."""
        commands = {name: ["sink", "postgres", "--dsn", self._dsn] for name in self.sinks}
        commands["alarms"] = ["alarms", "--config", str(self._rules)]
        for name, command in commands.items():
            self._gateway.start_reader(name, *command, "--metrics-listen", self._metrics[name])

    def wait_ready(self) -> None:
        for name in self._metrics:
            self._gateway.parts[name].wait_ready(START_S_MAX)

    def written(self) -> dict[str, float]:
        """Return how many events each sink has written."""
        return {name: self._metric(name, "tidegate_sink_written_events_total") for name in self.sinks}

    def handled(self) -> dict[str, float]:
        """Return how many events the sinks together, and the alarm service, have handled."""
        return {"sink": sum(self.written().values()), "alarms": self._metric("alarms", "tidegate_alarms_events_total")}

    def watched_series(self) -> float:
        return self._metric("alarms", "tidegate_alarms_series")

    def raised(self) -> list[Alarm]:
        alarms = (Alarm.decode(record.value() or b"") for record in self._gateway.records(ALARMS_STREAM))
        return [alarm for alarm in alarms if alarm.state == "raised"]

    def postgres_cpu_s(self) -> float:
        """Return the CPU time of all the server's processes, including those that have exited."""
        seconds = float(sum(self._postmaster.cpu_times()[:4]))
        for child in self._postmaster.children():
            with suppress(psutil.NoSuchProcess):
                seconds += sum(child.cpu_times()[:2])
        return seconds

    def postgres_mib(self) -> float:
        """Return the memory of all the server's processes. Shared pages count once."""
        size_bytes = 0
        for process in (self._postmaster, *self._postmaster.children()):
            with suppress(psutil.NoSuchProcess):
                size_bytes += process.memory_full_info().pss
        return size_bytes / 2**20

    def wal_bytes(self) -> int:
        return int(query(self._dsn, "SELECT pg_current_wal_lsn() - '0/0'")[0][0])

    def differences(self, acknowledged: Mapping[str, int]) -> list[str]:
        """Compare the tables with each site's number of acknowledged events."""
        stored = {site: figures for site, *figures in query(self._dsn, _SEQUENCES)}
        wrong = [site for site, count in acknowledged.items() if stored.get(site) != [count, count, 1, count]]
        found = [f"{len(wrong):,} sites, such as {wrong[0]}, have missing or duplicate rows"] if wrong else []
        values = query(self._dsn, "SELECT count(*) FROM readings_values")[0][0]
        if values != (expected := VALUES_PER_EVENT * sum(acknowledged.values())):
            found.append(f"PostgreSQL has {values:,} values instead of {expected:,}")
        return found

    def _metric(self, reader: str, name: str) -> float:
        with urlopen(f"http://{self._metrics[reader]}/metrics", timeout=START_S_MAX) as response:
            return sum(map(float, re.findall(rf"^{name} (.+)", response.read().decode(), re.MULTILINE)))
