"""Fleets against Tidegate's own MQTT endpoint: in QoS 2 each event once, through power cuts and lost connections."""

import asyncio
import json
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest

from tidegate_broker import MqttEndpoint
from tidegate_broker.access import Client, Login
from tidegate_runtime.address import Address
from tidegate_sim.ledger import read_ledger
from tidegate_sim.service import run
from tidegate_sim.settings import SimSettings
from tidegate_wire.mqtt import ReceivedMessage
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode


class FleetOnly:
    """Lets in who has the fleet's password."""

    async def admit(self, login: Login) -> Client:
        if (login.username, login.password) != ("fleet", b"p@ss"):
            raise ProtocolViolationError("not of the fleet", ReasonCode.BAD_USER_NAME_OR_PASSWORD)
        return Client(login.client_id, login.username)

    def may_publish(self, client: Client, topic: str) -> bool:
        return client.client_id in topic

    def may_hear(self, client: Client, topic: str) -> bool:
        return client.client_id in topic


@pytest.mark.slow
@pytest.mark.parametrize("version", ["3.1.1", "5"])
@pytest.mark.parametrize("qos", [1, 2])
async def test_the_endpoint_gets_every_event_in_order_and_once_in_qos_2(tmp_path: Path, qos: int, version: str) -> None:
    arrived: dict[str, list[int]] = defaultdict(list)

    async def append(messages: Sequence[ReceivedMessage]) -> None:
        for message in messages:
            payload = json.loads(message.payload)
            assert payload["device"] == message.client_id
            arrived[message.client_id].append(payload["sequence"])

    endpoint = MqttEndpoint(append, access=FleetOnly())
    address = await endpoint.start(Address("127.0.0.1", 0))
    settings = SimSettings.model_validate(
        {
            "target": [f"mqtt://fleet:p%40ss@{address}"],
            "devices": 10,
            "rate": 100,
            "seconds": 3,
            "qos": qos,
            "mqtt_version": version,
            "ledger": tmp_path / "ledger.jsonl",
            "power_loss_interval_s": 0.7,
            "power_off_s": 0.05,
            "disconnect_interval_s": 0.7,
            "reconnect_delay_s_max": 0.5,
        }
    )
    try:
        await run(settings)
    finally:
        await endpoint.close()
    published: dict[str, set[int]] = defaultdict(set)
    acknowledged: dict[str, set[int]] = defaultdict(set)
    for entry in read_ledger(tmp_path / "ledger.jsonl"):
        (published if entry.state == "published" else acknowledged)[entry.device].add(entry.sequence)
    assert published == acknowledged
    first_arrivals = {device: list(dict.fromkeys(sequences)) for device, sequences in arrived.items()}
    assert first_arrivals == {device: list(range(1, len(numbers) + 1)) for device, numbers in published.items()}
    if qos == 2:
        assert first_arrivals == arrived


async def test_a_fleet_without_an_end_samples_until_it_is_stopped_and_goes_on_from_its_flash(tmp_path: Path) -> None:
    arrived: list[int] = []
    enough = asyncio.Event()

    async def append(messages: Sequence[ReceivedMessage]) -> None:
        arrived.extend(json.loads(message.payload)["sequence"] for message in messages)
        if len(arrived) >= 200:
            enough.set()

    async def run_until_enough() -> list[int]:
        arrived.clear()
        enough.clear()
        fleet = asyncio.create_task(run(settings))
        await enough.wait()
        fleet.cancel()
        with pytest.raises(asyncio.CancelledError):
            await fleet
        return list(dict.fromkeys(arrived))

    endpoint = MqttEndpoint(append)
    address = await endpoint.start(Address("127.0.0.1", 0))
    settings = SimSettings.model_validate(
        {"target": [f"mqtt://{address}"], "devices": 1, "rate": 200, "seconds": 0, "flash_dir": tmp_path}
    )
    try:
        first = await run_until_enough()
        second = await run_until_enough()
    finally:
        await endpoint.close()
    assert first == list(range(1, len(first) + 1))
    assert second == list(range(second[0], second[0] + len(second)))
    assert 1 < second[0] <= len(first) + 1
