"""Tests that a real cause triggers each alert, and no other.

For each row of `CAUSES`, `tidegate status`, the monitor and a Prometheus rule must all name the cause, and must all be
quiet after the repair. The other tests cover which rule suppresses which. Metrics are captured once all effects of the
cause are visible.
"""

import asyncio
import json
import re
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from tests.admin.fleet.redirection import REDIRECTION
from tests.admin.observe.looking import see, watching
from tests.cli.commands.tidegate import in_process, tidegate
from tests.e2e.cards import boot, card, new_token
from tests.e2e.troubles import TROUBLES
from tests.observability.time_lapse import TIMEOUT_S, Camera
from tests.support.certificates import Authority, tls_options
from tests.support.clock import JumpingClock
from tests.support.cluster import Cluster
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.injection import failing_syncs, slow_syncs
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.postgres import Postgres
from tests.support.processes import TidegatePart, mosquitto_broker
from tests.support.relay import Relay
from tests.support.tmpfs import small_disk
from tests.support.waiting import until, wait_until
from tidegate import Gateway as Commander
from tidegate_admin.observe.state.causes import NEEDED
from tidegate_admin.trust.ca.authority import issue
from tidegate_devtools.alert_rules import TEMPLATE
from tidegate_devtools.local import topology
from tidegate_runtime.causes import BRIDGE_LOAD_MAX
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.uplink.bridge_report import RECENT_LOAD_S
from tidegate_wire.uplink.device_accounts import ACCOUNTS_HANDLER, Account, AccountUpdate

pytestmark = [pytest.mark.peer("promtool"), pytest.mark.slow, pytest.mark.timeout(600)]

ANY_DISK = ("--disk-free-bytes-min", "0")
NUMBERS = count()


class Rig(Camera):
    """Parts on a disk of their own, so that it does not matter how full the machine's is."""

    def __init__(self, directory, stack, nodes):
        super().__init__(directory)
        self.stack = stack
        self.disk = stack.enter_context(small_disk(directory, 2**30))
        self.core = stack.enter_context(
            Cluster(self.disk.path, nodes, options=[*ANY_DISK, "--offsets-partitions", "1"])
        )
        for node, plan in self.core.plans.items():
            plan.options += self.aim("core", f"node-{node}")
        self.core.start()
        self.port = free_port()

    def run(self, arguments, env=None):
        part = self.stack.enter_context(TidegatePart(arguments, self.directory, name=f"part-{next(NUMBERS)}", env=env))
        part.wait_ready()
        return part

    def start_bridge(self, *options, is_broker=False):
        options = [*options, *self.aim("bridge", "bridge"), "--stream-partitions", "1", "--retry-ms", "200"]
        self.bridge = self.run(
            topology.bridge(f"127.0.0.1:{self.port}", self.core.bootstrap, *options, is_broker=is_broker)
        )

    def start_edge(self, *options, env=None, disk=None, name=None):
        """Returns the scene in which it is online."""
        self.name, self.edge_port = name or f"edge-{next(NUMBERS)}", free_port()
        self.link = self.stack.enter_context(Relay(self.port))
        options += (*self.aim("edge", self.name, edge=self.name),)
        self.edge = self.run(self.edge_arguments(self.edge_port, (disk or self.disk).path / self.name, *options), env)
        return self.when(is_well)

    def edge_arguments(self, port, data_dir, *options):
        eager = ("--presence-interval-s", "0.2", "--reconnect-delay-s-max", "0.2")
        return topology.edge(
            self.name,
            f"127.0.0.1:{port}",
            f"127.0.0.1:{self.link.port}",
            data_dir,
            *eager,
            *ANY_DISK,
            topology.ANY_STORAGE,
            *options,
        )

    def publish(self, events=1, size_bytes=10):
        with Device(self.edge_port, f"meter-{next(NUMBERS)}") as device:
            device.connect()
            for _ in range(events):
                device.publish_acknowledged([b"x" * size_bytes])

    def produce(self, topic, records=1):
        producer = Producer({"bootstrap.servers": self.core.bootstrap, "batch.num.messages": 1})
        for _ in range(records):
            producer.produce(topic, b"x" * 1000)
        assert producer.flush(TIMEOUT_S) == 0

    def near_and_far(self, *scenes):
        """The alerts where the edge is scraped, and where only its bridge is."""
        return self.alerts(*scenes), self.alerts(*(scene.without("edge") for scene in scenes))

    def flip_a_bit(self, node, topic):
        with min(self.core.plans[node].data_dir.glob(f"{topic}-0/*.log")).open("r+b") as segment:
            segment.seek(segment.read(10_000).rindex(b"x" * 100))
            segment.write(b"y")


