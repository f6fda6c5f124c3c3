"""Tests nodes that are stopped, that return with an empty disk, or that are permanently replaced."""

import re
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.processes import Process
from tests.support.seeds import seeded
from tests.support.trial import PARTITIONS, TOPIC, round_timeout_s, rounds, trial
from tests.support.waiting import wait_until
from tidegate_devtools.local.topology import TIDEGATE

STOPS = 3
WIPES = 1
REPLACEMENTS = 1
MOVED_WITHIN_S = 120.0

pytestmark = pytest.mark.slow


@pytest.mark.timeout(round_timeout_s(STOPS, 60))
def test_leaders_that_are_told_to_stop_under_load_fail_no_produce(tmp_path: Path) -> None:
    chance = seeded()
    with trial("SIGTERM to a leader", Cluster(tmp_path)) as under:
        for _ in range(rounds(STOPS)):
            victim = under.cluster.leader(TOPIC, chance.randrange(PARTITIONS))
            led = under.led_by(victim)
            told_s = under.hit()
            under.cluster.stop(victim)
            under.recovered(told_s, led)
            under.cluster.start(victim)
            under.healed()
        verdict = under.finish()
        assert verdict.failed == 0, verdict


@pytest.mark.timeout(round_timeout_s(WIPES, 90))
def test_a_node_with_a_wiped_disk_joins_again_and_is_as_good_as_any(tmp_path: Path) -> None:
    chance = seeded()
    with trial("a node restarts with an empty disk", Cluster(tmp_path)) as under:
        for _ in range(rounds(WIPES)):
            victim = under.cluster.leader(TOPIC, chance.randrange(PARTITIONS))
            led = under.led_by(victim)
            under.cluster.kill(victim)
            under.recovered(under.hit(), led)
            under.cluster.wipe(victim)
            under.cluster.start(victim)
            under.healed()
            other = chance.choice([node_id for node_id in under.cluster.node_ids if node_id != victim])
            under.cluster.kill(other)  # what it was given again now makes the majority
            under.load.wait_progress(time.monotonic(), 15.0, None, "another node died")
            under.cluster.start(other)
            under.healed()
        under.finish()


@pytest.mark.timeout(round_timeout_s(REPLACEMENTS, 150))
def test_a_new_node_takes_the_vote_and_the_partitions_of_one_that_never_comes_back(tmp_path: Path) -> None:
    """Then another old one dies, and the cluster goes on."""
    chance = seeded()
    with trial("a dead node is replaced by a node with a new id", Cluster(tmp_path)) as under:
        cluster = under.cluster
        for new in range(4, 4 + rounds(REPLACEMENTS)):
            gone = chance.choice(cluster.node_ids[1:])  # the first is the one whose address clients always know
            led = under.led_by(gone)
            cluster.kill(gone)
            under.recovered(under.hit(), led)
            cluster.replace(gone, new)
            assert f"node {gone} does not answer" in tidegate(cluster, "cluster", "health", code=3)
            assert f"node {new} is now a voter" in tidegate(cluster, "server", "remove", str(gone))
            under.healed()
            other = chance.choice([node_id for node_id in cluster.node_ids if node_id != new])
            cluster.kill(other)  # with the votes of the beginning, nobody could be elected now
            under.load.wait_progress(time.monotonic(), 15.0, None, "another node died")
            assert cluster.controller() in cluster.running()
            cluster.start(other)
            under.healed()
        under.finish()


@pytest.mark.timeout(400)
def test_a_node_is_added_the_controller_drained_and_all_restarted_by_the_commands(tmp_path: Path) -> None:
    with trial("server rebalance, server remove, cluster restart", Cluster(tmp_path), rate_hz=5) as under:
        cluster = under.cluster
        assert "nothing was moved" in tidegate(cluster, "server", "remove", "1", code=4)
        cluster.add(4)
        tidegate(cluster, "server", "rebalance", "4")
        leaving = cluster.controller()
        assert any(4 in part.replicas for part in cluster.view(leaving, TOPIC).partitions.values())
        tidegate(cluster, "server", "remove", str(leaving))
        cluster.stop(leaving)
        cluster.node_ids = cluster.running()
        assert "exited with code 7" in tidegate(cluster, "cluster", "restart", "--command", "exit 7", code=4)
        restarted = []
        with Process([*TIDEGATE, "cluster", "restart", "--core", cluster.bootstrap], tmp_path / "restart.log") as guide:

            def named() -> list[int]:
                return [int(node) for node in re.findall(r"node (\d+) at \S+ may be restarted", guide.output())]

            for _ in cluster.node_ids:
                wait_until(lambda: len(named()) > len(restarted), 60, "the next node is named")
                restarted.append(named()[-1])
                under.hit()
                cluster.stop(restarted[-1])
                wait_until(lambda: "waiting" in guide.output().rpartition("may be")[2], 60, "the node is missed")
                assert named() == restarted
                cluster.start(restarted[-1])
            assert guide.wait(60) == 0
        assert sorted(restarted) == sorted(cluster.node_ids)
        under.healed()
        assert under.finish().failed == 0


def tidegate(cluster: Cluster, *words: str, code: int = 0) -> str:
    """What a command says to an operator."""
    command = [*TIDEGATE, *words, "--core", cluster.addresses(cluster.running())]
    done = subprocess.run(command, capture_output=True, text=True, timeout=MOVED_WITHIN_S, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr
