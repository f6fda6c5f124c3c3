"""Arbitrary desired configuration: a running edge answers each document, survives it, and starts again afterwards."""

import json
from random import Random

import pytest

from tests.edge.command_source import command_source, commanded_edge
from tidegate_edge.configuration import desired
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.stream_settings import StreamSettings
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import PAYLOAD_BYTES_MAX, Status
from tidegate_wire.uplink.desired_config import SETTINGS_HANDLER, Document
from tidegate_wire.uplink.json_fields import UplinkMessageError

NAMES = sorted(EdgeSettings.model_fields)
NOT_ADDRESSES = [name for name in NAMES if name != "uplink" and "listen" not in name]
"""A running edge only gets these, so that it never opens an address that chance has made up."""
NUMBERS = [
    "0",
    "1",
    "-1",
    "2",
    "9",
    "1000",
    "1e-300",
    "0.5",
    "1e308",
    "1e999",
    "NaN",
    str(2**63 - 1),
    str(2**64),
    "9" * 5000,
]
TEXTS = ['""', '"#"', '"a/+"', '"\\u0000"', '"\\ud800"', '"drop_oldest"', '"7"', '"' + "x" * 30_000 + '"']


def value(chance, depth=0):
    """JSON text, because Python can't build some of these values."""
    kind = chance.randrange(10 if depth < 3 else 7)
    if kind < 7:
        nested = [f"{'[' * levels}{']' * levels}" for levels in (1, 60, 600, 20_000)]
        return chance.choice([NUMBERS, NUMBERS, NUMBERS, NUMBERS, TEXTS, ["true", "false", "null"], nested][kind])
    if kind < 9:
        return "[" + ",".join(value(chance, depth + 1) for _ in range(chance.randrange(3))) + "]"
    return table(chance, [*StreamSettings.model_fields, "", "\\ud800"], depth + 1)


def table(chance, names, depth=0):
    return "{" + ",".join(f'"{chance.choice(names)}":{value(chance, depth)}' for _ in range(chance.randint(1, 2))) + "}"


def document(chance, version, names):
    policy = table(chance, sorted(StreamSettings.model_fields))[1:]
    body = chance.choice(
        [f'"settings":{table(chance, names)}'] * 5
        + [f'"settings":{{"streams":[{{"name":"s","topics":["#"],{policy}]}}'] * 2
        + [f'"devices":{{"d":{table(chance, ["a", "b"])}}}']
        + [f'"{chance.choice(["settings", "devices", "trial_s", "other"])}":{value(chance)}']
    )
    payload = f'{{"version":{version},"hold_s":0,{body}}}'.encode()
    return payload[: chance.randrange(len(payload))] if chance.random() < 0.05 else payload


def test_any_document_is_valid_or_rejected_with_a_reason():
    chance, own = Random(1), EdgeSettings(id="e", uplink="mqtt://127.0.0.1:1", data_dir="data")
    valid = 0
    for payload in [*(document(chance, 1, NAMES) for _ in range(600)), b'{"version":1,"a":"%s"}' % (b"x" * 10**7)]:
        try:
            settings = desired.overlaid(own, Document.decode(payload).settings)
        except (UplinkMessageError, RefusedError) as error:
            assert str(error)  # noqa: PT017 # either outcome is right
        else:
            valid += bool(settings.log_limits and settings.endpoint_limits)
    assert 20 < valid < 500


@pytest.mark.slow
async def test_no_document_ends_the_edge_or_is_tried_for_ever(tmp_path, monkeypatch):
    async def apply(payload):
        starts = source.starts
        outcome = await source.outcome(source.send("", topic=SETTINGS_HANDLER, payload=payload, answer=True))
        assert outcome.status is Status.ANSWERED or (outcome.status is Status.REFUSED and outcome.reason)
        assert source.starts - starts <= 2, "one start for the trial, and one to go back"
        return outcome

    monkeypatch.setattr(desired, "LOOK_INTERVAL_S", 0.001)
    chance, statuses = Random(2), set()
    async with command_source() as source:
        for first in (1, 31):
            async with commanded_edge(monkeypatch, source, tmp_path):
                for version in range(first, first + 30):
                    statuses.add((await apply(document(chance, version, NOT_ADDRESSES)[:PAYLOAD_BYTES_MAX])).status)
        async with commanded_edge(monkeypatch, source, tmp_path):
            good = await apply(Document(version=999, settings={"local": ["a"]}, hold_s=0).encode())
    assert json.loads(good.answer)["settings"] == {"local": ["a"]}
    assert statuses == {Status.ANSWERED, Status.REFUSED}
