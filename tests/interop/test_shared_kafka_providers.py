"""A whole gateway runs on Apache Kafka with only the printed rights, under each provider's limits."""

import json
from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.cli.commands.stream_checks import Operator
from tests.cli.commands.tidegate import in_process, tidegate
from tests.interop.providers import PROVIDERS
from tests.interop.shared_kafka import PATIENCE_S, SharedKafka
from tests.support.postgres import Postgres, query
from tests.support.processes import TidegatePart
from tests.support.server import Machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.peer("java"), pytest.mark.timeout(900)]

RULES = '[[alarm]]\nname = "warm"\ntopic = "freezers/+"\nfield = "celsius"\nabove = -15\n'
SITE = '[[all.streams]]\nname = "orders"\ntopics = ["orders/#"]\n'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SharedKafka(tmp_path_factory.mktemp("kafka")) as kafka:
        printed = in_process("acl", "plan", "--core", kafka.bootstrap)
        assert (printed.exit_code, "*" in printed.stdout) == (0, False), printed.output
        kafka.run_script(printed.stdout)
        yield kafka


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as postgres:
        yield postgres


def as_component(kafka, component, *words):
    done = in_process(*words, "--client-properties", kafka.login(component))
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.parametrize("name", PROVIDERS)
def test_sites_a_sink_and_alarms_work_beside_another_teams_topic(cluster, postgres, name, tmp_path):
    kafka, provider, dsn = cluster, PROVIDERS[name], postgres.new_database()
    kafka.clear()
    kafka.create("orders")
    kafka.restrict(provider)
    orders, operator = kafka.settings("orders"), ["--client-properties", kafka.login("operator")]

    checked = as_component(kafka, "operator", "doctor")
    assert "up to 30 partitions in 27 topics" in checked
    assert [words for words in provider.weakened if words not in checked] == []
    assert kafka.topics() == {"orders"}

    with Machine(tmp_path / "server") as server, Machine(tmp_path / "shop") as shop, ExitStack() as stack:
        server.must(*server.server_install("--client-properties", kafka.login("bridge"), core=False))
        server.must("context", "add", "operator", "--system", "--use", "--dir", server.etc / "pki", *operator)
        shop.must(*shop.edge_join(server.token("shop-1")))
        (tmp_path / "alarms.toml").write_text(RULES)
        (tmp_path / "site.toml").write_text(SITE)
        server.must("config", "apply", tmp_path / "site.toml", "--all", "--hold=1s")
        services = [
            stack.enter_context(TidegatePart([*words, "--client-properties", kafka.login(words[0])], tmp_path))
            for words in (["sink", "postgres", "--dsn", dsn], ["alarms", "--config", str(tmp_path / "alarms.toml")])
        ]
        for service in services:
            service.wait_ready()
        readings = [("freezers/1", json.dumps({"celsius": -20 + number}), 1) for number in range(10)]
        publish.multiple([("orders/1", "1", 1), *readings], "127.0.0.1", shop.ports["devices"])

        stored = "SELECT count(*) FROM readings WHERE topic = 'freezers/1'"
        wait_until(lambda: query(dsn, stored) == [(10,)], PATIENCE_S, "the sink has the readings")
        wait_until(lambda: "warm" in as_component(kafka, "monitor", "alarms", "list"), PATIENCE_S, "the alarm is open")
        for words in (["device", "add", "shop-1/pump"], ["mapping", "set", "pumps/#", "--merge"]):
            assert "warning" not in server.must(*words).stderr
        server.must("stream", "fix")
        status = json.loads(as_component(kafka, "monitor", "status", "--json"))
        # One node is too few for the replicas, and this Kafka forgets producers after a day.
        weakened = [one for one in status["weakened"] if "replication factor" not in one and "producers" not in one]
        assert [sum(words in one for one in weakened) for words in provider.weakened] == [1] * len(weakened), weakened
        wait_until(
            lambda: "refuses edge shop-1: stream orders" in as_component(kafka, "monitor", "status"),
            PATIENCE_S,
            "status says why",
        )

        demo = tidegate(
            "demo",
            "--seconds=4",
            "--outage=1",
            "--devices=5",
            "--client-properties",
            kafka.login("demo"),
            timeout_s=300,
        )
        assert (demo.returncode, "are deleted from the cluster" in demo.stdout + demo.stderr) == (0, True), demo

    assert query(dsn, "SELECT DISTINCT edge FROM readings") == [("shop-1",)]
    assert kafka.settings("orders") == orders
    assert Operator(kafka.bootstrap).json("stream describe orders")["events"] == 1
