"""The gateway that tests run: core nodes, bridges and sites as real processes, on ports that outlast restarts.

A gateway is set up in one of three ways, and is then read and waited for in the same way:

- Plain: `start("core", "bridge", "edge")` starts the components that the test needs, without TLS.
- Secured by hand: `secure()` starts core nodes and two bridges with certificates, and `enrolled` lets a site join.
- Installed: `install()` and `install_site` run the install commands, each on a `Machine`.
"""

import asyncio
import json
import time
from collections import defaultdict
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, fields
from functools import partial

from tests.cli.commands.tidegate import in_process, tidegate
from tests.support import socket_leaks
from tests.support.certificates import Authority, tls_options
from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart
from tests.support.server import Machine
from tests.support.site import PATIENCE_S, Site
from tests.support.tls_clients import ACCEPTED, CONNECT, heard
from tests.support.waiting import until, wait_until
from tidegate import CompletenessTracker, Consumer, Login
from tidegate.errors import UnknownStreamError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.watches import write_watch
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.trust.enrolment import enrol
from tidegate_devtools.local import topology
from tidegate_devtools.verify.verification import Verification
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_sim.ledger import read_ledger
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.status_report import Watch

DEFAULT_STREAM = "events"
NODES = ("core", "core-2", "core-3")
BRIDGES = ("bridge", "bridge-2")

_ASK_EVERY_S = 0.5
"""A bridge reads the requests for reports once a second, and merges those that it finds."""


@dataclass(frozen=True, slots=True)
class Loss:
    """A loss record."""

    stream: str
    first_sequence: int
    last_sequence: int
    count: int
    reason: str


