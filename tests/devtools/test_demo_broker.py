"""Tests that the demo counts as lost exactly the batches that the broker acknowledged and did not deliver."""

from tidegate_devtools.demo.lossy_broker import BatchTally, BrokerLoss, BrokerTap
from tidegate_wire.mqtt import ProtocolVersion, encode
from tidegate_wire.mqtt.packets import Connect, Puback, Publish
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.messages import Batch

V311 = ProtocolVersion.V311


def connection(tally):
    tap = BrokerTap(tally)
    tap.sent(encode(Connect(client_id="a", version=V311), V311))
    return tap


def batch(partition, events, packet_id):
    builder = RecordBatchBuilder()
    for _ in range(events):
        builder.append(0, b"key", b"value")
    payload = Batch(stream="events", partition=partition, record_batch=builder.build(), sent_ms=packet_id).encode()
    return encode(Publish(topic="tidegate/v1/a/batch", payload=payload, qos=1, packet_id=packet_id), V311)


def puback(packet_id):
    return encode(Puback(packet_id=packet_id), V311)


def test_only_acknowledged_and_undelivered_batches_are_lost_and_each_counts_once():
    tally = BatchTally("events")
    edge, bridge = connection(tally), connection(tally)
    for byte in batch(0, 1, 1) + batch(1, 2, 2) + batch(2, 4, 3) + batch(3, 8, 4) + batch(1, 2, 5):
        edge.sent(bytes([byte]))
    edge.received(puback(1) + puback(2) + puback(3) + puback(5))
    bridge.received(batch(0, 1, 77))
    tally.broker_killed()
    assert tally.loss == BrokerLoss(lost_batches=2, lost_events=6, resent_batches=0)

    edge = connection(tally)
    edge.sent(batch(1, 2, 1) + batch(1, 2, 2) + batch(3, 8, 3))
    edge.received(puback(1) + puback(2) + puback(3))
    assert tally.loss == BrokerLoss(lost_batches=2, lost_events=6, resent_batches=1)
