"""An Apache Kafka node that deletes old records and forgets producers at once."""

from collections.abc import Iterator

import pytest

from tests.support.apache_kafka import ApacheKafka


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApacheKafka]:
    properties = {
        # Kafka would take minutes to delete old records, and to forget producers whose records are old.
        "log.initial.task.delay.ms": "100",
        "log.retention.check.interval.ms": "200",
        "producer.id.expiration.check.interval.ms": "100",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with ApacheKafka(tmp_path_factory.mktemp("kafka"), properties=properties) as kafka:
        yield kafka
