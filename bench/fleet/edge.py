"""Simulates the uplink of one edge, without its disk and its devices.

The handshake, the choice of the bridge, the reconnect backoff and all timeouts are the real edge's own code and
constants. The subscriptions, the last will, the waits, the receipts and the status reports follow
`tidegate_edge.uplink`. Unlike a real edge, it never has more than one batch in flight.
"""

import json
import math
import random
import secrets
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from bench.fleet.certificate_checks import CertificateChecks
from bench.fleet.connection import Connection, Owner
from bench.fleet.link import Route
from bench.fleet.loop import Loop
from bench.fleet.tally import Tally
from tidegate_devtools.local.topology import STREAM
from tidegate_edge.uplink.broker_client import GREETING_TIMEOUT_S
from tidegate_edge.uplink.failover import Failover
from tidegate_edge.uplink.known_bridges import KnownBridges
from tidegate_edge.uplink.link import RetransmissionTimeout
from tidegate_edge.uplink.outputs import Reconnect
from tidegate_edge.uplink.reconnects import Reconnects
from tidegate_edge.uplink.reports import LOOK_INTERVAL_S, QUIET_INTERVAL_S
from tidegate_edge.uplink.sender import RETRY_MS, SILENT_ROUNDS_MAX
from tidegate_edge.uplink.settings import UplinkSettings
from tidegate_edge.uplink.window import UNANSWERED_MS, Handshake
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import BatchSequence, ProducerEpoch, ProducerId
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Will
from tidegate_wire.records import Compression, RecordBatchBuilder, encode_headers, encode_record_body
from tidegate_wire.uplink.bridge_list import MOVED, BridgeList
from tidegate_wire.uplink.busy import STILL_WAITING, Busy
from tidegate_wire.uplink.certificate_check import CheckAnswer
from tidegate_wire.uplink.deflate import DEFLATE_OFFER, MessageCodec
from tidegate_wire.uplink.event import (
    HEADER_EDGE,
    HEADER_RECEIVED,
    HEADER_SEQUENCE,
    HEADER_TOPIC,
    LOSS_STREAM,
    partition_for,
)
from tidegate_wire.uplink.messages import DIRECT, Ack, Batch, Feature, Hello, Welcome
from tidegate_wire.uplink.receipts import CHECK_AGAIN, UNKNOWN, Receipt, Sample, StreamReceipts, is_check_request
from tidegate_wire.uplink.resumption import OPEN_END, Epoch, StreamLog
from tidegate_wire.uplink.status_report import Call, DeviceStatus, StatusReport
from tidegate_wire.uplink.topics import TO_EDGE, UplinkKind, client_id, topic

BATCH_INTERVAL_S = 10.0
BATCH_EVENTS = 10
DEVICES = 20
FEATURES_OF_0_3_0 = ("probe", "watch", "roll-call", "commands", "partition-window", "latest", "bridges")
FEATURES_OF_0_5_0 = (*FEATURES_OF_0_3_0, "receipts")

