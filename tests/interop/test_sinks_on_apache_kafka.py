"""The three sinks read Apache Kafka as they read the built-in core."""

import pytest

from tests.cli.commands.stream_checks import Operator
from tests.sdk.snapshots import KafkaSnapshots
from tests.sdk.streams import Core
from tests.sinks.mqtt_rig import broker, subscriber
from tests.sinks.parquet_rig import numbered, select
from tests.sinks.rig import DEADLINE_S, copy_to_end
from tests.sinks.rollback_checks import check_running_sinks
from tests.support.apache_kafka import ApacheKafka
from tests.support.postgres import Postgres, query
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.peer("java"), pytest.mark.timeout(900)]


def test_each_sink_copies_a_stream_and_continues_where_it_stopped(tmp_path):
    with ApacheKafka(tmp_path) as kafka, Postgres() as postgres, broker(tmp_path) as port, subscriber(port) as messages:
        core = Core(str(kafka.address))
        stream = Operator(core.address).json("stream create readings")["name"]
        for first in (1, 101):
            core.produce(stream, 100, first=first)
            copy_to_end("postgres", core, stream, "--dsn", postgres.dsn())
            copy_to_end("parquet", core, stream, "--to", tmp_path / "archive")
            copy_to_end("mqtt", core, stream, "--broker", f"mqtt://127.0.0.1:{port}")
        assert query(postgres.dsn(), "SELECT sequence FROM readings ORDER BY 1") == numbered(200)
        assert select(tmp_path / "archive") == numbered(200)
        wait_until(lambda: len({message.payload for message in messages[:]}) == 200, DEADLINE_S, "all messages arrive")
        assert len(messages) == 200


@pytest.mark.long
def test_running_sinks_follow_a_restored_copy_and_a_recreated_topic(tmp_path):
    settings = {"group_min_session_timeout_ms": "1000", "auto_create_topics_enable": "false"}
    settings["log_retention_ms"] = "-1"  # Kafka counts from the events' own times, which are years ago
    with ApacheKafka(tmp_path, offsets_topic_num_partitions="1", **settings) as kafka, Postgres() as postgres:
        check_running_sinks(KafkaSnapshots(kafka), tmp_path, postgres.dsn())
