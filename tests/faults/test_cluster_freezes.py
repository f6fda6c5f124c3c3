"""Tests a leader that hangs, because it is stopped or its disk is stuck, and then resumes."""

import re
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.support.cluster import Cluster
from tests.support.gateway import Gateway
from tests.support.injection import SYNCS, injected
from tests.support.seeds import seeded
from tests.support.trial import HEALED_S, PARTITIONS, TOPIC, round_timeout_s, rounds, trial
from tests.support.waiting import wait_until

FREEZES = 2
FROZEN_S = 4.0
"""Some election timeouts."""


@pytest.mark.slow
@pytest.mark.timeout(round_timeout_s(FREEZES, 60))
def test_leaders_that_are_frozen_and_thawed_lose_and_double_nothing(tmp_path: Path) -> None:
    """As a whole machine is, with its watchdog."""
    chance = seeded()
    with trial("SIGSTOP of a leader for 4 s, then SIGCONT", Cluster(tmp_path, options=["--no-watchdog"])) as under:
        for _ in range(rounds(FREEZES)):
            victim = under.cluster.leader(TOPIC, chance.randrange(PARTITIONS))
            led = under.led_by(victim)
            under.cluster.freeze(victim)
            frozen_s = under.hit()
            under.recovered_elsewhere(frozen_s, led, without=victim)
            time.sleep(max(0.0, frozen_s + FROZEN_S - time.monotonic()))  # how long it stands still
            under.cluster.thaw(victim)
            under.healed()
        under.finish()


@contextmanager
def stopped(cluster, victim):
    cluster.freeze(victim)
    yield
    cluster.thaw(victim)


def stuck(calls):
    return lambda cluster, victim: injected(
        cluster.part(victim).pid, cluster.directory / "strace.log", calls, "delay_enter=600s"
    )


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "hang",
    [stopped, stuck(("pwrite64", "pwritev", "pwritev2", *SYNCS)), stuck(SYNCS)],
    ids=["SIGSTOP", "writes-stuck", "syncs-stuck"],
)
def test_a_producer_with_defaults_and_the_bridge_go_on_while_their_leader_hangs(tmp_path: Path, hang) -> None:
    """On an open connection librdkafka would wait for a minute."""
    cluster = Cluster(tmp_path)
    with cluster, Gateway(tmp_path, options={"bridge": ["--core", cluster.bootstrap]}) as gateway:
        cluster.start()
        cluster.create_topic(TOPIC, 1)
        gateway.ports["core"] = cluster.plans[1].address.port
        gateway.start("bridge", "edge")
        fleet = gateway.start_fleet(devices=2, rate_hz=10)
        wait_until(lambda: gateway.acknowledged() > 0, 60, "devices publish")
        wait_until(lambda: bool(gateway.read(TOPIC)), 60, "events pass the bridge")
        errors = []
        producer = Producer(
            {"bootstrap.servers": cluster.bootstrap, "on_delivery": lambda error, _: errors.append(error)}
        )
        producer.produce(TOPIC, b"before")
        producer.flush(60)
        cluster.wait_preferred(TOPIC)
        victim = cluster.leader(TOPIC, 0)
        others = [node_id for node_id in cluster.node_ids if node_id != victim]
        gateway.ports["core"] = cluster.plans[others[0]].address.port
        with hang(cluster, victim):
            hung_s, acknowledged = time.monotonic(), gateway.acknowledged()
            producer.produce(TOPIC, b"meanwhile")
            producer.flush(HEALED_S)
            assert errors == [None, None]
            print(f"the producer waited {time.monotonic() - hung_s:.2f} s")  # noqa: T201  # what the trial showed
            wait_until(lambda: cluster.leaders(TOPIC, *others).get(0) in others, HEALED_S, "another node leads")
            wait_until(lambda: gateway.acknowledged() > acknowledged + 2, HEALED_S, "devices publish on")
            fleet.terminate()
            gateway.assert_holds(HEALED_S)
            print(f"all that devices sent was read after {time.monotonic() - hung_s:.2f} s")  # noqa: T201
        cluster.wait_in_sync(TOPIC, 1)
        wait_until(lambda: re.search("node_hung|disk_stuck", cluster.output(victim)), HEALED_S, "it says what was")
