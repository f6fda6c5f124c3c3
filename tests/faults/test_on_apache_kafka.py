"""Injects faults into a whole gateway on three Apache Kafka nodes, under continuous load.

Three sites send through two bridges. Edges, bridges, leaders, the controller and all of Kafka are killed, and uplinks
fail. No acknowledged event may be lost, duplicated or reordered. The seed chooses the order, the victims and the
moments, and TIDEGATE_FAULT_ROUNDS repeats the whole series.
"""

import asyncio
import json
import os
import re
import signal
import time
from contextlib import contextmanager

import pytest
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from tests.admin.observe.looking import see, watching
from tests.cli.commands.tidegate import in_process
from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S, RECOVERY_TIMEOUT_S, ApacheKafkaCluster
from tests.support.gateway import BRIDGES, Gateway
from tests.support.seeds import seeded
from tests.support.trial import rounds
from tests.support.waiting import wait_until
from tidegate_devtools.local.topology import EAGER_UPLINK

SITES = ("north", "south", "west")
STREAM = "events"
DEVICES = 8
RATE_HZ = 5.0
HELD_UP_S = 0.3
"""A batch that has no acknowledgement for this long counts as held up."""

pytestmark = [pytest.mark.peer("java"), pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + rounds(1) * 600)]


def unacknowledged(site):
    """The batches that the edge has built, and for which it has no acknowledgement."""
    return set(site.query("SELECT number FROM batches"))


def backlog(site):
    """The first and the last sequence number in the edge's log."""
    return site.query(f"SELECT min(sequence), max(sequence) FROM all_events WHERE stream = '{STREAM}'")[0]


class Rig:
    """The gateway under load. Each `fault_` method injects one fault while batches are in flight, and repairs it."""

    def __init__(self, kafka, gateway):
        self.kafka, self.gateway, self.chance = kafka, gateway, seeded()
        self.sites, self.fleets = [gateway.add_site(name) for name in SITES], {}
        for number, site in enumerate(self.sites):
            site.add_relay(BRIDGES[number % 2])
            gateway.options[site.name] += EAGER_UPLINK
        gateway.start(*BRIDGES, *SITES)
        for name in SITES:
            self.fleets[name] = gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, name=name, site=name)

    # Faults.

    def fault_edge_killed(self):
        site = self.chance.choice(self.sites)
        with self.acknowledgements_lost(site):
            site.edge.kill()
        site.start()

    def fault_bridge_killed(self):
        """The bridge's sites fail over to the other bridge, which has never seen their producer ids."""
        site = self.chance.choice(self.sites)
        bridge = self.bridge_of(site)
        with self.acknowledgements_lost(site):
            self.gateway.kill(bridge)
        self.fail_over(site)
        self.gateway.start(bridge)

    def fault_uplinks_cut(self):
        """Each site comes back through the other bridge."""
        for site in self.sites:
            self.fail_over(site)
        with self.acknowledgements_lost(*self.sites):
            for site in self.sites:
                site.relay.cut()
            time.sleep(self.chance.uniform(0.5, 2))  # the length of the outage

    def fault_leader_killed(self):
        """The leader has appended batches and one follower has copied them, but none of them is acknowledged."""
        controller = self.kafka.controller()
        leaders = {one.leader for one in self.kafka.partitions(STREAM).values()}
        victim = self.chance.choice(sorted(leaders - {controller} or leaders))
        self.kill_node(victim)
        self.wait_flowing()
        check_one_node_down(self.kafka, victim)
        self.kafka.start()

    def fault_controller_killed(self):
        """An edge restarts meanwhile, so that it needs a producer id while the cluster has no controller."""
        site = self.chance.choice(self.sites)
        self.kill_node(self.kafka.controller())
        site.edge.kill()
        site.start()
        self.wait_flowing()
        self.kafka.start()

    def fault_all_of_kafka_killed(self):
        """Kafka has batches whose acknowledgements were lost, and must recognise them after its restart.

        A bridge and an edge restart too, so that they read the gateway's state from a cluster that is recovering.
        """
        with self.acknowledgements_lost(*self.sites):
            self.kafka.kill()
        site = self.chance.choice(self.sites)
        bridge = self.bridge_of(site)
        self.gateway.kill(bridge)
        site.edge.kill()
        self.kafka.launch()
        parts = [self.gateway.launch(bridge), self.gateway.launch(site.name)]
        self.kafka.wait_started()
        for part in parts:
            part.wait_ready()

    # Their parts.

    def pause(self):
        time.sleep(self.chance.uniform(0, 0.5))  # this chooses the moment, and synchronises nothing

    def bridge_of(self, site):
        return next(name for name in BRIDGES if self.gateway.ports[name] == site.relay.target_port)

    def fail_over(self, site):
        (other,) = set(BRIDGES) - {self.bridge_of(site)}
        site.relay.target_port = self.gateway.ports[other]

    @contextmanager
    def acknowledgements_lost(self, *sites):
        """Inside the block, Kafka has stored batches of each site that the edge will have to send again."""
        dropped = [site.relay.packets_dropped for site in sites]
        for site in sites:
            site.relay.drop_publishes(b"/ack")
        for site, before in zip(sites, dropped, strict=True):
            wait_until(
                lambda: site.relay.packets_dropped > before and unacknowledged(site),  # noqa: B023
                RECOVERY_TIMEOUT_S,
                "an ack is lost",
            )
        self.pause()
        yield
        for site in sites:
            site.relay.mend()

    def kill_node(self, victim):
        """Kill a node while batches wait for their replication. A frozen follower holds them up."""
        follower = self.kafka.pid(self.chance.choice([node for node in self.kafka.node_ids if node != victim]))

        def try_to_kill():
            os.kill(follower, signal.SIGSTOP)  # only briefly, or Kafka would stop waiting for it
            try:
                time.sleep(HELD_UP_S)
                if self.are_batches_held_up():
                    self.kafka.kill(victim)
            finally:
                os.kill(follower, signal.SIGCONT)
            return victim not in self.kafka.running()

        wait_until(try_to_kill, RECOVERY_TIMEOUT_S, "batches wait for the frozen follower")

    def are_batches_held_up(self):
        before = [unacknowledged(site) for site in self.sites]
        time.sleep(HELD_UP_S)
        return any(batches & unacknowledged(site) for site, batches in zip(self.sites, before, strict=True))

    def wait_flowing(self):
        """Wait until Kafka has acknowledged every event that the edges have now, and the devices send again."""
        for site in self.sites:
            assert self.fleets[site.name].running(), self.fleets[site.name].output()
            count = self.gateway.acknowledged(site.name)
            wait_until(
                lambda: self.gateway.acknowledged(site.name) > count,  # noqa: B023
                RECOVERY_TIMEOUT_S,
                f"{site.name} gets events",
            )
            last = backlog(site)[1] or 0
            wait_until(
                lambda: (backlog(site)[0] or last + 1) > last,  # noqa: B023
                RECOVERY_TIMEOUT_S,
                f"{site.name} forwards its backlog",
            )


