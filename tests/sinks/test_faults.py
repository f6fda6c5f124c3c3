"""Makes the first, second, third ... request to a real destination fail, until a run passes untouched.

Each run must store every event as promised, set none aside, and never exit. CI tries some of the faults. The tests
marked `long` try all: once, for a stretch of requests, and on every other request of a stretch.
"""

import io
import itertools

import botocore.session
import psycopg
import pyarrow.fs
import pyarrow.parquet as pq
import pytest

from tests.sinks import proxies
from tests.sinks.mqtt_rig import broker, opened, subscriber
from tests.sinks.proxies import MQTT_FAULTS, POSTGRES_FAULTS, S3_FAULTS, Plan, proxy
from tests.sinks.rig import PARTITION, SOURCES, batch_of, event, minio
from tests.support.ports import free_ports
from tests.support.postgres import Postgres
from tests.support.waiting import until
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.mqtt.target import MqttTarget
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_sinks.target import TargetUnavailableError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EVENTS = [event(offset, b'{"n": %d}' % offset) for offset in range(6)]
CORE = ["127.0.0.1:1"]
PATTERNS = {"once": range(1), "stretch": range(12), "alternating": range(0, 24, 2), "restart": range(1)}
"""The failing requests, counted from the first. With `restart`, a new sink continues, in batches of another size."""

TABLES = ("", "_last", "_offsets", "_values", "_hours")
RUNS = itertools.count()


def cases(faults, in_ci):
    assert all(fault in faults and pattern in PATTERNS for fault, pattern in in_ci)
    return pytest.mark.parametrize(
        ("fault", "pattern"),
        [
            pytest.param(fault, pattern, marks=() if (fault, pattern) in in_ci else pytest.mark.long)
            for fault in faults
            for pattern in PATTERNS
            if fault != "silence" or pattern == "once"  # each silence takes a timeout
        ],
    )


def plans(server, fault, pattern):
    """Give the proxy one plan after the other, and yield a name for each run."""
    for first in itertools.count(1):
        server.plan = Plan(fault, {first + step for step in PATTERNS[pattern]})
        print(f"request {first} fails")  # noqa: T201 # pytest shows it if the run fails
        yield f"run{next(RUNS)}"
        if not server.plan.hits:
            assert first > 1, "the fault never happened"
            return


async def patiently(call, *arguments, attempts=100):
    for _ in range(attempts - 1):
        try:
            return await call(*arguments)
        except TargetUnavailableError:
            continue
    return await call(*arguments)


async def copy_events(make_target, pattern):
    """Call the target as the runner does."""
    committed = 0
    for size in itertools.chain([2], itertools.repeat(3, 10)):
        attempts = 1 if pattern == "restart" else 100
        target = make_target()
        try:
            await patiently(target.open, attempts=attempts)
            starts = await patiently(target.start_offsets, [PARTITION], SOURCES, attempts=attempts)
            start = starts.get(PARTITION, committed)
            for offset in range(0 if start == "earliest" else start, len(EVENTS), size):
                await patiently(target.write, batch_of(EVENTS[offset : offset + size]), attempts=attempts)
                committed = offset + size
        except TargetUnavailableError:
            if pattern != "restart":
                raise
        else:
            return
        finally:
            await target.close()
            assert target.counts.rejected == 0
    pytest.fail("the events are never written")


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    directory, ports = tmp_path_factory.mktemp("s3"), free_ports(2)
    (directory / "secret").write_text("correct-horse")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        session = botocore.session.get_session()
        patch.setattr(botocore.session, "get_session", lambda: session)  # each new one loads its models again
        with minio(directory, *ports) as files, proxy(proxies.S3, ports[0]) as server:
            files.create_dir("sensors")
            login = {"s3_access_key": "tidegate", "s3_secret_key_file": directory / "secret", "s3_region": "us-east-1"}
            yield files, server, login | {"s3_endpoint": f"http://127.0.0.1:{server.port}"}


@pytest.mark.peer("minio")
@cases(S3_FAULTS, {("503 SlowDown", "once"), ("404", "restart"), ("request late", "once")})
async def test_s3_gets_each_event_in_one_whole_file(s3, monkeypatch, fault, pattern):
    files, server, login = s3
    if fault == "silence":
        monkeypatch.setattr("tidegate_sinks.parquet.bucket.READ_TIMEOUT_S", 1)
    for run in plans(server, fault, pattern):
        settings = ParquetSettings(core=CORE, to=f"s3://sensors/{run}", **login)
        await copy_events(lambda settings=settings: ParquetTarget(settings), pattern)
        while server.late:
            server.late.pop()()
        touched, server.plan = server.plan, Plan()
        target = ParquetTarget(settings)
        assert await target.start_offsets([PARTITION], SOURCES) == {PARTITION: len(EVENTS)}
        server.plan = touched
        stored = []
        for file in files.get_file_info(pyarrow.fs.FileSelector(f"sensors/{run}/events", recursive=True)):
            if file.is_file:
                with files.open_input_stream(file.path) as stream:
                    stored += pq.ParquetFile(io.BytesIO(stream.read())).read()["payload"].to_pylist()
        if fault == "request late" and pattern == "restart":  # the limit that docs/reference/sink-delivery.md states
            stored = set(stored)
        assert sorted(stored) == [one.payload for one in EVENTS]