def is_well(scene):
    is_online = scene("edge_uplink_up") and scene("bridge_edge_online") and scene("bridge_core_connections")
    return is_online and not (
        scene("edge_backlog_events") or scene("bridge_edge_backlog_events") or scene("core_leaderless_partitions")
    )


def is_away(scene):
    return not (scene("edge_uplink_up") or scene("bridge_edge_online"))


def only(alert):
    return [alert], [alert]


@contextmanager
def rigged(directory, nodes=1):
    with ExitStack() as stack:
        yield Rig(directory, stack, nodes)


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    with rigged(tmp_path_factory.mktemp("alerts")) as rig:
        rig.start_bridge()
        yield rig


@pytest.fixture
def site(cloud):
    """For one edge, which does nothing to core and bridge that lasts."""
    targets = dict(cloud.targets)
    with ExitStack() as cloud.stack:
        yield cloud
    cloud.targets = targets


@pytest.fixture
def rig(tmp_path):
    with rigged(tmp_path) as rig:
        yield rig


def test_every_alert_has_its_cause_here_or_in_the_fleet():
    """test_causes.py covers the rules that are generated whole."""
    text = Path(__file__).read_text() + json.dumps(TROUBLES).replace("Tidegate", "")
    assert [
        name for name in re.findall(r"- alert: Tidegate(\w+)", TEMPLATE.read_text()) if f'"{name}"' not in text
    ] == []


def test_a_site_without_link_or_power(site):
    well = site.start_edge()
    site.link.cut()
    site.publish(2, 10_000)
    cut = site.when(is_away).lasting(60, "edge_backlog_bytes")
    assert site.near_and_far(well, cut) == (["EdgeUplinkDown"], ["EdgeOffline"])
    site.edge.kill()
    assert site.near_and_far(well, site.when(is_away).lasting(60)) == only("EdgeOffline")


def test_a_site_whose_upgrade_was_rolled_back(site, tmp_path):
    """The edge starts with the record that a rollback leaves. Real rollbacks need the machines of tests/machines."""
    (tmp_path / "sitecustomize.py").write_text(REDIRECTION)
    well = site.start_edge(env={"PYTHONPATH": str(tmp_path), "STATE_DIRECTORY": str(tmp_path)})
    assert site.edge.terminate() == 0
    record = {"rollout": "r", "version": "9.0", "outcome": "rolled back", "reason": "it crashed"}
    (site.disk.path / site.name / "upgrade.json").write_text(json.dumps(record))
    site.edge.start()
    failed = site.when(lambda now: is_well(now) and now("bridge_edge_upgrade_failed"))
    assert site.near_and_far(well, failed) == only("EdgeUpgradeFailed")


