"""Follows the page on binary payloads on a secured gateway, up to the values in PostgreSQL."""

import subprocess
import sys
from contextlib import chdir

import pytest

from tests.support.examples import EXAMPLES, example
from tests.support.markdown import manual, programs_of
from tests.support.peers import require_peer
from tests.support.postgres import Postgres, query
from tests.support.processes import Process, TidegatePart
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.timeout(900)]

PAGE = manual("data/binary-payloads")


def test_values_reach_sql_once_past_a_bad_payload_a_missing_right_and_a_second_decoding(tmp_path):
    def decoder(name):
        with chdir(server.home):
            return Process([sys.executable, str(program)], tmp_path / f"{name}.log")

    def publish(lines):
        lines = lines.replace("127.0.0.1", f"127.0.0.1 -p {plant.ports['devices']}")
        subprocess.run(["sh", "-ec", lines], check=True, timeout=PATIENCE_S)

    def table():
        done = subprocess.run([postgres.programs / "psql", dsn, "-Xc", select], capture_output=True, check=False)
        return "".join(f"{line.rstrip()}\n" for line in done.stdout.decode().splitlines()[:-2])

    def wait_for_rows(**by_stream):
        counts = "SELECT stream, count(*) FROM readings WHERE device = 'cellar-1' GROUP BY 1"
        wait_until(lambda: dict(query(dsn, counts)), PATIENCE_S, str(by_stream), every_s=0.5, holds=by_stream.__eq__)

    require_peer("mosquitto_pub")
    (run, payloads), (skipped, values), (select,) = (programs_of(PAGE, kind) for kind in ("sh", "text", "sql"))
    program = example("python/decode_binary.py")
    assert EXAMPLES.parent / run.split()[1] == program
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "plant-7") as plant, Postgres() as postgres:
        server.must(*server.server_install())
        plant.must(*plant.edge_join(server.token("plant-7", "--host", "127.0.0.1")), "--set=allow_anonymous=true")
        publish(f"mosquitto_pub -h 127.0.0.1 -q 1 -t doors/1 -m open\n{payloads}")

        granting = next(line for line in PAGE.splitlines(keepends=True) if "acl add" in line)
        server.follow(PAGE.replace(granting, granting.replace("decoded", "misspelt")))
        with decoder("refused") as refused:
            assert (refused.wait(PATIENCE_S), "TOPIC_AUTHORIZATION_FAILED" in refused.output()) == (1, True)
        server.follow(f"```console\n{granting}```")

        dsn = postgres.new_database()
        server.must("reader", "add", "sink", "--stream=*", "--completeness")
        login = f"--client-properties={server.home / 'sink.properties'}"
        with TidegatePart(["sink", "postgres", f"--dsn={dsn}", login, "--group=sink"], tmp_path, name="sink"):
            with decoder("first") as first:
                wait_until(table, PATIENCE_S, "SQL has the values", every_s=0.5, holds=values.__eq__)
                assert first.output() == skipped
                first.terminate()
            wait_for_rows(events=2, decoded=1)

            server.must("group", "delete", "decoder", "--yes")
            publish(payloads.replace(r"\004\342", r"\377\377").replace(r"'\001\004'", r"'\002abcde'"))
            with decoder("second") as second:
                last = "SELECT 1 FROM readings WHERE json->>'celsius' = '-0.01'"
                wait_until(lambda: query(dsn, last), PATIENCE_S, "the last event is decoded", every_s=0.5)
                assert second.output().startswith(skipped)
                assert "the frame's version is 2" in second.output()
            wait_for_rows(events=4, decoded=2)
            same = "edge, device, topic, sequence, event_time, receive_time"
            originals = f"SELECT {same} FROM readings WHERE stream = 'events'"
            assert query(dsn, f"SELECT {same} FROM readings EXCEPT {originals}") == []
            assert query(dsn, "TABLE readings_gaps") == []
            assert query(dsn, "SELECT * FROM readings_problems WHERE needs_attention") == []
