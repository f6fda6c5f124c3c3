"""Which streams a sink copies, and what is reported about the others."""

import asyncio
import json
import time
import tomllib
from contextlib import asynccontextmanager

import pyarrow.parquet as pq
import pytest

from tests.sinks.postgres_rig import add_trigger, opened
from tests.sinks.rig import DEADLINE_S, create_stream, running_core, tidegate
from tests.support.postgres import query
from tests.support.waiting import until
from tidegate import StreamPartition
from tidegate.errors import RefusedError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.user_streams import UserStreams
from tidegate.sink_report import SinkNotice
from tidegate_admin.observe.state.once import take_snapshot
from tidegate_sinks.parquet import service as parquet
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.postgres import service as postgres_service
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.runner import Runner
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus

pytestmark = pytest.mark.slow

ROWS = "SELECT stream, count(*) FROM readings GROUP BY 1 ORDER BY 1"
COMPLETE = "SELECT streams, (extract(epoch FROM complete_up_to) * 1000)::bigint FROM readings_complete"


@pytest.fixture
def core(tmp_path, monkeypatch):
    """A core of its own, because these sinks copy every stream. Its stream `events` has two events."""
    monkeypatch.setattr("tidegate_runtime.tls.identity._files_in_use", {})  # those of this process's earlier tests
    monkeypatch.setattr("tidegate_sinks.runner.STREAMS_CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr("tidegate_sinks.postgres.losses.completeness.INTERVAL_S", 0.1)
    with running_core(tmp_path) as core:
        create_stream(create_stream(core, "tidegate.edges"), "tidegate.losses")
        add_stream(core, "events", 2)
        yield core


def add_stream(core, name, events):
    create_stream(core, name).produce(name, events, partitions=1)


def write(core, stream, payload, key="plant-7"):
    producer = core.producer()
    producer.produce(stream, payload, key)
    assert producer.flush(DEADLINE_S) == 0


def report(core, time_ms, *streams):
    status = StatusReport(
        edge="plant-7", online=False, time_ms=time_ms, complete_ms=time_ms, backlog_events=0, streams=streams
    )
    write(core, "tidegate.edges", status.encode())


def delivered(name, events):
    return StreamStatus(name=name, stored=events, freed=events)


@asynccontextmanager
async def running(sink):
    """Yield a function that waits for a condition while the sink runs."""
    task = asyncio.create_task(sink)

    async def sink_reaches(condition):
        await until(
            lambda: task.done() or asyncio.to_thread(condition), "the sink has written", DEADLINE_S, every_s=0.1
        )
        assert not task.done(), task.result()

    try:
        yield sink_reaches
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def alerts(core):
    async with KafkaAdmin(core.address) as admin:
        found = (await take_snapshot(admin, core=core.address)).alerts
    return [alert.line for alert in found if alert.subject.startswith("group:")]


@pytest.mark.peer("postgres")
async def test_new_tables_get_later_streams_and_are_complete_only_with_all_of_them(core, dsn):
    now_ms = round(time.time() * 1000) - 60_000
    settings = PostgresSettings(core=[core.address], dsn=dsn)
    # The edge still holds an event of a stream that the core does not have yet.
    report(core, now_ms, delivered("events", 2), StreamStatus(name="modbus", stored=3, freed=0, complete_ms=now_ms - 9))
    loss = {"edge": "plant-7", "stream": "never-created", "first_sequence": 1, "last_sequence": 4}
    write(core, "tidegate.losses", json.dumps(loss))
    async with running(postgres_service.run(settings)) as sink_reaches:
        await sink_reaches(lambda: query(dsn, "SELECT to_regclass('readings_complete')")[0][0] and query(dsn, COMPLETE))
        assert query(dsn, COMPLETE) == [(["events"], now_ms - 9)]
        assert query(dsn, "SELECT stream, count FROM readings_gaps") == [("never-created", 4)]

        add_stream(core, "modbus", 3)
        report(core, now_ms + 1, delivered("events", 2), delivered("modbus", 3))
        await sink_reaches(lambda: now_ms + 1 in [time_ms for _, time_ms in query(dsn, COMPLETE)])
        assert query(dsn, ROWS) == [("events", 2), ("modbus", 3)]

        core.delete("modbus")
        core.produce("events", 1, first=3, partitions=1)
        report(core, now_ms + 2, delivered("events", 3), delivered("modbus", 3))
        await sink_reaches(lambda: query(dsn, COMPLETE) == [(["events", "modbus"], now_ms + 2)])
        assert query(dsn, "SELECT cause FROM readings_gaps WHERE stream = 'modbus'") == [("unknown",)]

    add_stream(core, "after-restart", 1)
    await postgres_service.run(settings.model_copy(update={"until_end": True}))
    assert query(dsn, ROWS) == [("after-restart", 1), ("events", 3), ("modbus", 3)]


@pytest.mark.peer("postgres")
async def test_used_tables_keep_getting_only_events_and_status_names_the_rest(core, dsn):
    settings = {"core": [core.address], "dsn": dsn, "until_end": True, "group": "sql"}
    await postgres_service.run(PostgresSettings(**settings, stream=["events"]))
    add_stream(core, "modbus", 3)
    create_stream(core, "empty")
    await postgres_service.run(PostgresSettings(**settings))
    assert query(dsn, ROWS) == [("events", 2)]
    (line,) = await alerts(core)
    assert "sink of group sql leaves out the stream modbus," in line
    assert "`sudo tidegate sink postgres install --set 'stream=*'`" in line

    await postgres_service.run(PostgresSettings(**settings, stream=["*"]))
    assert (query(dsn, ROWS), await alerts(core)) == ([("events", 2), ("modbus", 3)], [])


async def test_a_new_folder_gets_all_streams_at_each_start_and_a_used_one_does_not(core, tmp_path):
    async def copied(folder, **more):
        await parquet.run(ParquetSettings(core=[core.address], to=str(tmp_path / folder), until_end=True, **more))
        return {file.parts[-3] for file in (tmp_path / folder).rglob("*.parquet")}

    assert await copied("used", stream=["events"]) == await copied("new") == {"events"}
    add_stream(core, "modbus", 1)
    assert (await copied("used"), await copied("new")) == ({"events"}, {"events", "modbus"})


async def test_only_streams_that_edges_report_count_if_compacted_or_on_another_cluster(core, monkeypatch):
    state, compacted = (core.new_stream(1, cleanup_policy="compact") for _ in range(2))
    create_stream(create_stream(core, "payroll"), "modbus")
    report(core, 1, delivered(compacted, 1))
    async with KafkaAdmin(core.address) as admin:
        streams = UserStreams(admin)
        assert await streams.find() == {"events", "modbus", "payroll", compacted}, state

        async def is_built_in_core():
            return False

        monkeypatch.setattr(admin, "is_built_in_core", is_built_in_core)
        assert await streams.find() == {"events", compacted}
        report(core, 2, delivered("modbus", 1), delivered("tidegate.losses", 1))
        assert await streams.find() == {"events", "modbus", compacted}


class Recorder(ParquetTarget):
    """Like a broker, it keeps no offsets."""

    def __init__(self, settings, notices=()):
        super().__init__(settings)
        self.events, self.notices = [], lambda: notices

    async def start_offsets(self, partitions, sources):
        return {}

    async def write(self, batch):
        self.events += [(event.stream, event.offset) for event in batch.events]
        self.offsets = batch.next_offsets


async def test_a_sink_that_skips_the_history_misses_nothing_of_a_later_stream(core, tmp_path):
    settings = ParquetSettings(core=[core.address], to=str(tmp_path), stream=["*"], batch_wait_s=0.05)
    target = Recorder(settings)
    async with running(Runner("mqtt", settings, target, start="latest").run()) as sink_reaches:
        await sink_reaches(lambda: getattr(target, "offsets", None) == {StreamPartition("events", 0): 2})
        core.produce("events", 1, first=3, partitions=1)
        await sink_reaches(lambda: target.events)
        add_stream(core, "modbus", 2)
        await sink_reaches(lambda: len(target.events) >= 3)
    assert target.events == [("events", 2), ("modbus", 0), ("modbus", 1)]


async def test_a_short_run_leaves_its_notices_for_status_however_many_and_long(core, tmp_path):
    settings = ParquetSettings(core=[core.address], to=str(tmp_path), stream=["events"], until_end=True)
    notices = [SinkNotice("series", "plant-7", "hub/$(reboot)", "The site has 9 series.")]
    notices += [SinkNotice("ambiguous", "plant-7", f"{number}/" + "🌡" * 15, "🌡" * 999) for number in range(99)]
    await Runner("postgres", settings, Recorder(settings, notices)).run()
    text = "\n".join(await alerts(core))
    assert "a limit on series at site plant-7, topic hub/$(reboot): The site has 9 series." in text
    assert "`tidegate mapping try --topic 'hub/$(reboot)'`" in text
    assert f"has {100 - text.count('mapping try')} more notices" in text


async def test_status_shows_a_command_in_a_long_notice_whole_or_not_at_all(core, tmp_path):
    settings = ParquetSettings(core=[core.address], to=str(tmp_path), stream=["events"], until_end=True)
    whole = f"{'It mixes sensors. ' * 20}Run `tidegate mapping set a --source id`. If not, give --source '$none'."
    too_long = f"It is long. Run `tidegate mapping set b {"--source 'x. y' " * 99}`."
    notices = [SinkNotice("ambiguous", "plant-7", "a", whole), SinkNotice("ambiguous", "plant-7", "b", too_long)]
    await Runner("postgres", settings, Recorder(settings, notices)).run()
    text = "\n".join(await alerts(core))
    assert (whole in text, "topic b: It is long..." in text, "mapping try --topic b" in text) == (True, True, True)


async def test_the_optional_parquet_column_has_mapped_values_and_reports_what_it_lacks(core, tmp_path):
    mapping = tidegate("mapping", "set", "--core", core.address, "tags/#", "--name", "$.k", "--value", "$.n")
    assert mapping.returncode == 0, mapping.stderr
    producer = create_stream(core, "plant").producer()
    for topic, payload in [("tags/1", '{"k": "rpm", "n": 1462}'), ("odd", '{"\\ud800": 1}'), ("tags/2", '{"x": 1}')]:
        producer.produce("plant", payload, "hub", timestamp=1_000, headers={"edge": "plant-7", "topic": topic})
    assert producer.flush(DEADLINE_S) == 0
    settings = {"core": [core.address], "stream": ["plant", "events"], "until_end": True}
    await parquet.run(ParquetSettings(**settings, to=str(tmp_path / "out"), values=True))
    (file,) = (tmp_path / "out/plant").rglob("*.parquet")
    mapped, _, unfit = pq.read_table(file)["values"].to_pylist()
    assert ([(one["device"], one["field"], one["value"], one["quality"]) for one in mapped], unfit) == (
        [("hub", "rpm", 1462, "good")],
        [],
    )
    assert any("at site plant-7, topic tags/2" in line for line in await alerts(core))


@pytest.mark.peer("postgres")
@pytest.mark.parametrize("batch_events_max", [1, 100], ids=["later events never fit", "no later event"])
async def test_until_end_fails_with_the_cause_if_the_table_accepts_nothing(core, dsn, monkeypatch, batch_events_max):
    monkeypatch.setattr("tidegate_sinks.runner.FIRST_REREAD_S", 0.1)
    async with opened(dsn):
        add_trigger(dsn, "true")
    settings = PostgresSettings(core=[core.address], dsn=dsn, until_end=True, batch_events_max=batch_events_max)
    with pytest.raises(RefusedError, match="over quota"):
        await asyncio.wait_for(postgres_service.run(settings), DEADLINE_S)
    assert query(dsn, "SELECT 1 FROM readings UNION ALL SELECT 1 FROM readings_rejected") == []


def test_only_a_first_installation_chooses_all_streams(tmp_path):
    def installed_streams(*values):
        done = tidegate("sink", "mqtt", "install", "--root", tmp_path, *(f"--set={one}" for one in values))
        assert done.returncode == 0, done.stderr
        return tomllib.loads(config.read_text()).get("stream")

    config = tmp_path / "etc/tidegate/sink-mqtt.toml"
    assert installed_streams("core=127.0.0.1:9092", "broker=mqtt://127.0.0.1:1883") == "*"
    config.write_text('core = ["127.0.0.1:9092"]\nbroker = "mqtt://127.0.0.1:1883"\n')
    assert installed_streams("retain=true") is None