def test_a_machine_that_waits_for_approval(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.secure()
        camera = Camera(tmp_path)
        labels = frozenset({"job": "tidegate-bridge", "instance": "bridge-1"}.items())
        camera.targets["bridge-1"] = gateway.part("bridge").wait_ready()["metrics"], labels
        well = camera.when(lambda now: now("bridge_core_connections"))
        assert "waits for approval" in boot(card(tmp_path / "card", new_token(gateway, "--approve"), "mill"))
        waiting = camera.when(lambda now: now("bridge_machines_waiting") and now("bridge_core_connections"))
        anyway = camera.alerts(well, well.lasting(40))  # this gateway's certificates are short-lived
        assert [one for one in camera.alerts(well, waiting.lasting(40)) if one not in anyway] == ["MachinesWaitToJoin"]


def test_a_backlog_that_does_not_drain_and_then_fills(site):
    well = site.start_edge("--backlog-bytes-max", "8000000")
    site.link.drop_publishes(b"/ack")

    def holding(events):
        return site.when(
            lambda now: (
                now("bridge_edge_backlog_events") == events and now("edge_uplink_up") and now("bridge_edge_online")
            )
        )

    site.publish(2, 20_000)
    grows = holding(2).lasting(60, "edge_backlog_bytes", "bridge_edge_backlog_bytes")
    assert site.near_and_far(well, grows) == only("EdgeBacklogGrows")
    site.publish(66, 100_000)
    assert site.near_and_far(well, holding(68).lasting(60)) == only("EdgeBacklogNearLimit")


def test_a_site_that_cannot_get_its_desired_version(site):
    well, core = site.start_edge(), ("--core", site.core.bootstrap)
    assert in_process("site", "upgrade", "99.0", site.name, *core).exit_code == 4  # it has no apt repository
    unable = site.when(lambda now: now("bridge_sites_differing"))
    assert f"Edge {site.name} lacks its desired version (unable)" in in_process("status", "--all", *core).stdout
    assert site.alerts(well, unable.lasting(40)) == ["SitesDiffer"]
    assert in_process("site", "upgrade", "--cancel", site.name, *core).exit_code == 0
    site.when(lambda now: not now("bridge_sites_differing"))


def test_events_that_were_dropped_in_a_short_outage(site):
    well = site.start_edge("--backlog-events-max", "2", "--when-full", "drop_oldest")
    site.link.cut()
    site.when(is_away)
    site.publish(10)
    cut = site.when(lambda now: now("edge_lost_events_total")).lasting(25)
    site.link.mend()
    back = site.when(lambda now: is_well(now) and now("bridge_edge_lost_events_total")).lasting(60)
    assert site.near_and_far(well, cut, back) == (["EventsLost"], ["EventsLostFarAway"])


@pytest.mark.long
def test_a_site_whose_receipts_get_no_answer(site):
    well = site.start_edge()
    site.publish()
    site.when(is_well)
    assert site.edge.terminate() == 0
    site.link.drop_publishes(b"/welcome")
    site.edge.start()
    waiting = site.when(lambda now: now("bridge_edge_unchecked_streams") and now("bridge_edge_online"))
    assert "CoreNotChecked" in site.alerts(well, waiting.lasting(60))


def test_a_card_that_something_else_fills(site, tmp_path):
    card = site.stack.enter_context(small_disk(tmp_path, 2**26))
    well = site.start_edge("--disk-free-bytes-min", "1000000", disk=card)
    (card.path / "films").write_bytes(bytes(card.free_bytes - 5_000_000))
    low = site.when(lambda now: now("bridge_edge_disk_free_bytes") < 6e6 and is_well(now))
    assert site.near_and_far(well, low.lasting(60)) == only("DiskNearlyFull")
    card.fill()
    with Device(site.edge_port, "meter") as device:
        device.connect()
        device.publish(bytes(900_000), 1)
        full = site.when(lambda now: not now("edge_takes_events") and now("edge_uplink_up"))
    assert site.alerts(well, full.lasting(60)) == ["EdgeTakesNothing"]


@pytest.mark.parametrize(("age_days", "alert"), [(10, "CertificateEndsSoon"), (25, "CertificateEnds")])
def test_a_certificate_that_is_about_to_end(site, tmp_path, age_days, alert):
    scene = site.start_edge(
        *tls_options(Authority(tmp_path).identity(f"aged-{age_days}", age_days=age_days)), name=f"aged-{age_days}"
    )
    assert site.near_and_far(scene) == only(alert)


def test_a_device_without_an_account(site, tmp_path):
    (tmp_path / "passwords").touch()
    well = site.start_edge("--password-file", str(tmp_path / "passwords"))
    device = Device(site.edge_port, "meter")
    device.connect()
    device.drop()
    refused = site.when(lambda now: is_well(now) and now("edge_refused_logins_total"))
    assert site.alerts(well, refused.lasting(20)) == []
    assert site.alerts(well, refused.lasting(20, "edge_refused_logins_total")) == ["EdgeRefusesDevices"]


@pytest.mark.peer("faketime")
def test_a_clock_that_is_an_hour_off(site, tmp_path):
    clock = JumpingClock(tmp_path / "clock")
    clock.jump(-3600)
    site.start_edge(env=clock.env)
    off = site.when(lambda now: is_well(now) and now("bridge_edge_clock_offset_seconds"))
    assert site.near_and_far(off.lasting(60)) == only("EdgeClockIsOff")


def test_a_cloned_card(site):
    well = site.start_edge()
    site.run(site.edge_arguments(0, site.disk.path / "clone"))
    duplicates = site.when(lambda now: now("bridge_edge_has_twin") and now("bridge_edge_online"))
    assert site.near_and_far(well, duplicates.lasting(60)) == only("EdgeHasTwin")


@pytest.mark.peer("strace")
def test_a_core_whose_disk_is_slow(site):
    site.start_edge()
    site.publish()
    well = site.when(is_well)
    with slow_syncs(site.core.part(1).pid, site.directory / "strace", delay_ms=1_100):
        site.publish()
        slow = site.when(
            lambda now: is_well(now) and now("bridge_produce_seconds_sum") > well("bridge_produce_seconds_sum") + 1
        )
    assert site.alerts(well, slow.lasting(20, "bridge_produce_seconds")) == ["ProduceSlow"]


def test_a_bridge_that_gets_no_cpu_time(rig):
    rig.start_bridge()
    well = rig.when(lambda now: now("bridge_core_connections") and not now("core_leaderless_partitions"))
    rig.bridge.send_signal(signal.SIGSTOP)
    time.sleep(2 * RECENT_LOAD_S)
    rig.bridge.send_signal(signal.SIGCONT)
    busy = rig.when(lambda now: now("bridge_load_ratio") > BRIDGE_LOAD_MAX and now("bridge_core_connections"))
    assert rig.alerts(well, busy.lasting(20)) == ["BridgeBusy"]


def test_a_bridge_at_its_limit_of_connections(rig):
    rig.start_bridge("--connections-max", "1")
    assert rig.alerts(rig.start_edge().lasting(20)) == ["BridgeNearlyFull"]


@pytest.mark.peer("strace")
def test_a_core_that_can_store_nothing(rig):
    rig.start_bridge()
    rig.start_edge()
    rig.publish()
    well = rig.when(is_well)
    with failing_syncs(rig.core.part(1).pid, rig.directory / "strace"):
        rig.publish()
        refused = rig.when(
            lambda now: (
                now("bridge_refused_batches_total") > well("bridge_refused_batches_total")
                and now("core_failed_partitions")
                and now("bridge_core_connections")
            )
        )
    refused = refused.lasting(20, "bridge_batches_total", "bridge_refused_batches_total")
    assert rig.alerts(well, refused) == ["ReplicasFailed"]
    assert rig.alerts(well.without("core"), refused.without("core")) == ["BatchesRefused"]


@pytest.mark.long
def test_faults_that_last_are_one_alert_and_a_week_of_short_ones_is_none(rig):
    rig.start_bridge()
    well = rig.start_edge()
    rig.link.cut()
    rig.publish(2, 10_000)
    day = [well.lasting(40), rig.when(is_away).lasting(25, "edge_backlog_bytes")]
    rig.link.mend()
    day.append(rig.when(is_well).lasting(20))
    rig.bridge.kill()
    no_bridge = rig.when(is_away)
    rig.start_bridge()
    day += [no_bridge.lasting(1), again := rig.when(is_well).lasting(20)]
    rig.core.kill(1)
    rig.publish(2, 10_000)
    no_core = rig.when(lambda now: now("bridge_refused_batches_total") and not now("bridge_core_connections"))
    rig.core.start()
    day += [no_core.lasting(1), rig.when(is_well).lasting(20)]
    rig.edge.kill()
    day.append(rig.when(is_away).lasting(10))

    assert rig.near_and_far(*7 * day) == ([], [])
    assert rig.near_and_far(well, no_bridge.lasting(60)) == only("PartDown")
    no_core = no_core.lasting(60, "edge_backlog_bytes", "bridge_batches_total", "bridge_refused_batches_total")
    assert rig.alerts(again, no_core) == ["PartDown"]
    assert rig.alerts(again.without("core"), no_core.without("core")) == ["BridgeWithoutCore"]  # as with a hosted Kafka


@pytest.mark.peer("mosquitto")
def test_a_broker_that_is_gone(rig):
    with mosquitto_broker(require_peer("mosquitto"), rig.directory, port=rig.port):
        rig.start_bridge(is_broker=True)
        well = rig.start_edge()
    gone = rig.when(
        lambda now: not (now("bridge_transport_up") or now("edge_uplink_up")) and now("bridge_core_connections")
    )
    assert rig.near_and_far(well, gone.lasting(60)) == only("BridgeWithoutEdges")


def test_a_consumer_that_is_gone_and_damage_to_the_only_copy(rig):
    rig.core.create_topic("old", 1, segment_bytes="16384")
    rig.produce("old", 40)
    well = rig.when(bool)
    consumer = Consumer({"bootstrap.servers": rig.core.bootstrap, "group.id": "billing"})
    try:
        consumer.committed([TopicPartition("old", 0)], TIMEOUT_S)  # waits for the coordinator
        consumer.commit(offsets=[TopicPartition("old", 0, 5)], asynchronous=False)
        assert rig.alerts(well, rig.when(bool).lasting(60)) == ["GroupStandsStill"]
        consumer.commit(offsets=[TopicPartition("old", 0, 40)], asynchronous=False)
    finally:
        consumer.close()
    rig.flip_a_bit(1, "old")
    lost = rig.when(lambda now: now("core_partition_lost_records") and is_whole(now, 1))
    assert rig.alerts(well, lost.lasting(60)) == ["RecordsLost"]


def is_whole(scene, nodes=3):
    troubles = ("leaderless_partitions", "partition_replicas_behind", "failed_partitions")
    return is_led(scene, nodes) and not any(scene(f"core_{name}") for name in troubles)


def is_led(scene, nodes, cut_off=0):
    return (
        scene("core_hears_controller") == nodes
        and scene("core_is_controller") == 1
        and scene("core_is_cut_off") == cut_off
    )


@pytest.fixture
def three(tmp_path):
    with rigged(tmp_path, 3) as rig:
        rig.core.create_topic("old", 1, segment_bytes="16384")
        rig.produce("old", 40)
        rig.core.wait_in_sync("old", 1, TIMEOUT_S)
        yield rig


def test_nodes_that_die_or_hang(three):
    core, well = three.core, three.when(is_whole)
    victim = core.controller()
    core.kill(victim)
    dead = three.when(
        lambda now: is_led(now, 2) and now("core_partition_replicas_behind") and not now("core_leaderless_partitions")
    )
    assert three.alerts(well, dead.lasting(60)) == ["PartDown"]
    core.start(victim)
    back = three.when(is_whole)
    assert three.alerts(well, dead.lasting(1), back.lasting(20)) == []

    core.freeze(victim := core.controller())
    wait_until(lambda: core.controller() != victim, TIMEOUT_S, "another node is the controller")
    core.thaw(victim)
    assert three.alerts(back, three.when(is_whole).lasting(20, "core_elections_won_total")) == ["ManyElections"]

    core.create_topic("single", 1, 1)
    well = three.when(lambda now: is_whole(now) and now("core_partition_is_leader", topic="single") == 1)
    core.kill(core.leader("single", 0))
    dead = three.when(
        lambda now: is_led(now, 2) and now("core_leaderless_partitions") and now("core_partition_replicas_behind")
    )
    assert three.alerts(well, dead.lasting(60)) == ["PartitionWithoutLeader"]
    core.kill(core.controller())
    alone = three.when(lambda now: now("core_is_cut_off") and not now("core_is_controller"))
    assert three.alerts(well, alone.lasting(60)) == ["NoController"]


def test_a_node_that_alone_speaks_tls(three):
    core, well = three.core, three.when(is_whole)
    core.kill(3)
    authority = Authority(three.directory / "pki")
    issued = issue(authority.directory, "node-3", hosts=["127.0.0.1"], days=365)
    core.plans[3].options += tls_options(TlsIdentity(issued.certificate, issued.key, authority.certificate))
    core.launch(3)
    cut = three.when(
        lambda now: (
            is_led(now, 2, cut_off=1)
            and now("core_partition_replicas_behind", topic="old")
            and now("core_leaderless_partitions") == now("core_leaderless_partitions", instance="node-3")
        )
    )
    assert three.alerts(well, cut.lasting(60)) == ["NodeCutOff"]


@pytest.mark.peer("strace")
def test_a_followers_disk_that_rots_hangs_and_fails(three):
    core, well = three.core, three.when(is_whole)
    core.wait_preferred("old")
    victim = min({*core.node_ids} - {core.leader("old", 0), core.controller()})
    pid, trace = core.part(victim).pid, three.directory / "strace"

    def is_behind(now):
        return (
            now("core_partition_replicas_behind", topic="old")
            and is_led(now, 3)
            and not now("core_leaderless_partitions")
        )

    three.flip_a_bit(victim, "old")
    mended = three.when(lambda now: now("core_scrub_damage_total") and is_whole(now))
    assert three.alerts(well, mended.lasting(60)) == ["DiskDamage"]
    core.wait_in_sync("old", 1, TIMEOUT_S)
    with slow_syncs(pid, trace, delay_ms=1_000 * TIMEOUT_S):
        three.produce("old")
        behind = three.when(is_behind)
    assert three.alerts(behind.lasting(60)) == ["ReplicasBehind"]
    with failing_syncs(pid, trace):
        three.produce("old")
        failed = three.when(lambda now: now("core_failed_partitions") and is_behind(now))
    assert three.alerts(failed.lasting(60)) == ["ReplicasFailed"]


# Each generator provokes a cause, yields the condition under which the metrics show it, and then repairs it.


class Operated(Camera):
    """A gateway as an operator sets it up, with one site and one sink, that all rows of the table share."""

    def __init__(self, directory, stack):
        super().__init__(directory)
        self.stack, self.parts, self.words = stack, {}, {}
        self.disk = stack.enter_context(small_disk(directory, 2**30)).path
        self.core, self.uplink, join = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self.pki, self.edge_port, self.broker_port = directory / "pki", free_port(), free_port()
        self.do("pki", "init", "pki")
        self.do("site", "init", f"--join={join}", f"--uplink=mqtts://{self.uplink}")
        self.identities = {role: self.issue(role, 365, renew=False) for role in ("node", "bridge", "admin")}
        self.login = Login(identity=self.identities["admin"])
        self.as_admin = ["--core", self.core, *tls_options(self.identities["admin"])]
        node = ["core", "--listen", self.core, "--data-dir", str(self.disk / "core"), "--offsets-partitions", "1"]
        node += ["--group-initial-delay-ms", "0", *ANY_DISK, *tls_options(self.identities["node"])]
        self.start("core", *node)
        bridge = ["bridge", "--core", self.core, "--streams", "events", *tls_options(self.identities["bridge"])]
        self.bridge = [*bridge, "--site-authority", str(self.pki / "site-authority.pem")]
        self.start("bridge", *self.bridge, "--listen", self.uplink, "--join-listen", join, "--stream-partitions", "1")
        self.join("plant")
        self.start("plant")
        self.publish(b"1")
        self.broker = stack.enter_context(ExitStack())
        self.start_broker()
        sink = ["sink", "mqtt", *self.as_admin, "--group", "copy", "--broker", f"mqtt://127.0.0.1:{self.broker_port}"]
        self.start("sink", *sink)

    def do(self, *words):
        done = tidegate(*words, cwd=self.directory, timeout_s=TIMEOUT_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def issue(self, role, days, *, renew=True):
        issued = issue(self.pki, role, hosts=["127.0.0.1"], days=days, role=role, renew=renew)
        return TlsIdentity(issued.certificate, issued.key, self.pki / "authority.crt")

    def join(self, site):
        token, root = self.do("site", "add", site).split()[-1], self.disk / site
        settings = ("listen=127.0.0.1:0", "metrics_listen=127.0.0.1:0", "allow_volatile_storage=true")
        self.do("edge", "join", token, f"--root={root}", *(f"--set={one}" for one in settings))
        self.words[site] = ["edge", f"--config={root}/etc/tidegate/edge.toml", f"--data-dir={root}/data", *ANY_DISK]
        self.words[site] += ["--reconnect-delay-s-max", "0.5", *self.aim("edge", site, edge=site)]

    def start(self, name, *words, more=()):
        if words:
            self.words[name] = [*words, *self.aim(words[0], name)]
        if name in self.parts:
            self.parts[name].kill()
        part = TidegatePart([*self.words[name], *more], self.directory, name=f"{name}-{next(NUMBERS)}")
        self.parts[name] = self.stack.enter_context(part)
        ready = part.wait_ready(TIMEOUT_S)
        if name == "plant":
            self.edge_port = int(ready["listen"].rpartition(":")[2])

    def start_broker(self):
        config = "message_size_limit 1000"
        mosquitto = require_peer("mosquitto")
        self.broker.enter_context(
            mosquitto_broker(mosquitto, self.directory, port=self.broker_port, extra_config=config)
        )

    def publish(self, *payloads):
        with Device(self.edge_port, f"meter-{next(NUMBERS)}") as device:
            device.connect()
            device.publish_acknowledged(payloads)

    def monitor(self, holds):
        """Open the monitor's feed, and return its alerts once it has read everything and `holds(alerts)`."""

        def is_seen(snapshot):
            missing = snapshot.link.missing_streams
            read = (snapshot.freshness[source].read_at_ms for source in NEEDED if NEEDED[source] not in missing)
            return (snapshot.alerts or (all(read) and snapshot.bridges)) and holds(snapshot.alerts)

        async def look():
            async with watching(self.core, login=self.login) as feed:
                return (await see(feed, is_seen, TIMEOUT_S)).alerts

        return asyncio.run(look())

    def status(self, exit_code, *words):
        """Wait until `tidegate status --check` ends like this. It may see a later moment than the monitor did."""

        def is_said():
            done = in_process("status", "--check", *self.as_admin)
            print(done.output)  # noqa: T201 # pytest shows it after a failure
            return done.exit_code == exit_code and all(word in done.output for word in words)

        wait_until(is_said, TIMEOUT_S, f"status says {words}")

    def settled(self):
        """Wait until the monitor and `status` are quiet, and return the metrics of that state."""
        self.when(lambda now: now("edge_uplink_up") and now("sink_target_up") and now("core_group_committed_offset"))
        self.monitor(lambda alerts: not alerts)
        self.status(0, "Nothing needs attention.")
        return self.when(lambda now: now("bridge_edge_online") and is_sink_idle(now)).without("edge")


def is_sink_idle(now):
    read = now("core_group_committed_offset", group="copy") == now("core_partition_high_watermark", topic="events")
    return read and now("sink_target_up") and now("sink_batch_age_seconds") < 1


def a_site_dies_while_its_bridge_restarts(gateway):
    gateway.parts["bridge"].kill()
    gateway.parts["plant"].kill()
    gateway.start("bridge")
    yield lambda now: now("bridge_admits_edges")
    listed = gateway.do("site", "list", "--uplink", *gateway.as_admin)
    gateway.start("plant")
    assert re.search(r"^joined +plant +offline$", listed, re.MULTILINE), listed


def a_stream_is_deleted(gateway):
    gateway.do("stream", "delete", "events", "--yes", *gateway.as_admin)
    gateway.publish(b"1")
    yield lambda now: now("bridge_edge_resend_withheld_events") and is_sink_idle(now)
    assert re.match(
        r"plant: resends \d+ events? of stream events", gateway.do("site", "resend", "plant", *gateway.as_admin)
    )


def a_site_joins_and_never_starts(gateway):
    gateway.join("annex")
    yield lambda now: now("bridge_edge_never_reported")
    gateway.do("site", "remove", "annex", "--yes")
    del gateway.targets["annex"]


def a_site_gets_an_empty_disk(gateway):
    async def send_accounts():
        update = AccountUpdate(accounts={"intruder": Account(deny=("#",))})
        async with Commander(gateway.core, login=gateway.login) as commands:
            outcome = await commands.command(
                "plant", None, update.encode(), topic=ACCOUNTS_HANDLER, timeout_s=TIMEOUT_S
            )
            assert outcome.ok, outcome
            await until(
                commands.sites,
                "the site has its accounts",
                300,
                every_s=0.5,
                holds=lambda sites: sites["plant"].report.accounts == "present",
            )

    asyncio.run(send_accounts())
    gateway.parts["plant"].kill()
    for file in (gateway.disk / "plant" / "data").glob("device-accounts*"):
        file.unlink()
    gateway.start("plant")
    yield lambda now: now("bridge_edge_lacks_accounts")
    asyncio.run(send_accounts())
    gateway.start("plant")


def a_site_has_no_room(gateway):
    gateway.start("plant", more=["--disk-free-bytes-min", str(2**31), "--presence-interval-s", "0.5"])
    with Device(gateway.edge_port, "camera") as device:
        device.connect()
        device.publish(bytes(900_000), 1)
        yield lambda now: now("bridge_edge_full_streams")
        gateway.start("plant")
        device.drop()


def a_site_writes_a_forbidden_stream(gateway):
    gateway.start("plant", more=["--default-stream", "forbidden"])
    yield lambda now: now("bridge_edge_refused") and now("bridge_edge_online")
    gateway.words["bridge"] += ["--streams", "forbidden"]
    gateway.start("bridge")
    gateway.start("plant")


def the_cluster_loses_its_site_list(gateway):
    for name in ("sink", "bridge", "core"):
        gateway.parts[name].kill()
    shutil.rmtree(gateway.disk / "core")
    gateway.start("core")
    gateway.start("bridge")
    del gateway.targets["sink"]
    yield lambda now: now("bridge_core_connections") and not now("bridge_admits_edges")
    gateway.do("site", "sync")
    gateway.publish(b"1")
    gateway.start("sink", *gateway.words["sink"][:-2])


def a_bridge_is_taken_away(gateway):
    gateway.start("spare", *gateway.bridge, "--listen", "127.0.0.1:0", "--bridge-id", "spare")
    wait_until(lambda: "spare" in gateway.do("version", "--all", *gateway.as_admin), TIMEOUT_S, "it reports")
    assert tidegate("server", "remove", "spare", *gateway.as_admin).returncode == 4
    gateway.parts["spare"].terminate()
    yield bool
    gateway.do("server", "remove", "spare", *gateway.as_admin)
    del gateway.targets["spare"]


def the_node_dies(gateway):
    gateway.parts["core"].kill()
    yield lambda now: not now("bridge_core_connections")
    gateway.start("core")


def a_certificate_nears_its_expiry(gateway):
    gateway.issue("node", 3)
    yield bool
    gateway.issue("node", 365)


def the_ca_nears_its_expiry(gateway):
    path = gateway.pki / "authority.crt"
    original = path.read_bytes()
    ca = x509.load_pem_x509_certificate(original)
    key = serialization.load_pem_private_key((gateway.pki / "authority.key").read_bytes(), None)
    times = ca.not_valid_before_utc, datetime.now(UTC) + timedelta(days=20)
    aged = x509.CertificateBuilder(ca.issuer, ca.subject, key.public_key(), ca.serial_number, *times, [*ca.extensions])
    path.write_bytes(aged.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    yield bool
    path.write_bytes(original)


def the_sink_stops(gateway):
    gateway.parts["sink"].terminate()
    yield bool
    gateway.start("sink")


def the_sinks_destination_is_down(gateway):
    gateway.broker.close()
    gateway.publish(b"1")
    yield lambda now: now("sink_batch_age_seconds") > 1 and not now("sink_target_up")
    gateway.start_broker()


def the_sinks_destination_rejects_an_event(gateway):
    gateway.publish(bytes(2_000), b"1")
    yield lambda now: now("sink_rejected_events_total") and is_sink_idle(now)
    gateway.parts["sink"].terminate()
    gateway.start("sink")


def a_site_uses_up_its_series(gateway):
    with Postgres() as postgres:
        options = ["--group", "sql", "--dsn", postgres.new_database(), "--edge-series-max", "1"]
        gateway.start("sql", "sink", "postgres", *gateway.as_admin, *options)
        gateway.publish(b'{"a": 1, "b": 2}')
        yield lambda now: now("sink_notices") and is_sink_idle(now)
        gateway.parts["sql"].terminate()
    del gateway.targets["sql"]
    gateway.do("group", "delete", "sql", "--yes", *gateway.as_admin)


def a_sink_has_no_room(gateway):
    with Postgres() as postgres:
        options = ["--group", "full", "--dsn", postgres.new_database(), "--disk-free-bytes-min", str(2**50)]
        gateway.start("full", "sink", "postgres", *gateway.as_admin, *options)
        gateway.publish(b"1")
        yield lambda now: now("sink_paused")
        gateway.parts["full"].terminate()
    del gateway.targets["full"]
    gateway.do("group", "delete", "full", "--yes", *gateway.as_admin)


def a_group_falls_behind_retention(gateway):
    gateway.when(is_sink_idle)
    gateway.do("group", "reset", "billing", "--stream", "events", "--to", "earliest", "--yes", *gateway.as_admin)
    gateway.do("stream", "alter", "events", "--set", "retention.ms=1000", "--yes", *gateway.as_admin)
    yield lambda now: now("core_partition_expiring_offset", topic="events")
    gateway.do("stream", "alter", "events", "--set", "retention.ms=604800000", "--yes", *gateway.as_admin)
    gateway.do("group", "delete", "billing", "--yes", *gateway.as_admin)


class Cause(NamedTuple):
    provoke: Callable
    words: str
    command: str
    rule: str
    is_long: bool = False


CAUSES = [
    Cause(the_sink_stops, "sink of group copy is stopped", "tidegate group delete copy", "PartDown"),
    Cause(the_sinks_destination_is_down, "sink of group copy is stuck", "journalctl", "SinkStuck", is_long=True),
    Cause(a_site_uses_up_its_series, "series at site plant", "mapping try", "SinkLeavesValuesOut", is_long=True),
    Cause(a_sink_has_no_room, "sink of group full is paused", "operate/disk-space", "SinkPaused", is_long=True),
    Cause(a_group_falls_behind_retention, "to retention", "tidegate stream alter events", "GroupLosesEvents"),
    Cause(a_certificate_nears_its_expiry, "certificate of node expires", "pki issue node --renew", "CertificateEnds"),
    Cause(the_ca_nears_its_expiry, "The CA ", "tidegate pki rotate", "CertificateEndsSoon", is_long=True),
    Cause(a_site_dies_while_its_bridge_restarts, "plant has been offline", "tidegate doctor edge", "EdgeOffline"),
    Cause(
        a_site_joins_and_never_starts, "never reported: annex", "site remove annex", "SiteNeverReported", is_long=True
    ),
    Cause(a_stream_is_deleted, "still have and withhold", "site resend plant", "CoreLostEvents", is_long=True),
    Cause(a_site_has_no_room, "no room for events of", "site doctor plant", "EdgeTakesNothing"),
    Cause(a_site_writes_a_forbidden_stream, "refuses edge plant", "journalctl", "EdgeRefused", is_long=True),
    Cause(
        a_site_gets_an_empty_disk, "lost its device accounts", "device sync plant", "EdgeLacksAccounts", is_long=True
    ),
    Cause(a_bridge_is_taken_away, "spare has been offline", "tidegate server remove spare", "PartDown", is_long=True),
    Cause(the_node_dies, "be reached", "tidegate doctor", "PartDown", is_long=True),
]
CAUSES_ALONE = [
    Cause(the_sinks_destination_rejects_an_event, "has set 1 event aside", "journalctl", "SinkSetsEventsAside"),
    Cause(the_cluster_loses_its_site_list, "refuses every site", "tidegate site sync", "BridgeRefusesSites"),
]
"""A site resends what the core loses. So a rejected event would return, and one that it has dropped would be missed."""


@pytest.fixture(scope="module")
def operated(tmp_path_factory):
    with ExitStack() as stack:
        gateway = Operated(tmp_path_factory.mktemp("operated"), stack)
        gateway.well = gateway.settled()
        yield gateway


@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize(
    "cause", [pytest.param(one, id=one.provoke.__name__, marks=[pytest.mark.long] * one.is_long) for one in CAUSES]
)
def test_status_the_monitor_and_a_rule_name_the_cause_until_it_is_repaired(operated, cause):
    assert_is_named_until_repaired(operated, cause)


@pytest.mark.long
@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize("cause", CAUSES_ALONE, ids=lambda one: one.provoke.__name__)
def test_a_cause_that_needs_its_own_gateway_is_named_until_it_is_repaired(tmp_path, cause):
    with ExitStack() as stack:
        gateway = Operated(tmp_path, stack)
        gateway.well = gateway.settled()
        assert_is_named_until_repaired(gateway, cause)


def assert_is_named_until_repaired(operated, cause):
    before, steps = operated.well, cause.provoke(operated)
    is_visible = next(steps)
    try:
        operated.monitor(lambda alerts: any(cause.words in one.line and cause.command in one.line for one in alerts))
        operated.status(3, cause.words, cause.command)
        troubled = operated.when(is_visible).without("edge")
        assert operated.alerts(before, troubled.lasting(60)) == [cause.rule]
    finally:
        next(steps, None)
    operated.well = operated.settled()
    assert operated.alerts(operated.well.lasting(60)) == []
