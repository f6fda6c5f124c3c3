"""Tests that a bridge without write ACLs drops nothing, and logs which right is missing."""

from pathlib import Path

from structlog.testing import capture_logs

from tests.bridge.batches import cut
from tests.bridge.conftest import Stage
from tests.bridge.fake_edge import FakeEdge
from tests.core.server.guarded import acl, grant, tls_settings
from tests.core.server.harness import RawClient
from tests.support.certificates import Authority, identity_settings
from tests.support.waiting import until
from tidegate_wire.kafka.acls import Operation, ResourceType

BRIDGE = "bridge-1"


async def test_a_batch_that_may_not_be_written_is_handed_back_and_stored_once_it_may(
    stage: Stage, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "pki")
    core = await stage.core(**tls_settings(authority.identity("core-1"), "core-1", "admin"))
    async with RawClient.connect(core, authority.identity("admin")) as admin:
        await admin.create_topic("telemetry")
        for topic, operation in (
            ("tidegate.producers", Operation.ALL),
            ("telemetry", Operation.DESCRIBE),
        ):
            await grant(admin, acl(ResourceType.TOPIC, topic, operation, user=BRIDGE))
        with capture_logs() as logs:
            port = await stage.bridge_port(core, retry_ms=100, **identity_settings(authority.identity(BRIDGE)))
            async with FakeEdge("edge-1", port, tls=authority.identity("edge-1")) as edge:
                welcome = await edge.say_hello("telemetry", "other")
                assert [info.name for info in welcome.streams] == ["telemetry"]
                assert "a bridge needs ACLs for Write and Create" in welcome.refused_streams["other"]
                assert welcome.producer_id is not None
                batch = cut(welcome.producer_id, 0, [b"an event"])
                refused = await edge.send_and_wait(batch)
                assert refused.error is not None
                assert refused.error.retriable
                assert "User:bridge-1 may not write topic 'telemetry'" in refused.error.reason
                await grant(admin, acl(ResourceType.TOPIC, "telemetry", Operation.WRITE, user=BRIDGE))
                stored = await edge.send_and_wait(batch)
                assert (stored.error, stored.offset) == (None, 0)
            await until(lambda: any(line["event"] == "commands_not_carried" for line in logs), "it says so", 90)
        assert [line["edge"] for line in logs if line["event"] == "batch_not_allowed"] == ["edge-1"]