_STREAMS = (STREAM, LOSS_STREAM)
_KEEPALIVE_S = UplinkSettings.model_fields["keepalive_s"].default
_RECONNECT_S_MAX = UplinkSettings.model_fields["reconnect_delay_s_max"].default
_EDGE, _TOPIC, _SEQUENCE, _RECEIVED = map(str.encode, (HEADER_EDGE, HEADER_TOPIC, HEADER_SEQUENCE, HEADER_RECEIVED))
_REPORT = json.loads(
    StatusReport(
        edge="",
        online=True,
        software="tidegate-bench",
        hears_bridge=True,
        devices_connected=DEVICES,
        devices_known=DEVICES,
        devices=tuple(
            DeviceStatus(name=f"sensor-{number}", connected=True, events=1, last_event_time_ms=time.time_ns() // 10**6)
            for number in range(DEVICES)
        ),
    ).encode()
)
"""The fields that all status reports share. Encoding each report from its class would take ten times as long."""


class _Opening(NamedTuple):
    """Owns the connection to a preferred bridge until it is open."""

    subscribed: Callable[[], None]
    lost: Callable[[str], None]
    received: Callable[[str, bytes], None] = lambda _topic, _payload: None
    confirmed: Callable[[int], None] = lambda _packet_id: None


class Edge:
    """Sends a batch at a fixed interval. Those that had to wait are sent as one, as a real edge does."""

    batch_events = BATCH_EVENTS
    interval_s = BATCH_INTERVAL_S

    def __init__(
        self,
        name: str,
        loop: Loop,
        tally: Tally,
        route: Route,
        *,
        checks: CertificateChecks | None,
        features: tuple[str, ...],
    ) -> None:
        self.name = name
        self.acknowledged_events = 0
        self.due_s: deque[float] = deque()
        """When each unacknowledged batch was due."""
        self._route, self._loop, self._tally, self._checks, self._features = route, loop, tally, checks, features
        self._topics = {kind: topic(name, kind) for kind in UplinkKind}
        self._instance = secrets.token_hex(8)
        self._started_ms = _wall_ms()
        self._connection: Connection | None = None
        self._version = ProtocolVersion.V5
        self._is_v5_ignored = False
        self._session = ""
        self._handshake = Handshake("")
        self._is_welcomed = False
        self._began_s = 0.0
        self._connects = 0
        self.bridge = Address("127.0.0.1", route.port)
        """Where the edge is connected, or is connecting."""
        self._bridges = KnownBridges(None, self.bridge)
        self._failover = Failover(self.bridge, ())
        self._reconnects = Reconnects(self._failover, _RECONNECT_S_MAX)
        self._next: Connection | None = None
        """The connection to a preferred bridge, while it is being opened."""
        self._unanswered_since_s = math.inf
        self._must_stay_until_s = 0.0
        self._producer: tuple[ProducerId, ProducerEpoch] | None = None
        self._partition = 0
        self._has_receipts = False
        """Whether the bridge checks receipts. With an older one, this edge behaves like an edge of that version."""
        self._cluster = self._topic_id = ""
        self._samples: tuple[Sample, ...] = ()
        self._record_batch = b""
        self._batches_in_flight = 0
        self._timeout = RetransmissionTimeout()
        self._transmissions = self._tries = self._retries = self._packet_id = 0
        self._confirmed_s = 0.0
        self._has_heard_bridge = False
        """Whether the bridge has sent an error or a request to wait for this batch, on this connection."""
        self._busy_until_s = 0.0
        self._watched_until_s = -math.inf

    def start(self) -> None:
        self._plan_batch(time.monotonic() + random.uniform(0, self.interval_s))
        self._loop.at(time.monotonic() + LOOK_INTERVAL_S, self._report)  # once the devices are back
        self._connect()
        if self._checks is not None:
            self._checks.start()

    def close(self) -> None:
        if self._checks is not None:
            self._checks.close()
        self._give_up_move()
        if self._connection is not None:
            self._connection.close()

    # Connecting

    def _connect(self, version: ProtocolVersion = ProtocolVersion.V5) -> None:
        self._version = ProtocolVersion.V311 if self._is_v5_ignored else version
        self._session, self._began_s = secrets.token_hex(8), time.monotonic()
        self.bridge = self._reconnects.begin_attempt()
        self._connection = self._open(self.bridge, self, self._session)

    def _open(self, bridge: Address, owner: Owner, session: str) -> Connection:
        will = json.dumps({"edge": self.name, "online": False, "session": session}).encode()
        connect = Connect(
            client_id=client_id(self.name),
            version=self._version,
            keep_alive_s=_KEEPALIVE_S,
            will=Will(topic=self._topics[UplinkKind.STATUS_REPORT], payload=will, qos=1, retain=True),
        )
        route = replace(self._route, port=bridge.port)
        return Connection(self._loop, route, owner, connect, [self._topics[kind] for kind in TO_EDGE])

    def subscribed(self) -> None:
        assert self._connection is not None
        is_direct = DIRECT in self._connection.offers and self._features != FEATURES_OF_0_3_0
        self._began_s, self._handshake = time.monotonic(), Handshake(self._session, is_direct=is_direct)
        if DEFLATE_OFFER in self._connection.offers and self._features != FEATURES_OF_0_3_0:
            self._connection.codec = MessageCodec()
        self._timeout.is_direct = is_direct
        self._connects += 1
        self._reconnects.connected(self._began_s)
        self._unanswered_since_s, self._must_stay_until_s = self._began_s, 0.0
        self._retries, self._has_heard_bridge, self._busy_until_s = 0, False, 0.0
        self._send_hello(self._connection)
        if self._checks is not None:
            self._checks.connected(self._connection)

    def lost(self, reason: str) -> None:
        assert self._connection is not None
        stage, now_s = self._connection.stage, time.monotonic()
        self._connection = None
        self._transmissions += 1
        self._tally.setbacks[f"{stage}: {reason}"] += 1
        self._tally.served.discard(self.name)
        if stage == "CONNACK" and self._version is ProtocolVersion.V5:
            self._is_v5_ignored = now_s - self._began_s >= GREETING_TIMEOUT_S
            self._connect(ProtocolVersion.V311)
            return
        if self._checks is not None:
            self._checks.lost(stage, reason)
        self._give_up_move()
        if stage == "open":
            self._reconnects.disconnected(now_s, was_welcomed=self._is_welcomed, was_taken_over=False)
        self._is_welcomed = False
        self._loop.at(now_s + random.uniform(0, self._reconnects.end_attempt()), self._connect)

    def _leaves_silent_bridge(self) -> bool:
        now_s = time.monotonic()
        is_silent = now_s >= max(self._unanswered_since_s + UNANSWERED_MS / 1000, self._must_stay_until_s)
        if is_leaving := is_silent and self._reconnects.leaves_silent_bridge(now_s):
            assert self._connection is not None
            self._connection.fail("the bridge is silent")
        return is_leaving

    def _learn(self, bridges: BridgeList) -> None:
        self._bridges.replace(bridges, self.bridge)
        ranking = self._bridges.ranking(self.name)
        self._failover.learn(self._bridges.uplinks, ranking)
        self._reconnects.learned(ranking, time.monotonic(), random.random)
        self._plan_move()

    def _plan_move(self) -> None:
        if (due_s := self._reconnects.move_due_s) < math.inf:
            self._loop.at(due_s, partial(self._begin_move, due_s))

    def _begin_move(self, due_s: float) -> None:
        if due_s != self._reconnects.move_due_s:
            return
        if self._next is not None or not self._is_welcomed:
            self._loop.at(time.monotonic() + 1, partial(self._begin_move, due_s))
            return
        self._try_bridges(self._reconnects.begin_move(time.monotonic(), random.random))
        self._plan_move()

    def _try_bridges(self, bridges: tuple[Address, ...]) -> None:
        self._next = None
        if bridges:
            session = secrets.token_hex(8)
            opening = _Opening(partial(self._move, bridges[0], session), lambda _: self._try_bridges(bridges[1:]))
            self._next = self._open(bridges[0], opening, session)

    def _move(self, bridge: Address, session: str) -> None:
        assert self._connection is not None
        assert self._next is not None
        self._connection.publish(self._topics[UplinkKind.STATUS_REPORT], MOVED, retain=True)
        self._connection.leave()
        if self._checks is not None:
            self._checks.lost("open", "moved")
        self._reconnects.disconnected(time.monotonic(), was_welcomed=True, was_taken_over=False)
        self._reconnects.moved(bridge)
        self._connection, self._next, self.bridge, self._session = self._next, None, bridge, session
        self._connection.hand_to(self)
        self._tally.served.discard(self.name)
        self._is_welcomed = False
        self._transmissions += 1
        self.subscribed()

    def _give_up_move(self) -> None:
        if self._next is not None:
            self._next.close()
            self._next = None

    def _send_hello(self, connection: Connection | None) -> None:
        if connection is None or connection.is_closed or self._is_welcomed or self._leaves_silent_bridge():
            return
        is_repeated = self._handshake.pending is not None
        for_streams = frozenset(_STREAMS if self._producer is None else ())
        output = self._handshake.next_output(1000 * time.monotonic(), for_streams)
        if isinstance(output, Reconnect):
            connection.fail("no handshake")
            return
        if output is not None:
            log = StreamLog(1, False, (Epoch(self._instance, 1, OPEN_END),))
            hello = Hello(
                edge=self.name,
                session=output.session,
                streams=_STREAMS,
                wants_producer_id=output.wants_producer_id,
                features=self._features,
                instance=self._instance,
                address=self._route.source,
                logs=dict.fromkeys(_STREAMS, log) if output.wants_producer_id else {},
                cluster=self._cluster,
                receipts=self._receipts(),
            )
            connection.publish(self._topics[UplinkKind.HELLO], hello.encode())
            self._tally.setbacks["uplink handshake repeated"] += is_repeated
        assert self._handshake.deadline_ms is not None
        self._loop.at(self._handshake.deadline_ms / 1000, partial(self._send_hello, connection))

    def _receipts(self) -> dict[str, StreamReceipts]:
        if not (self._has_receipts and self._producer and (self.acknowledged_events or self._record_batch)):
            return {}
        receipt = Receipt(self._partition, self._producer[0], self.acknowledged_events, self._samples)
        return {STREAM: StreamReceipts(self._topic_id, (receipt,))}

    def _check_again(self) -> None:
        self._tally.setbacks["receipts checked again"] += 1
        self._tally.served.discard(self.name)
        self._is_welcomed = False
        self._transmissions += 1
        self._handshake.again_by(0.0)
        self._send_hello(self._connection)

    def received(self, topic: str, payload: bytes) -> None:
        if topic == self._topics[UplinkKind.ACK]:
            self._acknowledged(Ack.decode(payload))
        elif topic == self._topics[UplinkKind.WELCOME]:
            if payload.startswith(b'{"busy"') and (busy := Busy.decode(payload)) is not None:
                self._wait(busy)
            elif b'"producer_epoch"' in payload:
                self._welcomed(Welcome.decode(payload))
            elif self._checks is not None and (answer := CheckAnswer.decode(payload)) is not None:
                self._checks.answered(answer)
            elif payload.startswith(b'{"bridges"') and (bridges := BridgeList.decode(payload)) is not None:
                self._learn(bridges)
            elif is_check_request(payload):
                if self._is_welcomed:
                    self._check_again()
            elif (call := Call.decode(payload)) is not None:
                self._called(call)

    def _wait(self, busy: Busy) -> None:
        self._tally.notices += 1
        until_s = time.monotonic() + busy.wait_ms / 1000
        self._handshake.wait_until(1000 * until_s)
        self._must_stay_until_s = 0.0 if busy.try_another else until_s
        if busy.try_another:
            self._loop.at(self._unanswered_since_s + UNANSWERED_MS / 1000, self._leaves_if_connected)
        if self._record_batch and self._is_welcomed:
            self._busy_until_s, self._has_heard_bridge = until_s, True

    def _leaves_if_connected(self) -> None:
        if self._connection is not None and self._connection.stage == "open":
            self._leaves_silent_bridge()

    def _welcomed(self, welcome: Welcome) -> None:
        pending = self._handshake.pending
        if pending is None or pending.session != welcome.session:
            return
        if pending.wants_producer_id:
            assert welcome.producer_id is not None, welcome
            self._producer = ProducerId(welcome.producer_id), ProducerEpoch(welcome.producer_epoch)
            partitions = next(stream.partitions for stream in welcome.streams if stream.name == STREAM)
            self._partition = partition_for(self.name, partitions)
        if self._receipts():
            verdict = welcome.verdicts.get(STREAM)
            if verdict is not None and verdict.held[0] == UNKNOWN:  # a real edge goes on sending too
                self._tally.setbacks["receipts not checked in time"] += 1
            else:
                assert verdict is None or verdict.held[0] >= self.acknowledged_events, f"{self.name}: {verdict}"
                self._tally.checked.add(self.name)
        self._has_receipts = Feature.RECEIPTS in welcome.features
        if self._has_receipts:
            self._cluster, self._topic_id = welcome.cluster, welcome.topic_ids.get(STREAM, self._topic_id)
        self._handshake.welcomed()
        self._unanswered_since_s = math.inf
        self._timeout.is_direct |= Feature.BUSY in welcome.features
        self._is_welcomed = True
        self._report()
        self._send_next()

    # Batches

    def _plan_batch(self, due_s: float) -> None:
        self._loop.at(due_s, partial(self._batch_is_due, due_s))

    def _batch_is_due(self, due_s: float) -> None:
        self.due_s.append(due_s)
        self._plan_batch(due_s + self.interval_s)
        if len(self.due_s) == 1 and self._is_welcomed:
            self._send_next()

    def _send_next(self) -> None:
        if not self.due_s:
            self._tally.served.add(self.name)
            return
        assert self._connection is not None
        now_ms = _wall_ms()
        self._record_batch = self._record_batch or self._build(now_ms)
        batch = Batch(stream=STREAM, partition=self._partition, record_batch=self._record_batch, sent_ms=now_ms)
        self._packet_id = self._connection.publish(self._topics[UplinkKind.BATCH], batch.encode())
        self._transmissions += 1
        self._tries += 1

    def _build(self, now_ms: int) -> bytes:
        assert self._producer is not None
        builder = RecordBatchBuilder(*self._producer, BatchSequence(self.acknowledged_events), Compression.ZSTD)
        edge, received = (_EDGE, self.name.encode()), (_RECEIVED, b"%d" % now_ms)
        self._batches_in_flight, first = len(self.due_s), self.acknowledged_events + 1
        for sequence in range(first, first + self._batches_in_flight * self.batch_events):
            headers = encode_headers((edge, (_TOPIC, b"temperature"), (_SEQUENCE, b"%d" % sequence), received))
            builder.append_encoded(now_ms, encode_record_body(*self._reading(sequence), headers))
        return bytes(builder.build())

    def _reading(self, sequence: int) -> tuple[bytes, bytes]:
        """Return an event's device and payload."""
        return b"sensor-%d" % (sequence % DEVICES), b'{"value":%d,"unit":"Cel"}' % random.getrandbits(20)

    def confirmed(self, packet_id: int) -> None:
        if packet_id == self._packet_id and self._record_batch and self._is_welcomed:
            self._confirmed_s = time.monotonic()
            self._unanswered_since_s = min(self._unanswered_since_s, self._confirmed_s)
            self._resend_after(self._timeout.timeout_ms(self._retries))

    def _resend_after(self, delay_ms: float) -> None:
        self._loop.at(time.monotonic() + delay_ms / 1000, partial(self._resend, self._transmissions))

    def _resend(self, transmission: int) -> None:
        if transmission != self._transmissions or self._connection is None or self._leaves_silent_bridge():
            return
        if (wait_s := self._busy_until_s - time.monotonic()) > 0:
            self._resend_after(1000 * wait_s)
            return
        self._retries += 1
        if self._retries >= SILENT_ROUNDS_MAX and not self._has_heard_bridge:
            self._connection.fail("no acknowledgement")
        else:
            self._tally.setbacks["batch repeated"] += 1
            self._send_next()

    def _acknowledged(self, ack: Ack) -> None:
        if not (self._record_batch and self._is_welcomed) or ack.base_sequence != self.acknowledged_events:
            return
        self._unanswered_since_s = math.inf
        if ack.error is not None and ack.error.code == STILL_WAITING and time.monotonic() < self._busy_until_s:
            return
        self._transmissions += 1
        if ack.error is not None:
            assert ack.error.retriable, ack
            if ack.error.code == CHECK_AGAIN:
                self._check_again()
                return
            self._tally.setbacks[ack.error.code] += 1
            self._has_heard_bridge, self._busy_until_s = True, 0.0
            self._resend_after(RETRY_MS.delay(self._retries))
            return
        now_s = time.monotonic()
        if self._tries == 1 and not self._busy_until_s:
            self._timeout.measured(1000 * (now_s - max(self._confirmed_s, self.due_s[0])))
        if ack.offset is not None:
            self._samples = (Sample(self.acknowledged_events, ack.offset),)
        for _ in range(self._batches_in_flight):
            self._tally.latencies_s.append(now_s - self.due_s.popleft())
            self.acknowledged_events += self.batch_events
        self._record_batch, self._tries, self._retries = b"", 0, 0
        self._has_heard_bridge, self._busy_until_s, self._must_stay_until_s = False, 0.0, 0.0
        self._failover.delivered()
        self._send_next()

    # Status reports

    def _called(self, call: Call) -> None:
        now_s = time.monotonic()
        self._watched_until_s = max(self._watched_until_s, now_s + call.watched_for_ms / 1000)
        if not call.watched_for_ms:
            self._report(is_brief=call.brief)
        elif self.name not in self._tally.watched:
            self._tally.watched.add(self.name)
            self._report_while_watched()

    def _report_while_watched(self) -> None:
        self._report()
        if (now_s := time.monotonic()) < self._watched_until_s:
            self._loop.at(now_s + LOOK_INTERVAL_S, self._report_while_watched)
        else:
            self._tally.watched.discard(self.name)

    def _report(self, *, is_brief: bool = False) -> None:
        if self._connection is None or not self._is_welcomed:
            return
        is_watched, waiting = time.monotonic() < self._watched_until_s, self.batch_events * len(self.due_s)
        fields = _REPORT | {
            "edge": self.name,
            "session": self._session,
            "time_ms": _wall_ms(),
            "started_ms": self._started_ms,
            "interval_ms": round(1000 * (LOOK_INTERVAL_S if is_watched else QUIET_INTERVAL_S)),
            "watched": is_watched,
            "connects": self._connects,
            "address": self._route.source,
            "has_receipts": self._has_receipts,
            "backlog_events": waiting,
            "received_events": self.acknowledged_events + waiting,
            "streams": [
                {"name": STREAM, "stored": self.acknowledged_events + waiting, "freed": self.acknowledged_events}
            ],
        }
        waited_ms = round(1000 * (time.monotonic() - self.due_s[0])) if self.due_s else 0
        fields["complete_ms"] = _wall_ms() - waited_ms
        if is_brief:
            fields |= {"devices": [], "brief": True}
        payload = json.dumps(fields, separators=(",", ":")).encode()
        self._connection.publish(self._topics[UplinkKind.STATUS_REPORT], payload, retain=True)


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
