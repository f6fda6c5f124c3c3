"""Makes a simulated device a Sparkplug B edge node with one device, `sensor`, which has one metric.

Sparkplug publishes with QoS 0, so a sample counts as acknowledged once it is sent. Samples that were taken while the
node was offline are sent after the next birth, marked as historical.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from tidegate_runtime.address import MqttUrl
from tidegate_sim.connection import DeviceLink, Network
from tidegate_sim.device import Transmission
from tidegate_sim.fleet import DeviceSetup
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, Packet, Publish, Subscribe, Subscription, Will
from tidegate_wire.mqtt.properties import NO_PROPERTIES
from tidegate_wire.sparkplug import codec
from tidegate_wire.sparkplug.message import BD_SEQ, REBIRTH, Context, Metric, SparkplugError
from tidegate_wire.sparkplug.topics import SparkplugTopic

DEVICE: Final = "sensor"
_ALIAS: Final = 1


class SparkplugLink(DeviceLink):
    """A link that wraps the device's samples in a Sparkplug session."""

    def __init__(self, network: Network, *, index: int, setup: DeviceSetup, group: str, target: MqttUrl) -> None:
        super().__init__(network, index=index, name=setup.profile.name, topic="", target=target, rng=setup.rng)
        self._group = group
        self._metric = Metric(setup.profile.quantity, "Double", None, alias=_ALIAS, unit=setup.profile.unit)
        self._clock = setup.clock
        self._started_s = time.monotonic()
        self._bd_seq = self._seq = -1
        self._born_ms = 0

    def connect_packet(self) -> Connect:
        """Start a clean session whose will is the NDEATH."""
        self._bd_seq = (self._bd_seq + 1) % 256
        death = self._death()
        will = Will(topic=death.topic, payload=death.payload, qos=1)
        return replace(super().connect_packet(), clean_start=True, will=will, properties=NO_PROPERTIES)

    def on_opened(self) -> None:
        """Subscribe to commands, and publish the births."""
        commands = Subscription(topic_filter=str(self._sparkplug_topic("NCMD")), qos=0)
        self._send_packets([Subscribe(packet_id=1, subscriptions=(commands,)), *self._births()])

    def on_message(self, message: Publish) -> None:
        """Publish the births again when a host asks for that."""
        with suppress(SparkplugError):
            if codec.decode(self._sparkplug_topic("NCMD"), message.payload, Context()).values.get(REBIRTH) is True:
                self._send_packets(self._births())

    def send(self, transmissions: Sequence[Transmission], *, cut_at: float = 1.0) -> None:
        """Send each sample as a DDATA that has only the metric's alias."""
        if self._connection is None:
            return
        packets = []
        for transmission in transmissions:
            sample = json.loads(transmission.payload or b"")
            time_ms, value = sample["time_ms"], float(sample["value"])
            metric = Metric(None, "Double", value, time_ms, _ALIAS, is_historical=time_ms < self._born_ms)
            if not metric.is_historical:
                self._metric = replace(self._metric, value=value)
            packets.append(self._publish("DDATA", [metric]))
        self._send_packets(packets, cut_at)
        asyncio.get_running_loop().call_soon(self._acknowledge, self._connection, transmissions)

    async def close(self) -> None:
        """Publish the NDEATH, because a broker discards the will after a DISCONNECT."""
        self._send_packets([self._death()])
        await super().close()

    def _acknowledge(self, connection: object, transmissions: Sequence[Transmission]) -> None:
        if self._connection is connection:
            for transmission in transmissions:
                self.network.listener.on_puback(self.index, transmission.packet_id)

    def _births(self) -> list[Publish]:
        self._seq = -1
        now_ms = self._born_ms = self._now_ms()
        own = [Metric(BD_SEQ, "Int64", self._bd_seq, now_ms), Metric(REBIRTH, "Boolean", False, now_ms)]
        return [self._publish("NBIRTH", own), self._publish("DBIRTH", [replace(self._metric, time_ms=now_ms)])]

    def _death(self) -> Publish:
        payload = codec.encode([Metric(BD_SEQ, "Int64", self._bd_seq)], time_ms=self._now_ms())
        return Publish(topic=str(self._sparkplug_topic("NDEATH")), payload=payload)

    def _publish(self, kind: str, metrics: list[Metric]) -> Publish:
        self._seq = (self._seq + 1) % 256
        payload = codec.encode(metrics, time_ms=self._now_ms(), seq=self._seq)
        return Publish(topic=str(self._sparkplug_topic(kind)), payload=payload)

    def _sparkplug_topic(self, kind: str) -> SparkplugTopic:
        return SparkplugTopic(self._group, kind, self.name, DEVICE if kind.startswith("D") else "")

    def _now_ms(self) -> int:
        return self._clock.time_ms(time.monotonic() - self._started_s)

    def _send_packets(self, packets: Sequence[Packet], cut_at: float = 1.0) -> None:
        if self._connection is not None:
            data = b"".join(encode(packet, self.network.version) for packet in packets)
            self._connection.write(data[: int(len(data) * cut_at)], 0)
