"""Types commands and produces numbered records, for the tests of a cluster's backups."""

from confluent_kafka import Producer
from typer.testing import CliRunner

from tidegate_cli.commands import make_app


def typed(*words, code=0):
    words = [str(word) for word in words]
    result = CliRunner().invoke(make_app(called=words), words, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def produce(cluster, topic, numbers):
    errors = []
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True})
    for number in numbers:
        producer.produce(topic, b"%d" % number, partition=0, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(90) == 0
    assert not any(errors)