def tidegate(kafka, line):
    return in_process(*line.split(), "--core", kafka.bootstrap)


def wait_for_health(kafka, is_expected):
    """Return the first report of `tidegate cluster health` whose problems are as expected."""

    def health():
        result = tidegate(kafka, "cluster health --json")
        report = json.loads(result.stdout)
        assert result.exit_code == (3 if report["problems"] else 0)
        return report

    return wait_until(
        health,
        RECOVERY_TIMEOUT_S,
        "the problems are as expected",
        every_s=0.25,
        holds=lambda report: is_expected(report["problems"]),
    )


def check_one_node_down(kafka, node):
    expected = re.compile(rf"node {node} does not answer; \d+ partitions are under-replicated")
    wait_for_health(kafka, lambda problems: expected.fullmatch("; ".join(problems)))
    status = tidegate(kafka, "status --check")
    assert (status.exit_code, f"Node {node} can't be reached" in status.stdout) == (3, True), status.stdout


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with ApacheKafkaCluster(tmp_path_factory.mktemp("kafka")) as kafka:
        yield kafka


def test_no_fault_loses_duplicates_or_reorders_an_event(kafka, tmp_path):
    with Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        rig = Rig(kafka, gateway)
        faults = [getattr(rig, name) for name in dir(rig) if name.startswith("fault_")]
        for _ in range(rounds(1)):
            for fault in rig.chance.sample(faults, len(faults)):
                rig.wait_flowing()
                wait_for_health(kafka, lambda problems: not problems)
                print(time.strftime("%X"), fault.__name__)  # noqa: T201 # shown when the test fails
                fault()
        rig.wait_flowing()
        for name, fleet in rig.fleets.items():
            gateway.end_fleet(fleet, name)
        print(gateway.assert_holds(RECOVERY_TIMEOUT_S))  # noqa: T201
        assert gateway.losses() == []


def test_commands_for_the_built_in_core_say_so_and_the_others_are_right(kafka):
    report = wait_for_health(kafka, lambda problems: not problems)
    addresses = [str(node.address) for node in kafka.nodes.values()]
    assert [(one["address"], one["votes"]) for one in report["nodes"]] == [(address, True) for address in addresses]
    quorum = json.loads(tidegate(kafka, "server quorum describe --json").stdout)
    assert [one["answers"] for one in quorum["replicas"]] == [True, True, True]
    for line in ("server rebalance 1", "server remove 1", "server quorum add 1", "server quorum remove 1"):
        result = tidegate(kafka, line)
        assert (result.exit_code, "for the built-in core only" in result.stderr) == (4, True), result.output
    result = in_process("cluster", "backup", str(kafka.directory / "copy"), f"--data-dir={kafka.directory}/kafka-1")
    assert (result.exit_code, "for the built-in core only" in result.stderr) == (2, True), result.output


@pytest.mark.parametrize("kafka", ["own"], indirect=True)  # it leaves two nodes dead
def test_health_and_the_monitor_give_the_true_reasons_as_nodes_die(kafka):
    victim, second = set(kafka.node_ids) - {kafka.controller()}
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    strict = NewTopic("strict", 2, 3, config={"min.insync.replicas": "3"})
    for created in admin.create_topics([strict, NewTopic("single", 1, replica_assignment=[[victim]])]).values():
        created.result(RECOVERY_TIMEOUT_S)
    del admin
    kafka.wait_in_sync("strict")
    kafka.leader("single")
    kafka.kill(victim)
    expected = {
        f"node {victim} does not answer",
        "1 partitions have no leader",
        "2 partitions have fewer in-sync replicas than min.insync.replicas, and accept no events",
    }
    wait_for_health(kafka, expected.issubset)

    def shows_it(picture):
        down = [node.node_id for node in picture.nodes if not node.reachable]
        return down == [victim] and picture.controller == kafka.controller()

    async def watch():
        async with watching(kafka.bootstrap) as feed:
            await see(feed, shows_it, RECOVERY_TIMEOUT_S)

    asyncio.run(watch())
    kafka.kill(second)
    wait_for_health(kafka, {f"node {second} does not answer", "the cluster has no controller"}.issubset)
