"""A core and a bridge with several edges, as real processes. Each site remembers what its edge has acknowledged."""

import json
import shutil
import sqlite3
from collections import defaultdict
from contextlib import closing
from itertools import count

from tests.cli.commands.tidegate import in_process
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.relay import Relay
from tests.support.waiting import wait_until
from tidegate_devtools.local import topology
from tidegate_wire.uplink.event import EDGES_STREAM, LOSS_STREAM
from tidegate_wire.uplink.status_report import StatusReport

PATIENCE_S = 120


def wait_for_value(read, expected):
    """Wait until `read()`, which asks the server, returns `expected`."""
    wait_until(read, PATIENCE_S, f"the value is {expected!r:.1500}", every_s=0.2, holds=lambda found: found == expected)


class Site:
    """An edge whose uplink passes through `relay`. A message's topic is the name of its stream."""

    def __init__(self, server, name, config):
        self.name, self._server, self._port, self._numbers = name, server, free_port(), count(1)
        self.acknowledged = defaultdict(list)
        """For each stream, the device and the payload of each event, oldest first."""
        self.relay = server.stack.enter_context(Relay(server.ports["bridge"]))
        self._data_dir, settings = server.directory / name, server.directory / f"{name}.toml"
        settings.write_text(f"reconnect_delay_s_max = 0.2\npresence_interval_s = 1\n{config}")
        addresses = (f"127.0.0.1:{port}" for port in (self._port, self.relay.port))
        self._arguments = topology.edge(name, *addresses, self._data_dir, "--config", str(settings))
        self.launch()

    def launch(self):
        self.edge = self._server.stack.enter_context(
            TidegatePart(self._arguments, self._server.directory, name=self.name)
        )

    def publish(self, number, stream="events", *, devices=1, padding=bytes):
        """Let each device publish that many events. Each payload is unique, and ends with `padding()`."""
        self.edge.wait_ready()
        for name in (f"{stream}-{index}" for index in range(devices)):
            payloads = [b"%d " % next(self._numbers) + padding() for _ in range(number)]
            with Device(self._port, name) as device:
                device.connect()
                device.publish_acknowledged(payloads, topic=stream)
            self.acknowledged[stream] += [(name, payload) for payload in payloads]

    def deliver(self, *arguments, **options):
        """Publish, and wait until the core has acknowledged everything."""
        self.publish(*arguments, **options)
        wait_until(lambda: not self.backlog(), PATIENCE_S, f"{self.name} has delivered its events")

    def backlog(self):
        with closing(sqlite3.connect(f"file:{self._data_dir}/event-log.db?mode=ro", uri=True, timeout=5)) as log:
            return log.execute("SELECT sum(events) FROM streams").fetchone()[0]

    def stored(self, stream="events"):
        """This site's events that the core has now, in the form of `acknowledged`."""
        return [(event.device, event.payload) for event in self._server.read(stream) if event.edge == self.name]

    def report(self):
        """The newest status report in the core."""
        found = [one.payload for one in self._server.read(EDGES_STREAM) if one.device == self.name]
        return StatusReport.decode(found[-1]) if found else StatusReport(edge=self.name, online=False)

    def resends(self):
        """For each stream under repair: the events that have returned, that wait, are withheld, and are lost."""
        return {one.stream: (one.returned, one.waiting, one.withheld, one.lost) for one in self.report().resends}

    def losses(self):
        return [one.json() for one in self._server.read(LOSS_STREAM) if one.edge == self.name]

    def assert_stream_has(self, expected=None, stream="events"):
        """Each device's events arrive once and in order. By default those are all that the edge has acknowledged."""
        expected = self.acknowledged[stream] if expected is None else expected
        wait_for_value(lambda: _by_device(self.stored(stream)), _by_device(expected))


def _by_device(events):
    return sorted(events, key=lambda event: event[0])


class Server(Gateway):
    """It starts its bridge, and its core node unless the wiring names a cluster."""

    def __enter__(self):
        self.stack = self._stack
        self._ids = {}
        self.launch("bridge")
        if self.wiring.cluster is None:
            self.launch("core")
        return self

    def site(self, name, config=""):
        return Site(self, name, config)

    def read(self, *streams):
        """Also assert that no event ever comes back with another id."""
        events = super().read(*streams)
        for event in events if not streams[0].startswith("tidegate.") else ():
            assert self._ids.setdefault((event.edge, event.payload), event.id) == event.id
        return events

    def must(self, *words):
        """Run a command on the cluster, and return what it printed."""
        return _must(*words, "--core", self.address("core"))

    def status(self):
        return json.loads(self.must("status", "--all", "--json"))

    def back_up(self):
        _must("cluster", "backup", self.directory / "backup", "--data-dir", self.data_dir("core"))

    def lose_and_restore(self):
        """Destroy the core and the bridge, and start both again on the backup."""
        self.kill("core")
        self.kill("bridge")
        shutil.rmtree(self.data_dir("core"))
        _must("cluster", "restore", self.directory / "backup", "--data-dir", self.data_dir("core"))
        self.start("core", "bridge")


def _must(*words):
    done = in_process(*map(str, words))
    assert done.exit_code == 0, done.output
    return done.stdout
