"""From simulated devices into PostgreSQL, with a kill -9 of every process on the way."""

import json
from collections import Counter, defaultdict
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from statistics import fmean

import pytest

from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.postgres import Postgres, query, row_count
from tests.support.processes import Process, TidegatePart
from tests.support.waiting import wait_until
from tidegate_devtools.local import topology
from tidegate_sim.ledger import read_ledger

DEADLINE_S = 120
EVENTS = "SELECT device, (json ->> 'sequence')::bigint FROM readings"

pytestmark = [pytest.mark.peer("postgres"), pytest.mark.timeout(900)]


def publish(directory, name, edge, *options, seconds):
    """Run two devices until all their events are acknowledged, and return those by device and sequence."""
    ledger = directory / f"{name}.jsonl"
    options = (*options, "--drain-s", str(DEADLINE_S))
    words = topology.fleet(
        [edge], "--name", name, "--ledger", str(ledger), *options, devices=2, rate_hz=40, seconds=seconds
    )
    with Process(words, directory / f"{name}.log") as simulator:
        assert simulator.wait(DEADLINE_S) == 0, simulator.output()
    return {(entry.device, entry.sequence) for entry in read_ledger(ledger) if entry.state == "acknowledged"}


def assert_same_rows(found, expected):
    """Show only the difference. pytest takes many minutes to compare two long lists line by line."""
    surplus, missing = Counter(found) - Counter(expected), Counter(expected) - Counter(found)
    assert not surplus + missing, f"surplus: {list(surplus)[:20]}, missing: {list(missing)[:20]}"


def assert_values_and_summaries_are_those_of(dsn, events):
    """`events` are the pairs of device and sequence that the table must have."""
    values = query(dsn, "SELECT device, value FROM readings_fields WHERE field = 'sequence'")
    assert_same_rows(values, events)
    by_device = defaultdict(list)
    for device, sequence in events:
        by_device[device].append(sequence)
    totals = """
        SELECT device, sum(count), min(minimum), max(maximum), sum(sum) FROM readings_hourly
        WHERE field = 'sequence' GROUP BY 1
    """
    assert sorted(query(dsn, totals)) == sorted(
        (device, len(all_), min(all_), max(all_), sum(all_)) for device, all_ in by_device.items()
    )
    # The ledger has no measurements, so those are compared with the payloads.
    by_hour, measured = defaultdict(list), []
    for device, payload in query(dsn, "SELECT device, payload FROM readings"):
        sample = json.loads(payload)
        time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=sample["time_ms"])
        measured.append((device, time, value := sample["value"]))
        by_hour[device, time.astimezone(UTC).replace(minute=0, second=0, microsecond=0)].append(value)
    stored = query(dsn, "SELECT device, event_time, value FROM readings_fields WHERE field = 'value'")
    assert_same_rows(stored, measured)
    hourly = "SELECT device, hour, count, minimum, maximum, mean FROM readings_hourly WHERE field = 'value'"
    assert {row[:2]: row[2:] for row in query(dsn, hourly)} == {
        key: (len(all_), min(all_), max(all_), pytest.approx(fmean(all_))) for key, all_ in by_hour.items()
    }


def test_the_table_equals_the_ledger_after_every_process_was_killed(tmp_path):
    bridge, nowhere, lossy, *edges = (f"127.0.0.1:{port}" for port in free_ports(5))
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
        commands["sink"] += ["--topic", "sensors/#"]

        # A third site is offline with a small event log, so it drops events. It delivers the rest during the faults.
        small = ("--backlog-events-max", "30", "--when-full", "drop_oldest")
        with TidegatePart(topology.edge("quito", lossy, nowhere, tmp_path / "quito", *small), tmp_path, name="full"):
            in_quito = publish(tmp_path, "q", lossy, seconds=2)
        commands["quito"] = topology.edge("quito", lossy, bridge, tmp_path / "quito")
        parts = {
            name: stack.enter_context(TidegatePart(words, tmp_path, name=name)) for name, words in commands.items()
        }
        options = ("--ledger", str(ledger), "--reconnect-delay-s-max", "1")
        simulator = parts["simulator"] = stack.enter_context(
            Process(topology.fleet(edges, *options, devices=8, rate_hz=10, seconds=0), tmp_path / "sim.log")
        )

        def wait_for_more_rows():
            wanted = row_count(dsn) + 40
            wait_until(lambda: row_count(dsn) >= wanted, DEADLINE_S, "more rows arrive")

        def in_ledger(state):
            return {(entry.device, entry.sequence) for entry in read_ledger(ledger) if entry.state == state}

        def in_table():
            return query(dsn, f"{EVENTS} WHERE edge <> 'quito' ORDER BY edge, sequence")

        wait_for_more_rows()
        for part in parts.values():
            part.kill()
            part.start(own_session=False)
            wait_for_more_rows()
        assert publish(tmp_path, "filtered", edges[0], "--topic", "debug/{device}", seconds=0.5)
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
            complete = "SELECT edge FROM readings_complete WHERE complete_up_to > %s AND edge <> 'quito' ORDER BY 1"
            assert parts["oslo"].terminate() == 0
            parts["oslo"].start(own_session=False)  # an edge reports its state when it connects
            wait_until(lambda: query(dsn, complete, now) == [("oslo",)], DEADLINE_S, "the online edge is complete")
            assert acknowledged - set(in_table())
        parts["lima"].start(own_session=False)
        wait_until(
            lambda: set(in_table()) >= acknowledged or len(query(dsn, complete, now)) == 2, DEADLINE_S, "it drains"
        )
        assert set(in_table()) >= acknowledged, "an edge is complete only when all its events are in the table"

        # Events whose PUBACK the stopped devices never saw may still be on their way.
        assert parts["lima"].terminate() == 0
        parts["lima"].start(own_session=False)
        wait_until(lambda: query(dsn, complete, now) == [("lima",), ("oslo",)], DEADLINE_S, "both edges are complete")
        rows = in_table()
        assert len(rows) == len(set(rows))
        assert set(rows) <= in_ledger("published")
        by_device = defaultdict(list)
        for device, sequence in rows:
            by_device[device].append(sequence)
        assert len(by_device) == 8
        assert all(sequences == list(range(1, len(sequences) + 1)) for sequences in by_device.values())
        assert sorted(
            query(
                dsn,
                "SELECT device, max((json ->> 'sequence')::int) FROM readings_last WHERE edge <> 'quito' GROUP BY 1",
            )
        ) == sorted((device, sequences[-1]) for device, sequences in by_device.items())

        assert parts["quito"].terminate() == 0
        parts["quito"].start(own_session=False)
        has_gaps = "SELECT edge, has_gaps FROM readings_complete WHERE complete_up_to > %s ORDER BY 1"
        wait_until(lambda: len(query(dsn, has_gaps, now)) == 3, DEADLINE_S, "the third edge is complete")
        assert parts["sink"].terminate() == 0

        # For each site, rows plus gaps equal what was acknowledged and not filtered.
        assert query(dsn, has_gaps, now) == [("lima", False), ("oslo", False), ("quito", True)]
        delivered = query(dsn, f"{EVENTS} WHERE edge = 'quito'")
        assert set(delivered) < in_quito
        gaps = query(dsn, "SELECT edge, cause, sum(count) FROM readings_gaps GROUP BY 1, 2")
        assert gaps == [("quito", "dropped", len(in_quito) - len(delivered))]
        assert_values_and_summaries_are_those_of(dsn, [*in_table(), *delivered])