class Gateway(ExitStack):
    """Starts, kills and restarts components by name: one of `NODES` or `BRIDGES`, or a site's name.

    `site` is the site that every gateway has. Its name is "edge", and its edge id is "edge-1". Leaving the `with` stops
    all processes, and whatever else was entered into this stack. `socket_leaks` then checks the test's process.

    `options`, `data_dirs` and `environments` are by component, and apply from its next start. `cluster` has the
    addresses of a cluster that replaces the gateway's own core. With `broker_port`, bridges and edges meet at a broker.
    """

    def __init__(self, directory, *, options=(), data_dirs=(), environments=(), cluster=None, broker_port=None):
        super().__init__()
        self.directory, self.cluster, self.broker_port = directory, cluster, broker_port
        self.options = defaultdict(list, {name: list(words) for name, words in dict(options).items()})
        self.data_dirs, self.environments = dict(data_dirs), dict(environments)
        self.ports = defaultdict(free_port)
        self.admin = None
        """The identity with which the test reads from a core that needs one."""
        self.site = Site(self, "edge", "edge-1")
        self._sites = {"edge": self.site}
        self._parts = {}
        self._ledgers = {}

    def __enter__(self):
        self.callback(socket_leaks.check_after_test, socket_leaks.open_sockets())
        return self

    # Components.

    def address(self, name):
        if name == "core" and self.cluster is not None:
            return self.cluster
        return f"127.0.0.1:{self.ports[name]}"

    def data_dir(self, name):
        return self.data_dirs.get(name, self.directory / name)

    def part(self, name):
        return self._parts[name]

    def launch(self, name, *options):
        """Start a component without waiting for it. The options apply to this start only."""
        arguments = self._arguments(name, *self.options[name], *options)
        part = TidegatePart(arguments, self.directory, name=name, env=self.environments.get(name))
        self._parts[name] = self.enter_context(part)
        return part

    def _arguments(self, name, *options):
        if name in NODES:
            return topology.core_node(NODES.index(name) + 1, self.address(name), self.data_dir(name), *options)
        if name in self._sites:
            site = self._sites[name]
            uplink = f"127.0.0.1:{site.relay.port if site.relay else self.broker_port or self.ports['bridge']}"
            return topology.edge(site.id, self.address(name), uplink, self.data_dir(name), *options)
        assert name.startswith("bridge"), f"the gateway has no component called {name}"
        edges_at = f"127.0.0.1:{self.broker_port or self.ports[name]}"
        return topology.bridge(edges_at, self.address("core"), *options, is_broker=self.broker_port is not None)

    def start(self, *names):
        """Start the components at once, and wait until all are ready."""
        for part in [self.launch(name) for name in names]:
            part.wait_ready()

    def restart(self, *names):
        """Kill those of the components that run, and start all with empty logs."""
        for name in self._parts.keys() & names:
            self.kill(name)
            self.part(name).log_path.write_text("")
        self.start(*names)

    def kill(self, name):
        """Send SIGKILL."""
        self.part(name).kill()

    def stop(self, name):
        """Send SIGTERM. The component has to exit with code 0."""
        code = self.part(name).terminate()
        assert code == 0, f"{name} exited with {code}:\n{self.part(name).output()[-4000:]}"

    # Further sites.

    def add_site(self, name, config=None):
        """Return a new site, whose edge does not run yet. `config` is the content of its TOML file."""
        site = self._sites[name] = Site(self, name, name)
        self.options[name] = []
        if config is not None:
            (file := self.directory / f"{name}.toml").write_text(config)
            self.options[name] += ["--config", str(file)]
        return site

    def launch_site(self, name, config=""):
        """Return a new site behind a relay. Its edge is starting, and will reconnect and report without delay."""
        site = self.add_site(name, f"reconnect_delay_s_max = 0.2\npresence_interval_s = 1\n{config}")
        site.add_relay()
        self.launch(name)
        return site

    # A gateway that is secured by hand.

    def secure(self, nodes=1):
        """Start core nodes and two bridges with roles. Sites join at the first bridge, and connect to the second."""
        self.prepare_sites()
        self.nodes = [self.address(name) for name in NODES[:nodes]]
        voters = topology.voters(dict(enumerate(self.nodes, 1)))
        for number, name in enumerate(NODES[:nodes], 1):
            self.options[name] += [*voters, *tls_options(self.authority.identity(f"core-{number}", role="node"))]
        for name in BRIDGES:
            self.options[name] += ["--core", ",".join(self.nodes)]
        self.start(*NODES[:nodes], *BRIDGES)
        self.wait_for_bridges()
        return self

    def prepare_sites(self):
        """Make a CA, and give both bridges the options with which sites can join. Nothing is started."""
        self.authority = Authority(self.directory / "pki")
        self.pki, self.join, self.uplink = (
            self.authority.directory,
            self.address("bridge-join"),
            self.address("bridge-2"),
        )
        self.site_command("init", "--join", self.join, "--uplink", f"mqtts://{self.uplink}")
        self.registry = SiteRegistry(self.pki)
        for number, name in enumerate(BRIDGES, 1):
            self.options[name] += [
                *("--site-authority", str(self.pki / "site-authority.pem")),
                *("--join-listen", self.address(f"{name}-join"), "--metrics-listen", "127.0.0.1:0"),
                *tls_options(self.authority.identity(f"bridge-{number}", role="bridge")),
            ]
        self.admin = self.authority.identity("admin", role="admin")

    def wait_for_bridges(self):
        for at in map(self.address, BRIDGES):
            wait_until(lambda at=at: heard(at, self.admin, CONNECT) == ACCEPTED, PATIENCE_S, f"{at} admits clients")

    def site_command(self, *words):
        """Run `tidegate site` beside the CA's folder, and return what it printed."""
        done = tidegate("site", *words, cwd=self.directory, timeout_s=PATIENCE_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def enrolled(self, name, home, token=None):
        """Let a new site join with `home` as its data directory, and return its identity. Its edge does not run yet."""
        enrol(token or self.registry.token(name, hosts=["127.0.0.1"], hours=1), home / "tls")
        identity = TlsIdentity(*(home / "tls" / file for file in ("site.crt", "site.key", "authority.crt")))
        self.add_site(name)
        self.data_dirs[name] = home
        self.options[name] += ["--uplink", f"mqtts://{self.uplink}", "--join", self.join, *tls_options(identity)]
        return identity

    # A gateway that is installed.

    def machine(self, name):
        return self.enter_context(Machine(self.directory / name))

    def install(self, *options):
        """Run `tidegate server install` on the machine `server`."""
        self.server = server = self.machine("server")
        server.must(*server.server_install(*options))
        self.pki, self.cluster = server.etc / "pki", f"localhost:{server.ports['core']}"
        self.admin = TlsIdentity(*(server.etc / "tls" / file for file in ("admin.crt", "admin.key", "authority.crt")))
        return self

    def install_site(self, name, *options, token_options=()):
        """Run `tidegate site add` on the server and `tidegate edge join` on a new machine, and return that machine."""
        machine = self.machine(name)
        machine.must(*machine.edge_join(self.server.token(name, *token_options)), *options)
        return machine

    # Simulated devices.

    def start_fleet(self, *, devices, rate_hz, seconds=0, name="d", site="edge", arguments=()):
        """Start devices whose names begin with `name`. They publish to a site, and write a ledger of their own.

        Without `seconds` they go on until `end_fleet`, so that each fault meets them however slow the machine is.
        """
        ledger = self._ledgers[name] = self.directory / f"ledger-{name}.jsonl"
        load = {"devices": devices, "rate_hz": rate_hz, "seconds": seconds}
        command = topology.fleet([self.address(site)], "--name", name, **load)
        command += ["--ledger", str(ledger), "--reconnect-delay-s-max", "1", *arguments]
        return self.enter_context(Process(command, self.directory / f"sim-{name}.log"))

    def end_fleet(self, fleet, name="d"):
        """Stop a fleet, once every event that it has published by now is acknowledged, and one more."""

        def events(state):
            entries = read_ledger(self._ledgers[name])
            return {(entry.device, entry.sequence) for entry in entries if entry.state == state}

        wait_until(lambda: self.published(name) > 0, 60, "the fleet has started")
        published = events("published")
        wait_until(lambda: events("acknowledged") > published, 60, "all that was published is acknowledged")
        assert fleet.terminate() == 0, fleet.output()

    def published(self, name="d"):
        """Return how many events a fleet has published up to now."""
        return self._ledger_lines(name, '"published"')

    def acknowledged(self, name="d"):
        """Return how many events of a fleet were acknowledged up to now."""
        return self._ledger_lines(name, '"acknowledged"')

    def _ledger_lines(self, name, state):
        try:
            return (self.directory / f"ledger-{name}.jsonl").read_text(encoding="utf-8").count(state)
        except FileNotFoundError:
            return 0

    # What has arrived.

    def settled(self, *edge_ids, stream=None, timeout_s=PATIENCE_S):
        """Return when the product's complete time has passed the moment of this call.

        Every event that the edges have received by now is then in the core, or a loss record there accounts for it.
        By default, that covers all streams of all edges that run. The edges of an installed gateway must be named.

        A complete time stands still while its site is offline, holds an event back, or has a failed disk. It lags if
        the edge has a slow clock or is an old release. A test of those waits with `Site.wait_drained` or `wait_until`.
        """
        running = (site.id for name, site in self._sites.items() if name in self._parts and site.edge.running())
        edge_ids = edge_ids or tuple(running)
        assert edge_ids, "no edge runs"
        asyncio.run(self._settle(edge_ids, stream, time.time(), timeout_s))

    async def _settle(self, edge_ids, stream, called_s, timeout_s):
        core, login, asked_s = self.address("core"), self._login(), 0.0
        tracker = CompletenessTracker(
            stream or DEFAULT_STREAM, core=core, login=login, timeout_s=timeout_s, period_s=None, passes_unknown=True
        )

        async def ask(edges):
            nonlocal asked_s
            if edges and time.monotonic() >= asked_s + _ASK_EVERY_S:
                asked_s = time.monotonic()
                with suppress(UnreachableError):
                    await admin.describe_cluster()  # a bridge may have created the stream of requests only now
                    await write_watch(admin, Watch(edges=tuple(edges), for_ms=3000, once=True), "test")

        async def lagging():
            times = await tracker.complete_up_to()
            times = times if stream else tracker.all_streams_in_core()
            late = {edge: at for edge in edge_ids if not (at := times.get(edge)) or at.timestamp() <= called_s}
            await ask(late)
            return late

        async with KafkaAdmin(core, login=login) as admin:
            await ask(edge_ids)  # the request travels while the tracker connects
            async with tracker:
                await until(lagging, "the complete times pass the call", timeout_s, holds=lambda late: not late)

    def _login(self):
        return Login(identity=self.admin) if self.admin else None

    def read(self, *streams, login=None):
        """Return the events that the core has now, each partition in order. A stream that is missing is empty."""

        async def consume():
            core = login.core if login else self.address("core")
            async with Consumer(*streams, core=core, login=login or self._login(), until_end=True) as consumer:
                return [event async for event in consumer]

        try:
            return asyncio.run(consume())
        except UnknownStreamError:
            return []

    def losses(self):
        """Return the loss records that the core has now."""
        records = (event.json() for event in self.read(LOSS_STREAM))
        return [Loss(*(record[field.name] for field in fields(Loss))) for record in records]

    def verify(self, timeout_s=PATIENCE_S):
        """Return what `tidegate verify` finds about the fleets' events up to now, once the gateway has settled."""
        entries = self._ledger_entries()
        self.settled(timeout_s=timeout_s)
        return self._verdict(entries)

    def wait_until_holds(self, timeout_s=PATIENCE_S):
        """Wait until the events that were acknowledged by now are in the core. That needs no complete time."""
        verdict = partial(self._verdict, self._ledger_entries())
        wait_until(verdict, timeout_s, "the acknowledged events arrive", every_s=0.5, holds=lambda one: one.holds)

    def _ledger_entries(self):
        return [entry for path in self._ledgers.values() for entry in read_ledger(path)]

    def _verdict(self, entries):
        verification = Verification()
        for entry in entries:
            verification.add_ledger_entry(entry)
        for event in self.read(DEFAULT_STREAM):
            verification.add_read(event.payload, event.stream, event.partition, event.offset)
        return verification.verdict()

    def assert_holds(self, timeout_s=PATIENCE_S):
        """Assert that every acknowledged event of the fleets arrives once and in order."""
        verdict = self.verify(timeout_s)
        assert verdict.holds, verdict
        assert verdict.acknowledged > 0, verdict
        return verdict

    def must(self, *words):
        """Run a command on the cluster, and return what it printed."""
        login = tls_options(self.admin) if self.admin else ()
        done = in_process(*map(str, words), "--core", self.address("core"), *login)
        assert done.exit_code == 0, done.output
        return done.stdout

    def status(self):
        return json.loads(self.must("status", "--all", "--json"))


@contextmanager
def lone_site(directory, config=""):
    """Yield a site that has no server to connect to, for tests of the edge as a broker. Its edge does not run yet."""
    with Gateway(directory) as gateway:
        site = gateway.add_site("site", config)
        gateway.options["site"] += ["--disk-free-bytes-min", "0"]
        yield site
