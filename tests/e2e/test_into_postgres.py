"""From simulated devices into PostgreSQL, with a kill -9 of every process on the way."""

from collections import defaultdict
from contextlib import ExitStack

import pytest

from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.postgres import Postgres, query, row_count
from tests.support.processes import Process, TidegatePart, wait_until
from tidegate_cli.local import topology
from tidegate_wire.ledger import read_ledger

DEADLINE_S = 120

pytestmark = [pytest.mark.peer("postgres"), pytest.mark.timeout(900)]


def test_the_table_equals_the_ledger_after_every_process_was_killed(tmp_path):
    bridge, nowhere, *edges = (f"127.0.0.1:{port}" for port in free_ports(4))
    ledger = tmp_path / "ledger.jsonl"
    with Postgres() as postgres, Cluster(tmp_path) as cluster, ExitStack() as stack:
        dsn = postgres.dsn()
        cluster.start()
        commands = {
            "bridge": topology.bridge(bridge, cluster.bootstrap),
            "oslo": topology.edge("oslo", edges[0], bridge, tmp_path / "oslo"),
            "lima": topology.edge("lima", edges[1], bridge, tmp_path / "lima"),
            "sink": ["sink", "postgres", "--core", cluster.bootstrap, "--dsn", dsn, "--session-timeout-ms", "6000"],
        }
        parts = {
            name: stack.enter_context(TidegatePart(words, tmp_path, name=name)) for name, words in commands.items()
        }
        options = ("--ledger", str(ledger), "--reconnect-seconds-max", "1")
        simulator = parts["simulator"] = stack.enter_context(
            Process(topology.fleet(edges, *options, devices=8, rate_hz=10, seconds=0), tmp_path / "sim.log")
        )

        def wait_for_more_rows():
            wanted = row_count(dsn) + 40
            wait_until(lambda: row_count(dsn) >= wanted, DEADLINE_S, "more rows arrive")

        def in_ledger(state):
            return {(entry.device, entry.sequence) for entry in read_ledger(ledger) if entry.state == state}

        def in_table():
            return query(dsn, "SELECT device, (json ->> 'sequence')::bigint FROM readings ORDER BY edge, sequence")

        wait_for_more_rows()
        for part in parts.values():
            part.kill()
            part.start(own_session=False)
            wait_for_more_rows()
        postgres.kill()
        postgres.start()
        wait_for_more_rows()
        for node in cluster.node_ids:
            cluster.kill(node)
            wait_for_more_rows()
            cluster.start(node)

        # One site loses its uplink, and its devices publish some more.
        assert parts["lima"].terminate() == 0
        in_lima = {device for (device,) in query(dsn, "SELECT DISTINCT device FROM readings WHERE edge = 'lima'")}
        with TidegatePart(topology.edge("lima", edges[1], nowhere, tmp_path / "lima"), tmp_path, name="lima-offline"):
            earlier = in_ledger("published")
            wait_until(
                lambda: any(device in in_lima for device, _ in in_ledger("acknowledged") - earlier),
                DEADLINE_S,
                "the offline edge stores a new event",
            )
            published = in_ledger("published")
            wait_until(lambda: in_ledger("acknowledged") >= published, DEADLINE_S, "the devices have caught up")
            assert simulator.terminate() == 0
            acknowledged = in_ledger("acknowledged")
            ((now,),) = query(dsn, "SELECT now()")
            complete = "SELECT edge FROM readings_complete WHERE complete_up_to > %s ORDER BY 1"
            assert parts["oslo"].terminate() == 0
            parts["oslo"].start(own_session=False)  # an edge reports its state when it connects
            wait_until(lambda: query(dsn, complete, now) == [("oslo",)], DEADLINE_S, "the online edge is complete")
            assert acknowledged - set(in_table())
        parts["lima"].start(own_session=False)
        wait_until(
            lambda: set(in_table()) >= acknowledged or len(query(dsn, complete, now)) == 2, DEADLINE_S, "it drains"
        )

        rows = in_table()
        assert set(rows) >= acknowledged, "an edge is complete only when all its events are in the table"
        assert len(rows) == len(set(rows))
        assert set(rows) <= in_ledger("published")
        by_device = defaultdict(list)
        for device, sequence in rows:
            by_device[device].append(sequence)
        assert len(by_device) == 8
        assert all(sequences == list(range(1, len(sequences) + 1)) for sequences in by_device.values())
        assert sorted(
            query(dsn, "SELECT device, max((json ->> 'sequence')::int) FROM readings_last GROUP BY 1")
        ) == sorted((device, sequences[-1]) for device, sequences in by_device.items())

        assert parts["lima"].terminate() == 0
        parts["lima"].start(own_session=False)
        wait_until(lambda: query(dsn, complete, now) == [("lima",), ("oslo",)], DEADLINE_S, "both edges are complete")
        assert parts["sink"].terminate() == 0
