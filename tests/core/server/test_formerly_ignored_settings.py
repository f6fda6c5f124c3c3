"""Tests the topic settings that the core accepts although they have no effect."""

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from tests.cli.commands.stream_checks import Operator
from tests.support.commits import V0_3_0, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tidegate.kafka_admin import streams

LONG_MAX = str(2**63 - 1)
KAFKA_DEFAULTS = {
    "cleanup.policy": "delete",
    "compression.gzip.level": "-1",
    "compression.lz4.level": "9",
    "compression.type": "producer",
    "compression.zstd.level": "3",
    "delete.retention.ms": "86400000",
    "file.delete.delay.ms": "60000",
    "flush.messages": LONG_MAX,
    "flush.ms": LONG_MAX,
    "follower.replication.throttled.replicas": "",
    "index.interval.bytes": "4096",
    "leader.replication.throttled.replicas": "",
    "local.retention.bytes": "-2",
    "local.retention.ms": "-2",
    "max.compaction.lag.ms": LONG_MAX,
    "max.message.bytes": "1048588",
    "message.downconversion.enable": "true",
    "message.format.version": "3.0-IV1",
    "message.timestamp.after.max.ms": LONG_MAX,
    "message.timestamp.before.max.ms": LONG_MAX,
    "message.timestamp.difference.max.ms": LONG_MAX,
    "message.timestamp.type": "CreateTime",
    "min.cleanable.dirty.ratio": "0.5",
    "min.compaction.lag.ms": "0",
    "min.insync.replicas": "1",
    "preallocate": "false",
    "remote.log.copy.disable": "false",
    "remote.log.delete.on.disable": "false",
    "remote.storage.enable": "false",
    "retention.bytes": "-1",
    "retention.ms": "604800000",
    "segment.bytes": "1073741824",
    "segment.index.bytes": "10485760",
    "segment.jitter.ms": "0",
    "segment.ms": "604800000",
    "unclean.leader.election.enable": "false",
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:alter_configs has been deprecated")
def test_kafkas_defaults_are_accepted_quietly_and_other_values_with_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "VISIBLE_S", 3600)  # a command must not wait for an ignored value
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        operator, admin = Operator(gateway.address("core")), AdminClient({"bootstrap.servers": gateway.address("core")})

        def set_in_every_way(name, settings):
            entries = [ConfigEntry(*one, incremental_operation=AlterConfigOpType.SET) for one in settings.items()]
            for send, request in (
                (admin.create_topics, NewTopic(name, 1, 1, config=settings)),
                (admin.alter_configs, ConfigResource("topic", name, settings)),
                (admin.incremental_alter_configs, ConfigResource("topic", name, incremental_configs=entries)),
            ):
                (answer,) = send([request]).values()
                answer.result(30)
            options = " ".join(f"--set {key}={value}" for key, value in settings.items())
            printed = [operator.run(f"stream {verb} {name}-2 {options}").stderr for verb in ("create", "alter")]
            return "".join(printed), operator.json(f"stream describe {name}")["settings"]

        printed, described = set_in_every_way("defaults", KAFKA_DEFAULTS)
        assert described == KAFKA_DEFAULTS
        assert "warning" not in printed
        assert "topic_setting_ignored" not in gateway.part("core").output()
        assert "4096 (no effect" in operator.run("stream describe defaults").stdout

        printed, described = set_in_every_way("jitter", {"segment.jitter.ms": "500"})
        assert described["segment.jitter.ms"] == "0"
        assert printed.count("segment.jitter.ms was set to 500, but the cluster reports 0") == 2
        assert printed.count("the value has no effect: segments are rolled without jitter") == 2
        assert gateway.part("core").output().count("topic_setting_ignored") == 5
        for command in ("create new", "alter jitter"):
            assert "only 'false'" in operator.run(f"stream {command} --set remote.storage.enable=true", 4).output


@pytest.mark.slow
def test_a_stream_that_has_stored_an_ignored_value_keeps_working(tmp_path):
    with Gateway(tmp_path) as gateway, Device(gateway.ports["edge"], "pump") as device:
        operator = Operator(gateway.address("core"))
        with parts_of(V0_3_0.python_path()):
            gateway.start("core")
        for name in ("kept", "events"):
            operator.run(f"stream create {name} --set retention.ms=-1 --set segment.jitter.ms=500")
        operator.run("stream delete events --yes")
        gateway.stop("core")
        gateway.start("core", "bridge", "edge")
        device.connect()
        device.publish_acknowledged([b"21.5"])
        gateway.settled()
        for name in ("kept", "events"):
            settings = operator.json(f"stream describe {name}")["settings"]
            assert (settings["retention.ms"], settings["segment.jitter.ms"]) == ("-1", "0")
        operator.run("stream alter kept --set segment.ms=1h")