@pytest.fixture(scope="module")
def postgres():
    with Postgres("--fsync=off") as server:  # this server never crashes
        yield server


@pytest.mark.peer("postgres")
@cases(POSTGRES_FAULTS, {("answer lost", "once"), ("TRIGGER P0001", "stretch"), ("TRIGGER P0001", "alternating")})
async def test_postgres_gets_each_event_in_one_row(postgres, dsn, monkeypatch, fault, pattern):
    if fault == "silence":
        monkeypatch.setattr("tidegate_sinks.postgres.database.TRANSACTION_TIMEOUT_S", 1)
    with proxy(proxies.Postgres, postgres.port) as server, psycopg.connect(dsn, autocommit=True) as connection:
        options = "?sslmode=disable&gssencmode=disable&connect_timeout=2"
        settings = PostgresSettings(core=CORE, dsn=dsn.replace(f":{postgres.port}/", f":{server.port}/") + options)
        for _ in plans(server, fault, pattern):
            await copy_events(lambda: PostgresTarget(settings), pattern)
            rows = connection.execute("SELECT payload, json FROM readings ORDER BY sequence").fetchall()
            assert rows == [(one.payload, one.json()) for one in EVENTS]
            assert connection.execute("SELECT id FROM readings_last").fetchall() == [(EVENTS[-1].id,)]
            assert connection.execute("SELECT id FROM readings_rejected").fetchall() == []
            assert connection.execute("SELECT count, sum FROM readings_hourly").fetchall() == [(6, 15)]
            if pattern == "once":  # creating the tables is slow, so only this pattern covers it
                connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
            else:
                connection.execute("; ".join(f"DELETE FROM readings{name}" for name in TABLES))


@pytest.mark.peer("mosquitto")
async def test_a_broker_that_hangs_up_on_mqtt_5_gets_mqtt_311(tmp_path):
    class OnlyMqtt311(proxies.Mqtt):
        def serve(self, request):
            return b"MQTT\x05" not in request[:10] and super().serve(request)

    with broker(tmp_path) as port, proxy(OnlyMqtt311, port) as server:
        async with opened(server.port) as target:
            assert (await target.check()).endswith("3.1.1")
            await target.write(batch_of(EVENTS))
    assert target.counts.written == len(EVENTS)


@pytest.mark.peer("mosquitto")
@cases(
    MQTT_FAULTS,
    {(fault, pattern) for fault in MQTT_FAULTS if fault != "silence" for pattern in ("stretch",)}
    | {("answer lost", pattern) for pattern in PATTERNS},
)
async def test_the_broker_gets_each_event_in_order(tmp_path, monkeypatch, fault, pattern):
    if fault == "silence":
        monkeypatch.setattr("tidegate_sinks.mqtt.target.ACKNOWLEDGEMENT_TIMEOUT_S", 1)
    expected = [one.payload for one in EVENTS]
    with (
        broker(tmp_path, "set_tcp_nodelay true") as port,
        subscriber(port) as messages,
        proxy(proxies.Mqtt, port) as server,
    ):
        for run in plans(server, fault, pattern):
            settings = MqttSettings(core=CORE, broker=f"mqtt://127.0.0.1:{server.port}", topic_prefix=run)
            await copy_events(lambda settings=settings: MqttTarget(settings), pattern)
            async with opened(port) as direct:
                await direct.write(batch_of([event(0, run.encode())]))
            await until(lambda run=run: any(one.payload == run.encode() for one in messages[:]))
            arrived = [one for one in messages if one.topic.startswith(f"{run}/")]
            assert all(hasattr(one.properties, "UserProperty") for one in arrived), "the sink fell back to MQTT 3.1.1"
            if not fault.startswith("PUBACK"):  # otherwise the messages that were already sent overtake the refused one
                assert list(dict.fromkeys(one.payload for one in arrived)) == expected
            payloads = iter(one.payload for one in arrived)
            assert all(payload in payloads for payload in expected), [one.payload for one in arrived]
