"""On Apache Kafka, the bridges keep a sink's unread events also after the cluster has forgotten its group."""

import asyncio
import json

import pytest

from tests.cli.commands.stream_checks import Operator
from tests.interop.kafka_retention_checks import deliver_old_events, held
from tests.sdk.streams import Core
from tests.sinks.rig import DEADLINE_S, sink
from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S, ApacheKafkaCluster
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate.kafka_admin import KafkaAdmin, groups, retention
from tidegate.kafka_admin.access import add_acls, remove_acls
from tidegate_wire.kafka.acls import Acl, AclFilter

pytestmark = [pytest.mark.slow, pytest.mark.peer, pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 400)]

SETTINGS = {
    "log.retention.ms": "3000",
    "group.min.session.timeout.ms": "1000",
    "offsets.topic.num.partitions": "2",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
}


def test_the_default_retention_waits_for_a_sink_whose_group_is_gone(tmp_path):
    def ask(function, *arguments):
        async def call():
            async with KafkaAdmin(operator.core, request_timeout_ms=30_000) as admin:
                return await function(admin, *arguments)

        return asyncio.run(call())

    def wait_until_empty(stream):
        wait_until(lambda: held(operator, stream) == 0, DEADLINE_S, f"the bridge deletes from {stream}")

    def wait_for_alert(words):
        wait_until(lambda: words in json.dumps(operator.json("status")["attention"]), DEADLINE_S, words)

    (tmp_path / "kafka").mkdir()
    with ApacheKafkaCluster(tmp_path / "kafka", 1, settings=SETTINGS) as kafka, Gateway(tmp_path) as gateway:
        gateway.ports["core"] = kafka.nodes[1].address.port
        operator, core = Operator(kafka.bootstrap), Core(kafka.bootstrap)
        gateway.start("bridge")
        operator.run("stream create chosen --partitions 1 --retention 3s")
        operator.run("stream create created --partitions 1")
        with sink("parquet", core, "*", tmp_path, "--to", tmp_path / "files", "--group=archive") as process:
            process.wait_ready()
            wait_until(lambda: ask(retention.is_remembered, "archive"), DEADLINE_S, "the bridge knows the sink")
            assert process.terminate() == 0
        ask(groups.delete_group, "archive")  # a client can't tell this from the expiry of the offsets
        gateway.stop("bridge")
        gateway.start("bridge")
        deliver_old_events(gateway, "automatic")
        for stream in ("created", "chosen"):
            core.produce(stream, 10, partitions=1)
        wait_until_empty("chosen")
        wait_for_alert("holds up to 20 events for 30 days beyond their retention")

        deny = Acl.from_words(["group", "literal", "*", "User:ANONYMOUS", "*", "all", "deny"])
        ask(add_acls, [deny])
        wait_for_alert("this bridge may not see what the sinks have copied")
        core.produce("chosen", 10, partitions=1)
        wait_until_empty("chosen")
        assert (held(operator, "created"), held(operator, "automatic")) == (10, 10)
        ask(remove_acls, [AclFilter(*deny)])

        wait_for_alert("tidegate group delete archive")
        operator.run("group delete archive --yes")
        for stream in ("created", "automatic"):
            wait_until_empty(stream)
