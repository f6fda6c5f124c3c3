"""Checks receipts on an Apache Kafka node that is rolled back under a running bridge."""

import asyncio
import os
import shutil
import signal

from tests.bridge.receipt_edge import ReceiptEdge
from tests.support.waiting import until
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.access import add_acls, remove_acls
from tidegate_bridge.kafka import batch_lookup
from tidegate_bridge.uplink import rollback_fence
from tidegate_wire.kafka.acls import Acl, AclFilter
from tidegate_wire.uplink.receipts import CHECK_AGAIN, NEEDS_SAMPLES, UNKNOWN, Receipt, Shortfall

ALL, ROLLED_BACK = slice(None), Shortfall.ROLLED_BACK


def take_snapshot(kafka):
    os.kill(kafka.pid(1), signal.SIGSTOP)
    try:
        # The index files are sparse and large. Kafka rebuilds them after a crash.
        skipped = shutil.ignore_patterns("*.index", "*.timeindex")
        shutil.copytree(kafka.directory / "kafka-1", kafka.directory / "snapshot", ignore=skipped)
    finally:
        os.kill(kafka.pid(1), signal.SIGCONT)


def roll_back(kafka):
    kafka.kill()
    shutil.rmtree(kafka.directory / "kafka-1")
    shutil.move(kafka.directory / "snapshot", kafka.directory / "kafka-1")
    kafka.start()


async def check_rollback(kafka, stage, monkeypatch):
    monkeypatch.setattr(batch_lookup, "REFUSAL_KEPT_S", 0.0)
    monkeypatch.setattr(rollback_fence, "POLL_S", 0.2)
    rule = ["topic", "literal", "unread", "User:ANONYMOUS", "*"]
    allow, deny = Acl.from_words([*rule, "all", "allow"]), Acl.from_words([*rule, "read", "deny"])
    async with KafkaAdmin(str(kafka.address), request_timeout_ms=30_000) as admin:
        await add_acls(admin, [allow, deny])
    port = await stage.bridge_port(kafka.address, stream_partitions=1)
    async with (
        ReceiptEdge("plant-1", port) as edge,
        ReceiptEdge("plant-2", port) as other,
        ReceiptEdge("plant-3", port) as blind,
        ReceiptEdge("plant-4", port) as late,
    ):
        for one, stream in ((edge, "rolled"), (other, "rolled"), (blind, "unread")):
            await one.start(stream)
            await one.write(3)
        await asyncio.to_thread(take_snapshot, kafka)
        kept = blind.receipt()
        await late.start("newer")
        for one in (edge, blind, late):
            await one.write(3)
        assert await edge.verdict() is None
        await asyncio.to_thread(roll_back, kafka)

        while (error := (await edge.try_write()).error).code != CHECK_AGAIN:
            assert error.retriable
        await until(lambda: other.check_requests, "the idle edge is asked")
        assert await other.verdict() is None
        await other.write(5)  # which fills the lost offsets again
        assert await edge.verdict() == ((NEEDS_SAMPLES,), ROLLED_BACK)
        assert await edge.verdict(edge.receipt(slice(None, None, 5))) == ((6,), ROLLED_BACK), "found by a scan"
        assert await other.verdict(Receipt(0, other.producer_id, 0)) == ((16,), ROLLED_BACK)
        assert await late.verdict() == ((0,), ROLLED_BACK)

        assert await blind.verdict(blind.receipt(ALL)) == ((0,), ROLLED_BACK), "too low without the right to read"
        verdict = (await blind.check(kept)).verdicts["unread"]
        assert verdict.held == (UNKNOWN,)
        assert "tidegate acl add ANONYMOUS --allow read --stream unread" in verdict.reason
        asked = blind.check_requests
        async with KafkaAdmin(str(kafka.address), request_timeout_ms=30_000) as admin:
            await remove_acls(admin, [AclFilter(*deny)])
        await until(lambda: blind.check_requests > asked, "the check is repeated after the grant")
        assert await blind.verdict(blind.receipt(ALL)) == ((6,), ROLLED_BACK)
